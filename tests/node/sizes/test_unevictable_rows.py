"""Which rows a cache spares. tests/cluster/test_spared.py checks that against what the layers really store."""

import pickle
import random
import uuid

import pytest

from shardkv.tables.definition import TableKeys, join_parts
from shardkv.tables.keys import encode_part
from shardkv.value_codec import LockValue, to_codec
from shardkv_node.sizes.unevictable_rows import RowKind, kind_of, kind_of_large

CACHED = [
    (b"page:1", b'{"a":1}'),
    (b"page:/a b#", b'{"a":1}'),
    (b"django::1:search:C#", pickle.dumps("C#")),
    (b"search:result:" + b"a" * 32, b'{"id":1}'),
    (b"chat:group:{7}:members", b"[1]"),
    (b"chat:channel:{7}:" + b"a" * 24, b"{}"),
    (b"queue:{7}:length", b"1"),
    (b"word:!important", b"x"),
    (b"etag", b"d41d8cd98f00b204e9800998ecf8427e"),
    (b"", b""),
]


@pytest.mark.parametrize(("key", "value"), CACHED)
def test_cached_rows_that_only_resemble_others_are_evictable(key, value):
    assert kind_of(key, value, 1) is RowKind.EVICTABLE
    assert kind_of_large(key, value.ljust(40, b"x")[:40]) is RowKind.EVICTABLE


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_a_lock_is_spared_with_any_host_name(codec):
    for length in range(256):
        value = to_codec(codec).encode(LockValue("h" * length + " pid 4194304"))
        assert (kind_of(b"any", value, 1), kind_of(b"any", value, 0)) == (RowKind.UNEVICTABLE, RowKind.EVICTABLE)


@pytest.mark.parametrize("new_uuid", [uuid.uuid1, uuid.uuid4])
def test_a_lock_of_redis_py_is_a_token(new_uuid):
    assert kind_of(b"any", new_uuid().hex.encode(), 0) is RowKind.TOKEN


def test_every_key_of_a_table_is_spared():
    rng, keys = random.Random(0), TableKeys("a.b/c-d_0")
    for _ in range(300):
        texts = ["".join(rng.choices("a#{}|%: !\n\0\xe9", k=rng.randrange(4))) for _ in range(rng.randint(1, 3))]
        parts = [encode_part(text, "text") for text in texts] + [encode_part(rng.uniform(-99, 99), "number")]
        record_id = join_parts(parts, tag=rng.random() < 0.5)
        assert kind_of(keys.prefix + record_id, b"{}", 0) is RowKind.UNEVICTABLE
        large = b" " * rng.randrange(60) + rng.choice([b"{", b"["]) + bytes(400)
        assert kind_of_large(keys.prefix + record_id, large[:40]) is kind_of(keys.prefix + record_id, large, 1)
        assert kind_of(keys.index_prefix("i") + record_id, record_id, 0) is RowKind.UNEVICTABLE
    others = keys.definition, keys.progress("i"), keys.builder("i"), keys.migration("~m"), keys.pending("a")
    assert {kind_of_large(key, bytes(40)) for key in others} == {RowKind.UNEVICTABLE}
