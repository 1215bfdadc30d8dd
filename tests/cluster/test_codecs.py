"""Codecs, TTLs in batches and timedelta work alike on both clients and the engine."""

import enum
import pickle
from datetime import timedelta
from fractions import Fraction
from math import inf, nan

import pytest

from shardkv import AsyncClient, Client, InvalidArgument, WriteBatch
from shardkv.value_codec import to_codec
from shardkv_node.engine import Engine

HOUR = timedelta(hours=1)
VALUES = {"a": {"name": "Zoë", "tags": [1, 2.5]}, "b": [], "c": "7", "d": 53, "e": None, "f": False, "g": 2**63}


class Fractions:
    def encode(self, value):
        return f"{value.numerator}/{value.denominator}"

    def decode(self, data):
        numerator, denominator = data.split(b"/")
        return Fraction(int(numerator), int(denominator))


@pytest.fixture(params=["client", "engine"])
def opened(request, shared_cluster, tmp_path):
    if request.param == "engine":
        return lambda codec: Engine.open(tmp_path, codec=codec, workers=0, durability="os")
    keyspace = shared_cluster.new_keyspace("hash", shards=2)
    return lambda codec: Client(shared_cluster.address, keyspace=keyspace, timeout=30, codec=codec)


@pytest.mark.parametrize(
    ("codec", "values"), [("json", VALUES), ("msgpack", VALUES), (Fractions(), {"a": Fraction(1, 3)})]
)
def test_every_call_converts_values(opened, codec, values):
    rows, one = [(key.encode(), value) for key, value in values.items()], values["a"]
    with opened(codec) as db:
        db.put_many(values)
        assert db.get_many(["z", *values]) == {"z": None, **values}
        assert {key: db.get(key, "missing") for key in values} == values
        assert all(map(db.exists, values))
        assert list(db.scan()) == list(db.scan(limit=9)) == list(db.get_range("a", "z")) == rows
        assert list(db.scan(with_ttl=True)) == [(*row, inf) for row in rows]
        version = db.put("w", one)
        assert db.get("w", with_version=True) == (one, version)
        db.batch_put(["x"], [one])
        with db.batch() as batch:
            batch.put("y", one)
        batch = WriteBatch(codec=codec)
        batch.put_many(["z"], [one])
        db.write(batch)
        assert [db.pop(key) for key in "wxyz"] == [one] * 4
        if isinstance(db, Engine):
            with db.snapshot() as snapshot:
                assert (snapshot.get("a"), list(snapshot.scan())) == (one, rows)
        assert (db.incr("n", 5), db.incr("n", 0)) == (5, 5)
        with db.lock("lock", ttl=HOUR) as lock:
            lock.extend(2 * HOUR)
            assert 3600 < db.ttl("lock") <= 7200
        assert not db.exists("lock")


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_the_built_in_codecs_read_counters_and_locks(opened, codec):
    with opened(codec) as db, db.lock("lock", ttl=600):
        db.put("n", 4)
        assert (db.incr("n"), db.get("n"), db.incr("n", -300), db.get("n")) == (5, 5, -295, -295)
        assert "pid" in dict(db.scan())[b"lock"]


def test_msgpack_does_not_mistake_an_integer_for_a_digit():
    codec, numbers = to_codec("msgpack"), [*range(-300, 300), -(2**63), 2**64 - 1]
    assert [codec.decode(codec.encode(number)) for number in numbers] == numbers
    assert codec.decode(codec.encode(enum.Enum("Level", {"HIGH": 50}).HIGH)) == 50


def test_a_failure_of_a_codec_loses_nothing(opened):
    with opened(None) as db:
        db.put("old", "plain text")
    with opened("json") as db:
        for value in (nan, b"bytes", object(), "\ud800"):
            with pytest.raises(InvalidArgument, match="json cannot encode"):
                db.put_many({"a": 1, "b": value})
        batch = WriteBatch()
        batch.put("a", "plain text")
        with pytest.raises(InvalidArgument, match="batch has no codec"):
            db.write(batch)
        with pytest.raises(InvalidArgument, match="cannot decode") as raised:
            db.pop("old")
        assert (raised.value.detail["value"], db.count()) == (b"plain text", 0)
    for codec in ("pickle", pickle):
        with pytest.raises(InvalidArgument, match="Unknown codec"):
            opened(codec)


@pytest.mark.parametrize("with_ttl", [False, True])
def test_a_scan_continues_after_a_value_that_cannot_be_decoded(opened, with_ttl):
    with opened(None) as db:
        db.put_many({"a": "1", "b": "plain text", "c": "3"})
    with opened("json") as db:
        scan = db.scan(with_ttl=with_ttl)
        assert next(scan)[:2] == (b"a", 1)
        with pytest.raises(InvalidArgument, match="cannot decode"):
            next(scan)
        assert [row[:2] for row in scan] == [(b"c", 3)]


@pytest.mark.parametrize("if_versions", [None, {"{t}other": 0}])
def test_each_put_of_a_batch_has_its_own_ttl(opened, if_versions):
    with opened(None) as db:
        db.put_many({"{t}b": "", "{t}gone": ""}, ttl=HOUR)
        with db.batch(if_versions=if_versions) as batch:
            batch.put_many(["x", "y"], ["", ""], ttl=HOUR)
            batch.clear()
            batch.put("{t}a", "", ttl=3600)
            batch.put("{t}b", "")
            batch.delete("{t}gone")
            with pytest.raises(InvalidArgument, match="TTL"):
                batch.put("{t}refused", "", ttl=timedelta(0))
            batch.put_many(["{t}c", "{t}d"], ["", ""], ttl=[2 * HOUR, inf])
        assert [round(ttl / 3600, 0) for _, _, ttl in db.scan(with_ttl=True)] == [1, inf, 2, inf]


def test_a_ttl_can_be_a_timedelta(opened):
    with opened(None) as db:
        db.put("a", "", ttl=HOUR)
        db.incr("b", ttl=2 * HOUR)
        db.incr("c", ttl_if_new=3 * HOUR)
        db.batch_put(["d", "e"], ["", ""], ttl=[4 * HOUR, 600])
        db.expire("e", timedelta(days=2))
        assert [round(db.ttl(key) / 3600) for key in "abcde"] == [1, 2, 3, 4, 48]


async def test_the_asyncio_client_with_text_keys(shared_cluster):
    options = {"keyspace": shared_cluster.new_keyspace("hash", shards=2), "timeout": 30, "decode_responses": True}
    async with AsyncClient(shared_cluster.address, codec="msgpack", **options) as db:
        async with db.lock("lock", ttl=HOUR):
            await db.put_many(VALUES)
        assert {key: value async for key, value in db.scan()} == VALUES


def test_one_type_argument_is_enough():
    assert (Client[bytes].__origin__, AsyncClient[str].__origin__) == (Client, AsyncClient)
