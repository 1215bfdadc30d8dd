"""`Engine`, `Client` and `AsyncClient` take the same arguments: any mapping, and the numbers of numpy."""

from collections import ChainMap, UserDict
from dataclasses import dataclass
from types import MappingProxyType

import pytest
from pydantic import BaseModel

from shardkv import Admin, AsyncClient, Client, InvalidArgument, Table, TypedCodec, encode_key
from shardkv.value_codec import to_codec
from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in


@pytest.fixture
def np():
    return pytest.importorskip("numpy")


@pytest.fixture(params=["engine", "blocking", "asyncio"])
def db(request, tmp_path, shared_cluster):
    if request.param == "engine":
        with Engine.open(tmp_path, codec="json", workers=0) as engine:
            yield engine
    else:
        with clients_in(request.param) as connect:
            yield connect(
                shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), codec="json", timeout=60
            )


def test_any_mapping_and_any_collection(db):
    for kind in (dict, ChainMap, UserDict, MappingProxyType):
        rows = kind({"DE": kind.__name__, "France": 2})
        db.put_many(rows)
        assert dict(db.scan()) == {b"DE": kind.__name__, b"France": 2}
        db.batch_put(rows.keys(), rows.values(), ttl=(600, 900))
        assert db.get_many(iter(rows)) == dict(rows)
        with db.batch(if_versions=kind({"IT": 0})) as batch:
            batch.put("IT", 3)
        assert db.delete_many({*rows, "IT"}) == 3


def test_calls_take_numbers_of_numpy(db, np):
    one, seconds = np.uint8(1), np.int16(600)  # arithmetic in these types would overflow
    version = db.put("a", np.int64(1000), ttl=seconds, if_version=np.uint64(0))
    db.put("a", np.int64(2000), ttl=seconds, if_version=np.uint64(version))
    assert db.incr("a", one, ttl_if_new=seconds) == 2001
    assert 300 < db.ttl("a") <= 600
    assert db.expire("a", np.float32(900))
    db.batch_put(["b", "c"], np.arange(2), ttl=[seconds, np.float64(600)])
    assert list(db.scan(limit=one)) == [(b"a", 2001)]
    assert list(db.get_range("a", "z", limit=one)) == [(b"a", 2001)]
    db.transact(lambda tx: (tx.incr("b", one), tx.delete_range("c", "d", limit=one)), timeout=seconds)
    assert db.delete_range(all=True, limit=one) == 1
    assert dict(db.scan()) == {b"b": 1}
    with db.lock("lock", ttl=seconds, wait=seconds):
        assert db.ttl("lock") > 300
    queue = db.queue("q", max_attempts=one, backoff=np.float64(1))
    queue.put({"n": one}, priority=one, delay=np.float32(0))
    with queue.take(wait=seconds, lease=seconds) as job:
        assert job.payload == {"n": 1}
    for wrong in (np.True_, np.timedelta64(5, "ns"), np.array([5]), np.complex64(5), np.float32("nan")):
        with pytest.raises(InvalidArgument):
            db.expire("b", wrong)
        with pytest.raises(InvalidArgument):
            db.incr("b", wrong)


@dataclass
class Reading:
    id: int
    value: float
    counts: list[int]


class ReadingModel(BaseModel):
    id: int
    value: float
    counts: list[int]


def test_records_take_numbers_of_numpy(db, np):
    for kind in (Reading, ReadingModel):
        table = db.table(Table(kind.__name__.lower(), kind, key="id", indexes={"value": "value"}))
        table.put_many([kind(id=each, value=np.float32(0.1), counts=[each]) for each in np.arange(3)])
        table.update(np.int8(1), value=np.float64(2.5), counts=[np.int64(7)])
        assert table.get(np.int64(1)) == kind(id=1, value=2.5, counts=[7])
        assert [each.id for each in table.index("value").scan(np.float32(0.1), limit=np.int8(5))] == [0, 2]
        assert len(table.page(limit=np.int8(127)).items) == 3
        assert table.verify().ok


def test_numbers_of_numpy_are_stored_as_plain_ones(np):
    given, plain = (
        [np.int8(-3), np.uint64(2**63), np.float64(0.1), np.float16(2), np.True_],
        [-3, 2**63, 0.1, 2.0, True],
    )
    assert encode_key(*given) == encode_key(*plain)
    for codec in map(to_codec, ("json", "msgpack")):
        assert codec.encode_many([*given, {given[0]: given}]) == codec.encode_many([*plain, {-3: plain}])
    typed = TypedCodec(reading=Reading)
    assert typed.encode(Reading(given[0], given[2], given[:2])) == typed.encode(Reading(-3, 0.1, plain[:2]))


def test_options_take_numbers_of_numpy(np, shared_cluster, tmp_path):
    minute, keyspace = np.int8(60), shared_cluster.new_keyspace(shards=1)
    with Engine.open(tmp_path, workers=np.int8(0)) as engine:
        engine.put("a", "v", ttl=np.int32(600))
        assert engine.ttl("a") > 300
    with (
        Client(shared_cluster.address, keyspace=keyspace, timeout=minute, connections_max=np.int8(4)) as db,
        db.watch(prefix="a", keep=minute) as watch,
        db.snapshot(keep=minute) as snapshot,
    ):
        db.put("a", "v", timeout=minute)
        assert db.get("a", timeout=minute) == b"v"
        assert snapshot.get("a") is None
        assert len(watch.poll(minute, limit=np.int8(1))) == 1


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_separate_port_is_explained(kind):
    for arguments, options in [(("127.0.0.1", 7630), {}), ((), {"host": "127.0.0.1", "port": 7630})]:
        with pytest.raises(InvalidArgument, match=f'{kind.__name__}."HOST:PORT"'):
            kind(*arguments, **options)


def test_admin_takes_numbers_of_numpy(np, shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=1)
    with Admin(shared_cluster.address, timeout=np.int8(60)) as admin:
        job = admin.split_shard(np.int64(admin.shards(keyspace)[0].id), at=np.uint64(2**63 + 1))
        admin.wait_job(np.int64(job.id))
        assert admin.shards(keyspace)[1].start == 2**63 + 1
