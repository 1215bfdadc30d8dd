"""Direct mode at a real cluster: calls go to the nodes, through a router when that fails, and never to the wrong shard.

Which way a call took is read from the router's own count of its requests.
"""

import asyncio
import contextlib
import gc
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from shardkv import Admin, RouterUnavailable, ShardKVError, WriteBatch
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import SHARDS, ShardDocument, decode_document, encode_document
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaCompare, MetaPut
from tests.shardkv.client.faces import open_face
from tests.worlds.cluster import SMALL_ENGINE, ClusterWorld, cluster_world
from tests.worlds.direct import KEYS, goes_direct
from tests.worlds.interrupts import everywhere
from tests.worlds.waiting import until

THREADS = 16


CONFIG = SMALL_ENGINE + "[launcher]\nrestart_first_ms = 50\nrestart_most_ms = 50\n"


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """One router, or its count would not tell which way a call took."""
    with cluster_world(tmp_path_factory.mktemp("direct"), config=CONFIG) as found:
        yield found


@pytest.fixture(scope="module")
def keyspaces(world: ClusterWorld) -> dict[str, str]:
    """The names of a hash and a range keyspace."""
    return {"hash": world.new_keyspace("hash", shards=9), "range": world.new_keyspace("range", shards=9)}


@pytest.fixture
def keyspace(request: pytest.FixtureRequest, keyspaces: dict[str, str]) -> str:
    return keyspaces[request.param]


@pytest.fixture
def db(request: pytest.FixtureRequest, world: ClusterWorld, keyspace: str) -> Iterator[Any]:
    with open_face(request.param, world.address, timeout=10, keyspace=keyspace) as client:
        yield client


EACH_WAY = pytest.mark.parametrize(
    ("keyspace", "db"),
    [
        ("hash", "sync direct"),
        ("range", "async direct"),
        pytest.param("hash", "async direct", marks=pytest.mark.long),
        pytest.param("range", "sync direct", marks=pytest.mark.long),
    ],
    indirect=True,
)


def wait_direct(db: Any) -> None:
    """Until every shard is read directly."""
    until(lambda: goes_direct(db, lambda: [db.get(key) for key in KEYS]), timeout_s=20, what="reading directly")


@EACH_WAY
def test_reads_and_writes_of_keys_reach_no_router(db: Any) -> None:
    wait_direct(db)

    def use() -> None:
        db.put_many({key: b"1" + key for key in KEYS})
        first = db.put("one", "1")
        assert db.get("one", with_version=True) == (b"1", first)
        assert db.put("one", "2", if_version=first) > first
        assert db.incr("{n}", 5, ttl=60) == 5
        assert db.delete("{n}") is True
        assert db.get_many([*KEYS, b"none"]) == {key: b"1" + key for key in KEYS} | {b"none": None}
        assert {found[1] > 0 for found in db.get_many(KEYS, with_version=True).values()} == {True}
        db.write_in_batch(lambda batch: [batch.put(key, b"2" + key) for key in KEYS])
        assert db.get_many(KEYS) == {key: b"2" + key for key in KEYS}
        assert db.delete_many([*KEYS, b"none", b"one"]) == len(KEYS) + 1

    assert goes_direct(db, use)


@EACH_WAY
def test_scans_and_counts_within_one_shard_reach_no_router(db: Any) -> None:
    rows = [(b"m{tag}%d" % number, b"%d" % number) for number in range(5)]
    db.put_many(dict(rows) | {b"m{other}": b"", b"m{tag": b""})
    wait_direct(db)

    def use() -> None:
        assert list(db.scan(prefix="m{tag}")) == rows
        assert list(db.get_range("m{tag}1", "m{tag}3", reverse=True)) == rows[3:0:-1]
        scan = db.scan(prefix="m{tag}", limit=2)
        assert list(scan) == rows[:2]
        assert list(db.scan(prefix="m{tag}", cursor=scan.cursor)) == rows[2:]
        assert db.count(prefix="m{tag}") == len(rows)

    assert goes_direct(db, use)
    db.delete_range(prefix="m{")


def test_a_transaction_that_scans_within_a_tag_reaches_no_router(world: ClusterWorld) -> None:
    def take_first(tx: Any) -> bytes:
        [(key, value)] = tx.scan(prefix="{jobs}", limit=1)
        tx.delete(key)
        return value

    with world.client(timeout=10) as db:
        db.put_many({"{jobs}1": "first", "{jobs}2": "second"})
        wait_direct(db)
        taken = []
        assert goes_direct(db, lambda: taken.extend(db.transact(take_first) for _ in range(2)))
        assert taken == [b"first", b"second"]


