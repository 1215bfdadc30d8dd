"""Shards move while they are read, written and scanned: nothing is lost or doubled, and one node has each."""

import random
import shutil
import time
from collections.abc import Iterator

import pytest

from shardkv.topology.documents import ShardDocument
from tests.worlds.changes import SMALL, Load, Meta, check_owners, status_of, still_rows
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster, wired_cluster

CONFIG = SMALL + "\n[node]\nfence_abort_ms = 15000\n"
"""No change is given up because the machine is busy."""
RATE = 400_000
BURST_BYTES = 1 << 20
"""The first piece comes at once, and it is as large as a table."""
STANDS_STILL_S = 1.0
"""At RATE several pieces would arrive in this time."""


@pytest.fixture(scope="module", params=["range", pytest.param("hash", marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WiredCluster]:
    directory = tmp_path_factory.mktemp(f"moves-{request.param}")
    with wired_cluster(directory, partition=request.param, nodes=2, routers=2, config=CONFIG) as found:
        yield found


@pytest.fixture
def world(cluster: WiredCluster) -> Iterator[WiredCluster]:
    """The cluster of this module, without any rows."""
    try:
        yield cluster
    except BaseException as error:
        error.add_note(cluster.logs())
        raise
    with cluster.client(timeout=20) as db:
        db.delete_range(all=True)


@pytest.mark.parametrize("moves", [("node-2", "node-1"), ("node-2", "node-1") * 3], ids=len)
@pytest.mark.long
def test_moves_under_load_lose_and_repeat_nothing(world: WiredCluster, moves: tuple[str, ...]) -> None:
    """`moves`: the node that is to own all shards, one after the other."""
    meta, load = Meta(world.proxies["meta"].address), Load(world, seed=7)
    with load:
        for there in moves:
            for shard in [one.id for one in meta.topology().shards.values() if one.node != there]:
                done = meta.wait_over(shard, meta.move(shard, there))
                assert done is not None
                assert (done.node, done.problem) == (there, "")
        until(lambda: load.scans.counts > 1 or load.scans.surprises, timeout_s=60)
    refused = [writer.refused for writer in load.writers]
    assert not any(refused), f"calls did not outlast a move: {refused}"
    check_owners(world, meta)


@pytest.mark.long
def test_splits_and_merges_under_load_lose_and_repeat_nothing(world: WiredCluster) -> None:
    meta, load = Meta(world.proxies["meta"].address), Load(world, seed=8)
    with load:
        for shard in list(meta.topology().shards.values()):
            middle = shard.start + 2**61 if isinstance(shard.start, int) else (shard.start or b"0") + b"-still-01"
            assert meta.wait_over(shard.id, meta.split(shard.id, middle)) is None
            halves = meta.halves(shard)
            assert meta.wait_over(halves[0], meta.merge(*halves)) is None
        until(lambda: load.scans.counts > 1 or load.scans.surprises, timeout_s=60)
    refused = [writer.refused for writer in load.writers]
    assert not any(refused), f"calls did not outlast a split or merge: {refused}"
    check_owners(world, meta)


def test_an_aborted_move_leaves_the_shard_where_it_was(world: WiredCluster) -> None:
    meta, rows = Meta(world.proxies["meta"].address), still_rows()
    with world.client(timeout=20) as db:
        db.put_many(rows)
        before = next(iter(meta.topology().shards.values()))
        shard, there = before.id, other_node(before)
        change = meta.move(shard, there, rate_bytes_s=1)
        meta.abort(shard, change)
        done = meta.wait_over(shard, change)
        assert done is not None
        assert (done.node, done.epoch) == (before.node, before.epoch + 2)
        check_owners(world, meta)
        assert dict(db.scan()) == rows
        again = meta.wait_over(shard, meta.move(shard, there))
        assert again is not None
        assert (again.node, again.problem) == (there, "")
        assert dict(db.scan()) == rows
    check_owners(world, meta)


def other_node(shard: ShardDocument) -> str:
    return "node-1" if shard.node == "node-2" else "node-2"


@pytest.mark.long
def test_a_move_keeps_to_its_rate_and_ships_nothing_while_it_is_paused(world: WiredCluster) -> None:
    meta, rng = Meta(world.proxies["meta"].address), random.Random(3)
    rows = {b"big-%04d" % number: rng.randbytes(4000) for number in range(1000)}
    with world.client(timeout=20) as db:
        db.put_many(rows)
    source = shard_of(meta, b"big")
    shard, there = source.id, other_node(source)
    change, began = meta.move(shard, there, rate_bytes_s=RATE), time.monotonic()

    def shipped() -> int:
        reports = status_of(world.proxies[there].address)["report"]["changes"]
        return int(reports[0]["bytes_done"]) if reports else 0

    until(lambda: shipped() > RATE // 2, what="some of it arrives")
    assert shipped() <= RATE * (time.monotonic() - began) + BURST_BYTES
    meta.adjust(shard, paused=True, rate_bytes_s=RATE)

    def stands_still() -> bool:
        arrived = shipped()
        time.sleep(STANDS_STILL_S)
        return shipped() == arrived

    until(stands_still, what="nothing more is shipped")  # a piece requested before the pause may still arrive
    assert meta.shard(shard).change is not None, "the move went on while it was paused"
    meta.adjust(shard)
    done = meta.wait_over(shard, change)
    assert done is not None
    assert (done.node, done.problem) == (there, "")
    with world.client(timeout=20) as db:
        assert dict(db.scan()) == rows
    check_owners(world, meta)


def shard_of(meta: Meta, key: bytes) -> ShardDocument:
    """The shard with this key in a range keyspace; any shard of a hash keyspace, which has a share of all rows."""
    shards = sorted(meta.topology().shards.values(), key=lambda one: one.start)
    return next(one for one in reversed(shards) if isinstance(one.start, int) or one.start <= key)


@pytest.mark.long
def test_a_store_that_went_back_changes_nothing(world: WiredCluster) -> None:
    """An old copy of the metadata store in place of the real one: nodes go on as they were, and lose nothing."""
    meta, rows, files = Meta(world.proxies["meta"].address), still_rows(), world.directory
    with world.client(timeout=20) as db:
        db.put_many(rows)
    world.kill("meta")
    shutil.copytree(files / "meta", files / "old")
    world.restart("meta")
    meta.wait_reached()
    before = next(iter(meta.topology().shards.values()))
    shard, there = before.id, other_node(before)
    done = meta.wait_over(shard, meta.move(shard, there))
    assert done is not None
    assert done.node == there
    check_owners(world, meta)
    served = {node: status_of(world.proxies[node].address)["shards"] for node in world.nodes}
    world.kill("meta")
    shutil.move(files / "meta", files / "new")
    shutil.copytree(files / "old", files / "meta")
    world.restart("meta")
    meta.wait_reached()
    until(lambda: meta.shard(shard).node == before.node, what="the old copy is in place")
    time.sleep(1)
    assert served == {node: status_of(world.proxies[node].address)["shards"] for node in world.nodes}
    world.kill("meta")
    shutil.rmtree(files / "meta")
    shutil.move(files / "new", files / "meta")
    world.restart("meta")
    meta.wait_reached()
    world.wait_serving()
    with world.client(timeout=20) as db:
        assert dict(db.scan()) == rows
    check_owners(world, meta)
