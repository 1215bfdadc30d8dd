"""`db.snapshot()` on real processes. The simulation adds the faults."""

import json
import math
import time
from contextlib import ExitStack

import pytest

from shardkv import Admin, AsyncClient, Client, InvalidArgument, Overloaded, SnapshotLost
from shardkv.cli.main import main
from shardkv.limits import MIB
from shardkv.wire.barrier_timeouts import HOLD_S
from shardkv_node.snapshots.write_barrier import HoldBudget
from tests.worlds.cluster import SMALL_ENGINE, cluster_world
from tests.worlds.transfers import ACCOUNTS, transfers
from tests.worlds.waiting import until


def open_snapshots(db):
    return sum(node["snapshots"]["open"] for node in db.status()["nodes"].values())


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_every_read_shows_the_moment_of_the_call(shared_cluster, partition):
    rows = {f"key:{number:04}": str(number) for number in range(2500)}
    keyspace = shared_cluster.new_keyspace(partition, shards=4)
    with shared_cluster.client(keyspace=keyspace, decode_responses=True, timeout=60) as db:
        db.put_many(rows)
        version = db.put("ttl", "x", ttl=1000)
        with db.snapshot() as snapshot:
            db.delete_range(prefix="key:1")
            db.put_many(dict.fromkeys(["key:0007", "key:new", "ttl"], "later"))
            assert dict(snapshot.scan(prefix="key:")) == rows
            assert list(snapshot.scan(stop="key:1002", reverse=True, keys_only=True, limit=2)) == [
                "key:1001",
                "key:1000",
            ]
            assert list(snapshot.get_range("key:0007", "key:0008")) == [("key:0007", "7"), ("key:0008", "8")]
            assert (snapshot.count(), snapshot.count(prefix="key:1"), snapshot.count("a", "a")) == (2501, 1000, 0)
            assert snapshot.get_many([*rows, "key:new"]) == rows | {"key:new": None}
            assert (snapshot.get("key:new", 5), snapshot.exists("key:new"), snapshot.exists("key:1000")) == (
                5,
                False,
                True,
            )
            assert snapshot.get("ttl", with_version=True) == ("x", version)
            assert list(snapshot.scan("ttl", with_version=True)) == [("ttl", "x", version)]
            assert list(snapshot.scan("ttl", with_ttl=True)) == [("ttl", "x", snapshot.ttl("ttl"))]
            assert 900 < snapshot.ttl("ttl") <= 1000
            assert (snapshot.ttl("key:0007"), snapshot.ttl("none")) == (math.inf, None)
            first = snapshot.scan(limit=1)
            list(first)
            assert next(snapshot.scan(cursor=first.cursor)) == ("key:0001", "1")
        with pytest.raises(SnapshotLost, match="closed"):
            snapshot.get("ttl")


async def test_the_asyncio_client_with_a_codec_and_a_range(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=3)
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, codec="json", timeout=60) as db:
        await db.put_many({"a": 0, "b:1": [1], "b:2": {"x": 2}, "c": 3})
        async with db.snapshot(prefix="b:") as snapshot:
            await db.delete("b:1")
            assert [row async for row in snapshot.scan()] == [(b"b:1", [1]), (b"b:2", {"x": 2})]
            assert (await snapshot.count("b:2"), await snapshot.get("b:1")) == (1, [1])
            outside = [snapshot.get("a"), snapshot.get_many(["b:1", "c"]), snapshot.count("a"), snapshot.count("c")]
            outside += [snapshot.count(stop="a"), snapshot.count(prefix="b"), anext(snapshot.get_range("b:1", "c"))]
            for read in outside:
                with pytest.raises(InvalidArgument, match="outside this snapshot"):
                    await read
        snapshot = await db.snapshot("c", "c")
        assert [row async for row in snapshot.scan()] == []
        await snapshot.close()
        for keep in (0, 3601, math.nan, "1", True):
            with pytest.raises(InvalidArgument, match="keep"):
                await db.snapshot(keep=keep)


def test_snapshots_and_exports_have_whole_transactions(shared_cluster, tmp_path):
    keyspace, file = shared_cluster.new_keyspace(shards=4), tmp_path / "rows.jsonl"
    with shared_cluster.client(keyspace=keyspace, timeout=60) as db, transfers(db):
        for _ in range(15):
            with db.snapshot(prefix="account:") as snapshot:
                assert sum(int(value) for _, value in snapshot.scan()) == 0
        db.put("ttl", "0", ttl=1000)
        options = ["--router", shared_cluster.address, "--keyspace", keyspace, "--timeout", "60"]
        assert main(["export", "--snapshot", str(file), *options]) == 0
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        assert (len(rows), sum(int(row["value"]) for row in rows)) == (len(ACCOUNTS) + 1, 0)
        assert rows[-1]["expires_at_ms"] / 1000 == pytest.approx(time.time() + db.ttl("ttl"), abs=60)


def test_cuts_may_hold_a_node_for_a_tenth_of_the_time():
    budget, held_s, now = HoldBudget(0), 0, 0
    while now < 1000:
        now += budget.wait_s(now)
        budget.add(2, now)
        budget.add(-1, now + 0.01)
        budget.add(-1, now := now + 0.02)
        held_s += 0.02
    assert held_s == pytest.approx(100 + HOLD_S, abs=0.1)