def test_a_client_finds_its_way_to_the_nodes_by_itself(world: ClusterWorld) -> None:
    with world.client(timeout=10) as db:
        wait_direct(db)
    with world.client(timeout=10, direct=False) as db:
        assert not any(goes_direct(db, lambda: db.get(b"k")) for _ in range(60))


def test_a_cluster_may_want_its_clients_to_use_routers(world: ClusterWorld) -> None:
    with Admin(world.address) as admin:
        admin.change_settings(routers_only=True)
        try:
            with world.client(timeout=10) as db:
                assert not any(goes_direct(db, lambda: db.get(b"k")) for _ in range(60))
        finally:
            admin.change_settings(routers_only=False)


def test_all_nodes_share_the_connections_of_a_client(world: ClusterWorld) -> None:
    nodes = [world.pid(f"node-{number}") for number in (1, 2, 3)]
    before = sum(len(sockets_of(pid)) for pid in nodes)
    with world.client(timeout=10, connections_max=2) as db:
        until(lambda: goes_direct(db, lambda: db.get(KEYS[0])))
        for _ in range(3):
            for key in KEYS:
                db.put(key, b"v")
        assert sum(len(sockets_of(pid)) for pid in nodes) <= before + 2


@EACH_WAY
def test_everything_else_goes_through_a_router(db: Any) -> None:
    wait_direct(db)
    db.put_many(dict.fromkeys(KEYS, b"v"))
    assert [key for key, _ in db.scan("0", "z") if key in KEYS] == sorted(KEYS)
    assert db.count("a", "b") >= 12
    assert db.get_many(KEYS, on_shard_error="partial") == dict.fromkeys(KEYS, b"v")
    assert db.delete_range(all=True) >= len(KEYS)
    assert db.get_many(KEYS) == dict.fromkeys(KEYS)
    assert db.ping() > 0


@EACH_WAY
def test_conditions_over_several_shards_are_refused_as_ever(db: Any) -> None:
    wait_direct(db)
    batch = WriteBatch()
    for key in KEYS:
        batch.put(key, "x")
    with pytest.raises(ShardKVError, match="must be in one shard"):
        db.write(batch, if_versions={KEYS[0]: 0}, atomic=False)
    assert db.get_many(KEYS) == dict.fromkeys(KEYS)


def change(world: ClusterWorld, alter: Callable[[ShardDocument], ShardDocument]) -> None:
    """Change shards in the metadata store, as a move would."""
    meta = world.address_of("meta")

    async def run() -> None:
        client = MetaClient([meta], me=lambda: Identity("launcher", "test"))
        client.start()
        try:
            compares, puts = [], []
            for entry in (await client.read(SHARDS)).entries:
                shard = decode_document(entry.key, entry.value or b"")
                assert isinstance(shard, ShardDocument)
                compares.append(MetaCompare(entry.key, entry.revision))
                puts.append(MetaPut(entry.key, encode_document(alter(shard))))
            assert (await client.txn(compares, puts)).applied
        finally:
            await client.close()

    asyncio.run(run())


@EACH_WAY
def test_raised_epochs_are_followed(db: Any, world: ClusterWorld) -> None:
    wait_direct(db)
    db.put_many({key: b"kept" + key for key in KEYS})
    before = db.put("counted", "0")
    for _ in range(2):
        change(world, lambda shard: msgspec.structs.replace(shard, epoch=shard.epoch + 1))
        assert db.get_many(KEYS) == {key: b"kept" + key for key in KEYS}
        assert db.incr("counted") > 0
        wait_direct(db)
    assert db.get("counted", with_version=True)[0] == b"2"
    assert db.get("counted", with_version=True)[1] > before


