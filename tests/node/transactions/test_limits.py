"""The largest transactions, on real processes."""

import pytest

from shardkv import BatchTooLarge, WriteBatch
from shardkv.limits import DEFAULT_LIMITS, MIB

pytestmark = pytest.mark.long


def test_the_most_keys_are_read_in_a_range_and_written(shared_cluster):
    keys = [b"k%05d" % number for number in range(DEFAULT_LIMITS.operations_max)]

    def add_to_all(tx):
        for key, _ in tx.scan(prefix="k"):
            tx.add(key)

    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), timeout=120) as db:
        db.put_many(dict.fromkeys(keys, b"1"), ttl=1000)
        db.transact(add_to_all)
        assert db.get_many(keys) == dict.fromkeys(keys, b"2")
        with pytest.raises(BatchTooLarge, match="operations_max"):
            db.transact(lambda tx: tx.put_many(dict.fromkeys([*keys, b"more"], b"3")))
        assert db.get(keys[0]) == b"2"


def test_a_part_may_be_larger_than_any_value(shared_cluster):
    rows = {**{b"a%d" % number: b"home" for number in range(9)}, b"{x}1": b"1" * 15 * MIB, b"{x}2": b"2" * 15 * MIB}
    batch = WriteBatch()
    for key, value in rows.items():
        batch.put(key, value)
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=120) as db:
        assert db.write(batch, atomic=True) is None
        assert db.get_many(rows) == rows
