"""A cluster whose metadata is in etcd, with real processes: what goes on while etcd or metadata processes are gone."""

import asyncio
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

import pytest

from shardkv import Admin, Client
from shardkv.errors import ShardKVError
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import RouterDocument, encode_document
from shardkv.topology.view import Topology
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaPut
from tests.shardkv.servers.metadata.world import Follower
from tests.worlds.cluster import shardkv
from tests.worlds.etcd_cluster import LEASE_MS, EtcdCluster, etcd_cluster
from tests.worlds.waiting import until

KEYS = [b"key-%d" % number for number in range(64)]


def put_and_get(db: Client[bytes], value: bytes) -> None:
    db.put_many(dict.fromkeys(KEYS, value))
    assert db.get_many(KEYS) == dict.fromkeys(KEYS, value)
    assert len(list(db.scan())) == len(KEYS)


def works(world: EtcdCluster, value: bytes, keyspace: str = "default") -> bool:
    try:
        with world.client(timeout=2, keyspace=keyspace) as db:
            put_and_get(db, value)
    except ShardKVError:
        return False
    return True


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """A running cluster; each test starts again what it ended."""
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as found:
        found.start()
        yield found


@pytest.mark.long
def test_reads_and_writes_go_on_without_etcd_and_a_node_that_starts_meanwhile_waits_for_it(world: EtcdCluster) -> None:
    with world.client(timeout=10) as db:
        put_and_get(db, b"before")
        world.etcd.kill()
        end = time.monotonic() + 1.5 * LEASE_MS / 1000
        while time.monotonic() < end:
            put_and_get(db, b"meanwhile")
            time.sleep(0.05)
        until(lambda: (world.status_of("meta-1") or {}).get("store_reached") is False)
    world.kill("node-1")
    world.restart("node-1")
    with world.client(timeout=10) as db:
        kept = db.get_many(KEYS, on_shard_error="partial")
    assert set(kept.values()) == {b"meanwhile"}
    assert len(kept) < len(KEYS), "a node that does not know its shards served them"
    assert world.runs("node-1")
    world.etcd.start()
    until(lambda: works(world, b"after"), timeout_s=60, what=world.logs())
    until(lambda: world.leader() is not None)
    assert all(world.runs(name) for name in [*world.metas, *world.nodes, *world.routers])


@pytest.mark.long
def test_reads_and_writes_go_on_without_any_metadata_process(world: EtcdCluster) -> None:
    with world.client(timeout=10) as db:
        for name in world.metas:
            world.kill(name)
        for number in range(20):
            put_and_get(db, b"%d" % number)
        world.restart("meta-2")
        until(lambda: leads(world, "meta-2"), timeout_s=30, what=world.logs())
        put_and_get(db, b"after")
    world.kill("node-1")
    world.restart("node-1")
    until(lambda: works(world, b"again"), timeout_s=30, what=world.logs())
    world.restart("meta-1")
    until(lambda: knows_leader(world, "meta-1", "meta-2"), timeout_s=30, what=world.logs())


def test_when_the_leader_dies_another_one_places_the_shards_of_a_new_keyspace(world: EtcdCluster) -> None:
    until(lambda: world.leader() is not None, timeout_s=30, what=world.logs())
    leader = world.leader()
    assert leader is not None
    world.kill(leader)
    try:
        with Admin(world.addresses, timeout=30) as admin:
            admin.create_keyspace("placed", shards=4)
        # A router that followed the killed process learns of the keyspace once it has reconnected.
        until(lambda: works(world, b"placed", "placed"), timeout_s=30, what=world.logs())
    finally:
        world.restart(leader)
    # Who leads by then may have changed again on a slow machine; the restarted one must know.
    until(lambda: (now := world.leader()) is not None and knows_leader(world, leader, now), timeout_s=30)


