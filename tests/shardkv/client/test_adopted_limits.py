"""Clients and commands adopt the size limits that their cluster announces."""

import asyncio
import pickle

import pytest

from shardkv import AsyncClient, BatchTooLarge, Client, Limits, OutcomeUnknown, ShardKVError, ValueTooLarge, WriteBatch
from shardkv.limits import AdoptedLimits, adopt_limits
from tests.worlds.cluster import cluster_world

SMALL = Limits(value_bytes_max=1000, frame_bytes_max=100_000)
BIG_BYTES = 35_000_000


def test_only_higher_limits_are_adopted_and_only_in_place_of_the_defaults():
    adopted, chosen = AdoptedLimits(), Limits()
    for limits in (adopted, chosen):
        adopt_limits(limits, None)
        adopt_limits(limits, [1, 2**30, 2**31, 1, 7])
    assert pickle.loads(pickle.dumps(adopted)) == Limits(value_bytes_max=2**30, frame_bytes_max=2**31)
    assert chosen == Limits()


@pytest.mark.parametrize("direct", [True, False])
async def test_an_oversized_reply_fails_its_call_without_a_retry(shared_cluster, direct):
    # A retry would outlast the test.
    options = {"keyspace": shared_cluster.new_keyspace("hash", shards=1), "timeout": 3000, "direct": direct}
    rows = dict.fromkeys("abc", bytes(200_000)) | dict.fromkeys("xy", bytes(60_000))
    with Client(shared_cluster.address, **options) as db:
        db.put_many(rows)
    with Client(shared_cluster.address, limits=SMALL, **options) as db:
        assert all(db.get_many(["x", "y"]).values())
        for call, kind in [(db.get, BatchTooLarge), (lambda key: [*db.scan()], ShardKVError), (db.pop, OutcomeUnknown)]:
            with pytest.raises(kind, match="frame_bytes_max is 100000"):
                call("a")
    async with AsyncClient(shared_cluster.address, limits=SMALL, **options) as db:
        assert all((await db.get_many(["x", "y"])).values())
        large, small = await asyncio.gather(db.get("b"), db.get("x"), return_exceptions=True)
        assert isinstance(large, BatchTooLarge) and "frame_bytes_max" in large.message and small == rows["x"]
        with pytest.raises(ShardKVError, match="frame_bytes_max"):
            [row async for row in db.scan()]
        with pytest.raises(OutcomeUnknown, match="frame_bytes_max"):
            await db.pop("b")


@pytest.fixture(scope="module")
def raised(tmp_path_factory):
    config = '[limits]\nvalue_bytes_max = "40M"\nframe_bytes_max = "48M"\n'
    with cluster_world(tmp_path_factory.mktemp("raised"), "--nodes", "1", "--shards", "1", config=config) as world:
        yield world.address


@pytest.mark.long
@pytest.mark.parametrize("direct", [True, False])
async def test_a_first_call_may_exceed_the_defaults(raised, direct):
    value, batch = bytes(BIG_BYTES), WriteBatch()
    batch.put("k", value)
    for name, *arguments in [
        ("put", "k", value),
        ("put_many", {"k": value}),
        ("batch_put", ["k"], [value]),
        ("write", batch),
    ]:
        with Client(raised, timeout=60, direct=direct) as db:
            getattr(db, name)(*arguments)
            assert len(db.pop("k")) == BIG_BYTES
        async with AsyncClient(raised, timeout=60, direct=direct) as db:
            await getattr(db, name)(*arguments)
            assert len(await db.get("k")) == len(await db.pop("k")) == BIG_BYTES
    with Client(raised, limits=Limits()) as db, pytest.raises(ValueTooLarge):
        db.put("k", value)
    with Client(raised, timeout=60) as db:
        with pytest.raises(ValueTooLarge, match=r"ping\(\) first"):
            db.transact(lambda tx: tx.put("k", value))
        db.ping()
        db.transact(lambda tx: tx.put("k", value))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "exporting", "importing"),
    [("a.jsonl", [], []), ("a.txt", ["--format=jsonl"], []), ("a", ["--format=parquet"], ["--jobs=2"])],
)
def test_what_commands_export_they_can_import(raised, run, tmp_path, monkeypatch, name, exporting, importing):
    monkeypatch.chdir(tmp_path)
    for words in (["put", "k", "-"], ["export", name, *exporting], ["delete", "k"], ["import", name, *importing]):
        done = run(*words, "--router", raised, "--timeout=60", stdin=b"x" * BIG_BYTES)
        assert done.code == 0, done.err
    with Client(raised, timeout=60) as db:
        assert db.get("k").count(b"x") == BIG_BYTES