@EACH_WAY
def test_a_shard_that_moved_is_never_read_or_written_where_it_was(db: Any, world: ClusterWorld, keyspace: str) -> None:
    """The new owners begin with nothing here, so an old value that is read is one from an old owner."""
    db.delete_range(all=True)
    wait_direct(db)
    db.put_many(dict.fromkeys(KEYS, b"old"))
    nodes = sorted(db.status()["nodes"])
    following = dict(zip(nodes, [*nodes[1:], nodes[0]], strict=True))

    def moved(shard: ShardDocument) -> ShardDocument:
        if shard.keyspace != keyspace:
            return shard
        return ShardDocument(shard.id, keyspace, shard.start, shard.stop, shard.epoch + 1, following[shard.node])

    change(world, moved)
    with world.client(timeout=10, keyspace=keyspace) as other:
        until(lambda: set(other.get_many(KEYS).values()) == {None})
        assert [db.get(key) for key in KEYS[::2]] == [None] * len(KEYS[::2])
        assert db.get_many(KEYS) == dict.fromkeys(KEYS)
        db.put_many(dict.fromkeys(KEYS, b"new"))
        assert other.get_many(KEYS) == dict.fromkeys(KEYS, b"new")
        wait_direct(db)
        assert db.get_many(KEYS) == dict.fromkeys(KEYS, b"new")
        db.delete_range(all=True)


@pytest.mark.long
def test_sixteen_threads_share_a_direct_client(world: ClusterWorld) -> None:
    surprises: list[BaseException] = []

    def work(number: int) -> None:
        rng = random.Random(number)
        try:
            for _ in range(8):
                mine = {b"%s/%d" % (key, number): rng.randbytes(rng.randrange(1, 200)) for key in KEYS[::5]}
                db.put_many(mine)
                assert db.get_many(list(mine)) == mine
                key, value = rng.choice(list(mine.items()))
                assert db.get(key) == value
        except BaseException as error:
            surprises.append(error)
            raise

    with open_face("sync direct", world.address, timeout=20, connections_max=4) as db:
        threads = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
            assert not thread.is_alive()
    assert not surprises


@pytest.mark.long
def test_a_direct_call_that_is_interrupted_anywhere_disturbs_no_other(world: ClusterWorld) -> None:
    """By what a signal's handler raises: also while the client learns where keys are."""
    with open_face("sync direct", world.address, timeout=5, connections_max=3) as db:
        rows = {key: b"kept " + key for key in KEYS}
        db.put_many(rows)
        wait_direct(db)

        def ask_after_a_change() -> None:
            db._transport._nodes._known, db._transport._nodes._stale = None, True
            db.get(KEYS[0])

        for call in (lambda: db.get(KEYS[0]), lambda: db.put("own", "1"), ask_after_a_change):
            steps = 0
            for steps in everywhere(call):
                key = KEYS[steps % len(KEYS)]
                assert db.get(key) == rows[key]
            assert steps > 30
            gc.collect()  # until then, dropped connections can count against the limit
            wait_direct(db)
        assert db.get_many(KEYS) == rows


def sockets_of(pid: int) -> set[str]:
    """The sockets a process has open."""
    return set(filter(None, map(_socket, Path(f"/proc/{pid}/fd").iterdir())))


def _socket(link: Path) -> str | None:
    with contextlib.suppress(FileNotFoundError):  # that of listing the directory itself
        name = os.readlink(link)
        return name if name.startswith("socket:") else None
    return None


def test_a_forked_child_uses_none_of_its_parents_sockets(world: ClusterWorld) -> None:
    with open_face("sync direct", world.address, timeout=10) as db:
        wait_direct(db)
        inherited = sockets_of(os.getpid())
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            status = 1
            try:
                wait_direct(db)
                db.put_many(dict.fromkeys(KEYS, b"child"))
                status = 0 if db.get_many(KEYS) == dict.fromkeys(KEYS, b"child") else 2
                os.write(writing, b"\n".join(name.encode() for name in sockets_of(os.getpid())))
            finally:
                os._exit(status)
        os.close(writing)
        for _ in range(50):
            assert db.get("parent") is None
        with os.fdopen(reading, "rb") as told:
            childs = {name.decode() for name in told.read().split()}
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert len(childs - inherited) >= 3
        assert goes_direct(db, lambda: db.get_many(KEYS))
        assert set(db.get_many(KEYS).values()) == {b"child"}


@pytest.mark.long
@EACH_WAY
def test_with_the_routers_gone_keys_are_read_and_written_on(db: Any, world: ClusterWorld) -> None:
    wait_direct(db)
    world.kill("launcher", number=signal.SIGSTOP)
    try:
        world.kill("router-1")
        for number, key in enumerate(KEYS):
            db.put(key, b"%d" % number)
            assert db.get(key) == b"%d" % number
        assert db.get_many(KEYS) == {key: b"%d" % number for number, key in enumerate(KEYS)}
        with pytest.raises(RouterUnavailable):
            db.status(timeout=0.3)
    finally:
        world.kill("launcher", number=signal.SIGCONT)
    until(lambda: db.status(timeout=10))
    wait_direct(db)
