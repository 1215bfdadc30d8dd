"""A `WriteBatch` keeps what was added, in order, and takes nothing of what it refuses."""

import pickle
import random
from operator import methodcaller

import pytest

from shardkv.errors import BatchTooLarge, InvalidArgument
from shardkv.limits import Limits
from shardkv.write_batch import DELETE, PUT, BoundedBatch, WriteBatch


def test_kinds_are_one_number_when_all_operations_are_alike_and_a_byte_each_otherwise() -> None:
    batch = WriteBatch()
    batch.put("a", b"1")
    batch.put(b"b", "2")
    assert batch.kinds == PUT
    batch.delete("a")
    batch.put(bytearray(b"c"), memoryview(b"3"))
    assert (batch.keys, batch.kinds, batch.values) == (
        [b"a", b"b", b"a", b"c"],
        bytes((PUT, PUT, DELETE, PUT)),
        [b"1", b"2", b"", b"3"],
    )
    batch.clear()
    batch.delete("a")
    batch.delete("b")
    assert batch.kinds == DELETE and len(batch) == 2


def test_many_puts_at_once_are_the_same_as_one_by_one() -> None:
    batch, other = WriteBatch(), WriteBatch()
    rows = {"a": b"1", b"b": "2", b"c": bytearray(b"3")}
    batch.put_many(rows.keys(), rows.values())
    batch.put_many([b"x", b"y"], [b"4", b"5"])
    for key, value in [*rows.items(), (b"x", b"4"), (b"y", b"5")]:
        other.put(key, value)
    assert (batch.keys, batch.kinds, batch.values) == (other.keys, other.kinds, other.values)


@pytest.mark.parametrize("keys,values", [([b"a", 1], [b"1", b"2"]), ([b"a", b"b"], [b"1", None]), ([b"a"], [])])
def test_what_is_no_text_is_refused_and_nothing_is_added(keys: list[bytes], values: list[bytes]) -> None:
    batch = WriteBatch()
    batch.put(b"first", b"0")
    with pytest.raises(InvalidArgument):
        batch.put_many(keys, values)
    with pytest.raises(InvalidArgument):
        batch.put(b"k", None)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument):
        batch.delete(1)  # type: ignore[arg-type]
    assert (batch.keys, batch.kinds, batch.values) == ([b"first"], PUT, [b"0"])


def test_a_batch_does_not_hold_on_to_the_lists_it_was_given() -> None:
    batch, keys = WriteBatch(), [b"a"]
    batch.put_many(keys, [b"1"])
    keys.append(b"b")
    assert batch.keys == [b"a"]


def test_a_pickle_of_an_earlier_version_loads():
    old = b"\x80\x02cshardkv.write_batch\nWriteBatch\n)\x81N}(U\x08_deletes]U\x04keys]C\x01kaU\x06values]C\x01vau\x86b."
    batch = pickle.loads(old)
    batch.put("later", "w", ttl=1)
    assert (batch.keys, batch.ttls_ms) == ([b"k", b"later"], [0, 1000])
    assert pickle.loads(pickle.dumps(batch)).ttls_ms == [0, 1000]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_batch_is_refused_whole_at_the_operation_that_exceeds_the_limit(shared_cluster, atomic):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace()) as db:
        with pytest.raises(BatchTooLarge), db.batch(atomic=atomic) as batch:
            batch.put_many(map(str, range(10_000)), [""] * 10_000)
            for key in "more", "and more":
                with pytest.raises(BatchTooLarge, match="limit of 10000 operations"):
                    batch.delete(key)
        assert (len(batch), db.count()) == (10_001, 0)


def effects_of(batch):
    kinds = batch.kinds if isinstance(batch.kinds, bytes) else [batch.kinds] * len(batch)
    return dict(zip(batch.keys, zip(kinds, batch.values, batch.ttls_ms or [0] * len(batch), strict=True), strict=True))


@pytest.mark.parametrize("seed", range(40))
def test_a_bounded_batch_stays_small_and_has_the_effects_of_all_its_operations(seed):
    rng, limits = random.Random(seed), Limits(operations_max=8, frame_bytes_max=100)
    bounded, plain, keys = BoundedBatch(limits, None, counts_keys_once=True), WriteBatch(), rng.randint(2, 9)
    for _ in range(200):
        key, value = str(rng.randrange(keys)), bytes(rng.randrange(22))
        add = rng.choice(
            [
                methodcaller("delete", key),
                methodcaller("put", key, value, ttl=rng.choice([None, 1, 2])),
                methodcaller("put_many", [key, "0"], [value, b""]),
            ]
        )
        add(plain)
        effects = effects_of(plain)
        if len(effects) > 8 or sum(len(key + value) for key, (_, value, _) in effects.items()) > 100:
            with pytest.raises(BatchTooLarge):
                add(bounded)
            break
        add(bounded)
        assert effects_of(bounded) == effects
        assert len(bounded) <= 16 and sum(map(len, bounded.values)) <= 200
