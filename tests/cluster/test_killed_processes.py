"""Counters, ranges, cursors and partial results while processes of the cluster die or stand still.

The tests share one cluster; each ends when every process runs and serves again.
"""

import json
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import pytest

from shardkv import Client, Missing
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, ShardKVError, ShardUnavailable, UnavailableError
from shardkv.topology.tokens import hash_token
from tests.cluster.threads import in_threads
from tests.shardkv.client.faces import open_face
from tests.worlds.cluster import SMALL_ENGINE, ClusterWorld, cluster_world
from tests.worlds.waiting import until

CONFIG = SMALL_ENGINE + "[launcher]\nrestart_first_ms = 50\nrestart_most_ms = 50\n"
BOTH_MODES = pytest.mark.parametrize("partition", ["hash", "range"])
Partition = Literal["hash", "range"]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    directory = tmp_path_factory.mktemp("killed")
    with cluster_world(directory, "--nodes", "3", "--routers", "2", config=CONFIG) as found:
        yield found


@pytest.fixture(autouse=True)
def whole(world: ClusterWorld) -> Iterator[None]:
    yield
    world.wait_serving()


# Operations


@pytest.mark.long
def test_incr_over_kills_sums_to_what_was_acknowledged_and_at_most_what_was_not(world: ClusterWorld) -> None:
    keys = [f"n-{number}" for number in range(6)]
    told: dict[str, list[int]] = {key: [] for key in keys}
    unknown = dict.fromkeys(keys, 0)
    stop = threading.Event()

    def count(key: str) -> None:
        with world.client(timeout=2) as db:
            while not stop.is_set():
                try:
                    told[key].append(db.incr(key))
                except OutcomeUnknown:
                    unknown[key] += 1
                except UnavailableError:
                    continue

    def kill() -> None:
        with world.client(timeout=20) as db:
            for dying in ("node-1", "router-1", "node-2"):
                seen = sum(map(len, told.values()))
                until(lambda seen=seen: sum(map(len, told.values())) > seen + 50, what="writers get on")
                world.kill(dying)
                db.get_many(keys)
        stop.set()

    try:
        in_threads(*[lambda key=key: count(key) for key in keys], kill)  # type: ignore[misc]
    finally:
        stop.set()
    with world.client(timeout=20) as db:
        for key in keys:
            found = int(db.get(key) or 0)
            assert len(told[key]) <= found <= len(told[key]) + unknown[key]
            assert told[key] == sorted(set(told[key])), "a sum that was told was lost or told twice"
            assert not told[key] or found >= told[key][-1]


@pytest.mark.long
def test_ranges_are_covered_whole_while_processes_are_killed(world: ClusterWorld) -> None:
    stay = {f"stay-{number}".encode(): b"v" for number in range(500)}
    rows = {f"go-{number:05}": "x" * 50 for number in range(5_000)}

    def while_killing(dying: str, call: Callable[[], int]) -> int:
        told: list[int] = []
        in_threads(lambda: told.append(call()), lambda: world.kill(dying))
        return told[0]

    with world.client(timeout=30, keyspace=world.new_keyspace("range")) as db:
        db.put_many(stay)
        db.put_many(rows)
        for dying in ("node-1", "router-1"):
            assert while_killing(dying, lambda: db.count(prefix="go-")) == len(rows)
        world.wait_serving()
        assert while_killing("node-1", lambda: db.delete_range(prefix="go-")) <= len(rows)
        assert db.count(prefix="go-") == 0
        assert list(db.scan(prefix="go-")) == []
        assert dict(db.scan(prefix="stay-")) == stay


@pytest.mark.long
@BOTH_MODES
def test_what_could_not_be_deleted_is_told_with_what_was(world: ClusterWorld, partition: Partition) -> None:
    with world.client(timeout=30, keyspace=world.new_keyspace(partition, shards=6)) as db:
        db.put_many({f"{first}{number}": "v" for number in range(100) for first in "5aMz"})
        before = db.count()
        world.kill("node-2", number=signal.SIGSTOP)
        try:
            with pytest.raises(ShardKVError) as caught:
                db.delete_range(all=True, timeout=1)
        finally:
            world.kill("node-2", number=signal.SIGCONT)
        deleted = caught.value.detail["deleted"]
        assert deleted < before
        assert not deleted or f"{deleted} keys of the range were deleted" in str(caught.value)
        assert db.count() <= before - deleted
        assert db.delete_range(all=True) <= before - deleted
        assert db.count() == 0


# Cursors

ROWS = 3_000