@pytest.mark.parametrize(("ended_at", "wait_s"), [(3, 22), (10, 15), (600, 0)])
def test_a_node_that_was_paused_during_a_cut_owes_only_its_hold(ended_at, wait_s):
    budget = HoldBudget(0)
    budget.add(1, 0, hold_s=3)
    budget.add(-1, ended_at)
    assert budget.wait_s(ended_at) == pytest.approx(wait_s)


@pytest.fixture(scope="module")
def own_cluster(tmp_path_factory):
    options = ["--nodes", "3", "--routers", "2"]
    with cluster_world(tmp_path_factory.mktemp("snapshots"), *options, config=SMALL_ENGINE) as world:
        yield world


@pytest.mark.long
@pytest.mark.parametrize(("partition", "replicas"), [("hash", 1), ("range", 3)])
def test_a_snapshot_outlasts_moves_splits_merges_compactions_and_its_router(own_cluster, partition, replicas):
    rows, keyspace = {b"%04d" % number: b"%0100d" % number for number in range(3000)}, f"{partition}-{replicas}-copies"
    routers = [own_cluster.address_of(name) for name in ("router-1", "router-2")]
    with Admin(own_cluster.address, timeout=60) as admin, Client(routers, keyspace=keyspace, timeout=60) as db:
        admin.create_keyspace(keyspace, partition=partition, shards=1, replicas=replicas)
        db.put_many(rows)
        with db.snapshot() as snapshot:
            db.put_many(dict.fromkeys(rows, b"later"))
            admin.wait_job(admin.split_shard(admin.shards(keyspace)[0].id).id)
            left, right = admin.shards(keyspace)
            admin.wait_job(admin.move_shard(left.id, min({"node-1", "node-2"} - {left.node})).id)
            assert dict(snapshot.scan()) == rows
            admin.wait_job(admin.merge_shards(left.id, right.id).id)
            admin.compact()
            own_cluster.kill("router-1", "router-2")
            assert (dict(snapshot.scan()), snapshot.count(), snapshot.get_many(rows)) == (rows, 3000, rows)
        until(lambda: open_snapshots(db) == 0)
    own_cluster.wait_serving()


@pytest.mark.long
def test_a_snapshot_ends_after_its_last_read_or_with_a_node(own_cluster):
    with own_cluster.client(keyspace=own_cluster.new_keyspace(), timeout=60) as db:
        db.put("key", "x")
        snapshot = db.snapshot(keep=2)
        for _ in range(25):  # reads of one node keep the pins of all
            assert snapshot.get("key") == b"x"
            time.sleep(0.2)
        assert snapshot.count() == 1
        until(lambda: open_snapshots(db) == 0)
        with pytest.raises(SnapshotLost, match="not read for 2 s"):
            snapshot.count()
        with db.snapshot() as snapshot:
            own_cluster.kill("node-2")
            with pytest.raises(SnapshotLost, match="node-2"):
                until(lambda: snapshot.count() == 0)
    own_cluster.wait_serving()


@pytest.mark.long
def test_a_node_limits_the_number_and_the_memory_of_snapshots_but_not_backups(own_cluster, tmp_path):
    with own_cluster.client(keyspace=own_cluster.new_keyspace(shards=1), timeout=60) as db:
        with ExitStack() as stack:
            for _ in range(64):
                stack.enter_context(db.snapshot())
            with pytest.raises(Overloaded, match="64 open snapshots"):
                db.snapshot(timeout=2)
            with Admin(own_cluster.address, timeout=60) as admin:
                admin.create_backup(tmp_path)
        until(lambda: open_snapshots(db) == 0)
        with ExitStack() as stack, pytest.raises(Overloaded, match="4 times memtable_bytes_max"):
            for number in range(60):
                stack.enter_context(db.snapshot(timeout=5))
                db.put_many({f"{number}:{part}": bytes(1000) for part in range(70)})


@pytest.mark.long
def test_values_that_need_several_frames(own_cluster):
    rows = {b"%d" % number: bytes([number]) * 12 * MIB for number in range(4)}
    with own_cluster.client(keyspace=own_cluster.new_keyspace(shards=3), timeout=60) as db:
        db.put_many(rows)
        with db.snapshot() as snapshot:
            assert snapshot.get_many(rows) == dict(snapshot.scan()) == rows


def test_a_cursor_alone_continues_only_a_scan_of_the_whole_snapshot(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1), timeout=60) as db:
        db.put_many(dict.fromkeys(["a1", "a2", "b"], ""))
        with db.snapshot(prefix="a") as snapshot:
            whole = snapshot.scan(keys_only=True)
            assert [next(whole), *snapshot.scan(cursor=whole.cursor, keys_only=True)] == [b"a1", b"a2"]
            for source, scan in ((db, whole), (snapshot, snapshot.scan(prefix="a1")), (snapshot, db.scan())):
                with pytest.raises(InvalidArgument, match="names none"):
                    source.scan(cursor=scan.cursor)