@pytest.mark.long
def test_all_data_is_there_after_a_rebuild_into_a_new_etcd(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path) as world:
        world.start()
        with world.client(timeout=30) as db, Admin(world.addresses) as admin:
            put_and_get(db, b"before")
            shard = admin.shards()[0]
            (target,) = {*world.nodes} - {shard.node}
            assert admin.wait_job(admin.move_shard(shard.id, target).id).state == "done"
            put_and_get(db, b"last")
        for name in [*world.metas, *world.nodes, *world.routers]:
            world.kill(name)
        world.etcd.kill()
        for member in world.etcd.directory.glob("m?"):
            shutil.rmtree(member)
        world.etcd.start()
        gathered = tmp_path / "gathered"
        for name in world.nodes:  # as from other machines: only what the guide says to copy
            shutil.copytree(tmp_path / name, gathered / name, ignore=shutil.ignore_patterns("tables", "wal", "ballast"))
        command = shardkv("meta", "rebuild", str(gathered), "--store", f"etcd://{world.etcd.endpoints}/test")
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        assert "from node-1, node-2: 4 shards" in done.stdout
        again = subprocess.run(command, capture_output=True, text=True, check=False)
        assert again.returncode == 2
        assert "already holds the metadata of a cluster" in again.stderr
        for name in [*world.metas, *world.nodes, *world.routers]:
            world.restart(name)
        world.wait_serving()
        with world.client(timeout=30) as db, Admin(world.addresses, timeout=60) as admin:
            assert db.get_many(KEYS) == dict.fromkeys(KEYS, b"last")
            assert admin.wait_job(admin.move_shard(shard.id, shard.node).id).state == "done"
            assert dict(db.scan()) == dict.fromkeys(KEYS, b"last")


@pytest.mark.long
def test_when_the_leader_dies_another_one_places_the_first_shards(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path, metas=3) as world:
        for name in world.metas:
            world.restart(name)
        until(lambda: world.leader() is not None, what=world.logs())
        leader = world.leader()
        assert leader is not None
        world.kill(leader)
        world.metas.remove(leader)
        for name in [*world.nodes, *world.routers]:
            world.restart(name)
        until(lambda: works(world, b"placed"), timeout_s=30, what=world.logs())
        assert world.leader() in world.metas


@pytest.mark.long
def test_a_leader_that_was_stopped_for_longer_than_its_lease_is_one_of_many_when_it_goes_on(world: EtcdCluster) -> None:
    until(lambda: world.leader() is not None)
    old = world.leader()
    assert old is not None
    (other,) = {*world.metas} - {old}
    world.signal(old, signal.SIGSTOP)
    try:
        until(lambda: leads(world, other), timeout_s=30, what=world.logs())
    finally:
        world.signal(old, signal.SIGCONT)
    until(lambda: knows_leader(world, old, other), timeout_s=30, what=world.logs())
    until(lambda: works(world, b"after"), timeout_s=30, what=world.logs())
    assert leads(world, other)
    assert world.runs(old)


@pytest.mark.long
def test_a_change_reaches_who_follows_another_metadata_process_about_as_soon_as_it_is_answered(
    world: EtcdCluster,
) -> None:
    """A follower that polled, or waited for a heartbeat, would take tens of times longer than a write does."""

    async def story() -> tuple[list[float], list[float]]:
        writer, reader = (
            MetaClient([world.proxies[name].address], me=lambda: Identity("launcher", "test")) for name in world.metas
        )
        writer.start()
        reader.start()
        follower = Follower(reader)
        writes_s, took_s = [], []
        for number in range(50):
            put = MetaPut("routers/far", encode_document(RouterDocument("far", "127.0.0.1:1", number)))
            asked = time.monotonic()
            await writer.txn([], [put])
            answered = time.monotonic()
            writes_s.append(answered - asked)
            await follower.until(partial(is_known, number))
            took_s.append(time.monotonic() - answered)
        for each in (follower.stop(), writer.close(), reader.close()):
            await each
        return writes_s, took_s

    writes_s, took_s = asyncio.run(story())
    assert median(took_s) < 10 * median(writes_s), (writes_s, took_s)


def is_known(number: int, view: Topology) -> bool:
    return "far" in view.routers and view.routers["far"].pid == number


def leads(world: EtcdCluster, name: str) -> bool:
    return knows_leader(world, name, name)


def knows_leader(world: EtcdCluster, asked: str, leader: str) -> bool:
    told = (world.status_of(asked) or {}).get("leader")
    return bool(told and told["name"] == leader)