@pytest.mark.long
def test_a_cursor_outlives_clients_routers_and_nodes(world: ClusterWorld) -> None:
    rows = {b"%s%05d" % (b"akz"[number % 3 : number % 3 + 1], number): b"v%d" % number for number in range(ROWS)}
    expected = sorted(rows.items())
    left: dict[str, tuple[list[tuple[bytes, bytes]], str | None, str | None]] = {}
    for keyspace in (world.new_keyspace("hash"), world.new_keyspace("range")):
        with world.client(keyspace=keyspace) as db:
            db.put_many(rows)
            scan = db.scan()
            got = [next(scan) for _ in range(ROWS // 3 + 1)]
            down = db.scan(reverse=True, limit=7)
            assert list(down) == expected[:-8:-1]
            left[keyspace] = got, scan.cursor, down.cursor
    world.kill("router-1", "router-2", "node-1", "node-2", "node-3")
    world.wait_serving()
    for keyspace, (got, up_cursor, down_cursor) in left.items():
        with world.client(timeout=20, keyspace=keyspace) as other:
            second = other.scan(cursor=up_cursor, limit=ROWS // 3)
            got += second
            assert next(iter(other.scan(cursor=down_cursor, keys_only=True))) == expected[-8][0]
        printed = world.run("--keyspace", keyspace, "scan", "--cursor", str(second.cursor), "--json").splitlines()
        got += [(row["key"].encode(), row["value"].encode()) for row in map(json.loads, printed)]
        assert got == expected


# Partial results

KEYS = [b"%s%04d" % (letter, number) for letter in (b"a", b"h", b"q", b"z") for number in range(500)]


def lacks(missing: Sequence[Missing], key: bytes) -> bool:
    return any(
        one.start <= key
        and (one.stop is None or key < one.stop)
        and (one.tokens is None or one.tokens[0] <= hash_token(key) < one.tokens[1])
        for one in missing
    )


@pytest.fixture
def no_restarts(world: ClusterWorld) -> Iterator[None]:
    """The launcher stands still: what is killed stays dead."""
    world.kill("launcher", number=signal.SIGSTOP)
    yield
    world.kill("launcher", number=signal.SIGCONT)


@pytest.mark.long
def test_a_partial_result_lacks_what_it_says_and_nothing_else(world: ClusterWorld, no_restarts: None) -> None:
    keyspaces = [world.new_keyspace("hash"), world.new_keyspace("range")]
    for keyspace in keyspaces:
        with world.client(timeout=10, keyspace=keyspace) as db:
            db.put_many({key: key for key in KEYS})
    world.kill("node-2")
    for keyspace in keyspaces:
        with world.client(timeout=10, keyspace=keyspace) as db:
            until(lambda db=db: is_partial(db))  # type: ignore[misc]
            expected = check_scans(db)
        printed = world.run("--keyspace", keyspace, "scan", "--partial", "--keys-only", check=False).encode().split()
        assert printed == expected
        for face in ("sync", "async"):
            with open_face(face, world.address, timeout=10, keyspace=keyspace) as db:
                check_reads_and_counts(db, expected)


def is_scan_refused(db: Client[bytes]) -> bool:
    """A whole scan must fail. False: on a busy machine, its time ran out before it got to the dead node."""
    with pytest.raises((ShardUnavailable, DeadlineExceeded)) as raised:
        list(db.scan(timeout=1))
    assert raised.type is ShardUnavailable or "node-2" not in str(raised.value)
    return raised.type is ShardUnavailable


def check_scans(db: Client[bytes]) -> list[bytes]:
    """The keys that can be read."""
    until(lambda: is_scan_refused(db))
    for reverse in (False, True):
        scan = db.scan(on_shard_error="partial", reverse=reverse)
        got = [key for key, _ in scan]
        expected = [key for key in KEYS if not lacks(scan.missing, key)]
        assert got == (expected[::-1] if reverse else expected)
        assert 0 < len(got) < len(KEYS)
    within = db.scan("h", "q", on_shard_error="partial", keys_only=True)
    assert list(within) == [key for key in expected if b"h" <= key < b"q"]
    assert all(one.start >= b"h" and one.stop is not None and one.stop <= b"q" for one in within.missing)
    return expected


def check_reads_and_counts(db: Any, expected: list[bytes]) -> None:
    """`expected`: the keys that can be read."""
    found = db.get_many([*KEYS, b"nobody"], on_shard_error="partial")
    there = {key: key for key in expected} | {b"nobody": None}
    assert found == {key: value for key, value in there.items() if not lacks(found.missing, key)}
    assert set(found) >= set(expected)
    assert {type(one.error) for one in found.missing} == {ShardUnavailable}
    assert not any(lacks(found.missing, key) for key in expected)
    versioned = db.get_many(KEYS, with_version=True, on_shard_error="partial")
    assert list(versioned) == expected
    assert all(value == key and version > 0 for key, (value, version) in versioned.items())
    gone = next(key for key in KEYS if lacks(found.missing, key))
    alone = db.get_many([gone], on_shard_error="partial")
    assert alone == {}
    assert [lacks([one], gone) for one in alone.missing] == [True]
    kept = db.get_many([expected[0]], on_shard_error="partial")
    assert (kept, kept.missing) == ({expected[0]: expected[0]}, [])
    with pytest.raises(ShardUnavailable):
        db.get_many([*expected, gone], timeout=1)
    count = db.count(on_shard_error="partial")
    assert count == len(expected)
    assert {one.shard for one in count.missing} >= {one.shard for one in found.missing}
    within = db.count("h", "q", on_shard_error="partial")
    assert within == sum(b"h" <= key < b"q" for key in expected)
    assert all(one.start >= b"h" and one.stop is not None and one.stop <= b"q" for one in within.missing)
    with pytest.raises(ShardUnavailable):
        db.count(timeout=1)


def is_partial(db: Client) -> bool:
    scan = db.scan(on_shard_error="partial")
    list(scan)
    return bool(scan.missing)
