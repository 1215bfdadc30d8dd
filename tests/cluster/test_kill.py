"""kill -9, SIGSTOP and SIGTERM of any processes under load: nothing acknowledged is lost or undone, nothing refused is
applied, scans miss and repeat nothing, and the cluster comes back by itself."""

import random
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from shardkv import Client
from shardkv.errors import ShardKVError
from tests.worlds.cluster import SMALL_ENGINE, ClusterWorld, cluster_world
from tests.worlds.history import Writer, check_scan

WRITERS = 4
LOAD_S = 0.15
NODES = ["node-1", "node-2", "node-3"]
ROUTERS = ["router-1", "router-2"]
CONFIG = f"""{SMALL_ENGINE}
[launcher]
restart_first_ms = 20
restart_most_ms = 100
crash_loop_starts = 1000
"""
FROZEN_S = 0.7
TIMEOUT_S = 0.5
"""Shorter than a node is frozen, so that calls run out of time in the middle of it."""
PAGE_ROWS = 97
PAGES_PER_RESTART = 4
KEYS = [b"fixed-%04d" % number for number in range(1500)]


@pytest.fixture(scope="module", params=["hash", pytest.param("range", marks=pytest.mark.long)])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    directory: Path = tmp_path_factory.mktemp(f"kill-{request.param}")
    options = ("--partition", request.param, "--shards", "16", "--nodes", "3", "--routers", "2")
    with cluster_world(directory, *options, config=CONFIG) as found:
        with found.client(timeout=20) as db:
            db.put_many(dict.fromkeys(KEYS, b"x" * 100))
        yield found


def victims(rng: random.Random, round_number: int) -> list[str]:
    """Who dies this round; over the rounds everybody, alone and together."""
    choices = [
        [rng.choice(NODES)],
        ["router-1"],
        ["meta"],
        rng.sample(NODES, 2),
        [rng.choice(NODES), "router-1"],
        [rng.choice(NODES), "meta"],
        NODES,
        ["meta", *ROUTERS],
        [*NODES, "meta", *ROUTERS],
        [*NODES, "meta", *ROUTERS, "launcher"],
    ]
    return choices[round_number]


def one_round(world: ClusterWorld, writers: list[Writer], dying: list[str]) -> None:
    """Load, kill in the middle of it, more load, then compare with everything that was acknowledged."""
    for writer in writers:
        writer.start()
    time.sleep(LOAD_S)
    world.kill(*dying)
    if "launcher" in dying:
        world.start()
    time.sleep(LOAD_S)
    world.wait_serving()
    for writer in writers:
        writer.stop()
    for writer in writers:
        writer.join(30)
        assert not writer.is_alive(), "a call did not end within its timeout"
        assert not writer.surprises, writer.surprises


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param([4, 9], id="a node and a router, then everything"),
        pytest.param(range(10), id="ten rounds", marks=pytest.mark.long),
    ],
)
def test_no_acknowledged_write_is_lost_and_no_delete_undone(world: ClusterWorld, rounds: Sequence[int]) -> None:
    seed = 20_000
    rng = random.Random(seed)
    histories: list[Writer] = []
    with world.client(timeout=20) as db:
        db.delete_many(KEYS)
    for round_number in rounds:
        writers = [Writer(number, world.address, seed + round_number) for number in range(WRITERS)]
        for writer, before in zip(writers, histories, strict=False):
            writer.expected = before.expected
        dying = victims(rng, round_number)
        one_round(world, writers, dying)
        with world.client(timeout=20) as db:
            compared = sum(writer.check(db) for writer in writers)
            check_scan(db, writers)
        assert compared
        assert all(writer.acknowledged for writer in writers), f"no writer got through beside {dying}"
        histories = writers
    with world.client(timeout=20) as db:
        db.delete_range(all=True)
        db.put_many(dict.fromkeys(KEYS, b"x" * 100))


def freeze(world: ClusterWorld, *names: str) -> None:
    world.kill(*names, number=signal.SIGSTOP)
    time.sleep(FROZEN_S)
    world.kill(*names, number=signal.SIGCONT)


@pytest.mark.long
def test_what_was_refused_while_processes_were_frozen_or_drained_is_not_there(world: ClusterWorld) -> None:
    writers = [Writer(number, world.address, seed=7, timeout_s=TIMEOUT_S) for number in range(4)]
    for writer in writers:
        writer.start()
    for names in (["node-1"], ["router-1"], ["node-2", "router-2"], ["node-1", "node-2"]):
        freeze(world, *names)
        time.sleep(0.1)
    world.kill("router-1", number=signal.SIGTERM)
    time.sleep(0.3)
    world.kill("node-1", number=signal.SIGSTOP)
    world.kill("router-2", number=signal.SIGTERM)
    time.sleep(0.3)
    world.kill("node-1", number=signal.SIGCONT)
    world.kill("node-2", number=signal.SIGTERM)
    time.sleep(0.3)
    world.wait_serving()
    for writer in writers:
        writer.stop()
    for writer in writers:
        writer.join(30)
        assert not writer.is_alive()
        assert not writer.surprises, writer.surprises
    time.sleep(0.2)  # a call that ran out of time may still be on its way; one that was refused must not be
    world.wait_serving()  # answered after all that the nodes had received
    with world.client(timeout=20) as db:
        for writer in writers:
            writer.check(db)
            assert writer.acknowledged
        db.delete_many(KEYS)
        check_scan(db, writers)
        db.delete_range(all=True)
        db.put_many(dict.fromkeys(KEYS, b"x" * 100))
    assert sum(writer.unknown for writer in writers), "no call ran out of time: the test tests nothing"


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_through_restarts_misses_and_repeats_nothing(world: ClusterWorld, reverse: bool) -> None:
    """Every few pages a process dies or is asked to end, while the next page is read."""
    rng = random.Random(11)
    keys: list[bytes] = []
    pages = 0
    with Client(world.address, timeout=10) as db:
        while True:
            if pages % PAGES_PER_RESTART == 1:
                world.wait_serving()
                victim = rng.choice(["router-1", "router-2", "node-1", "node-2"])
                world.kill(victim, number=rng.choice([signal.SIGKILL, signal.SIGTERM]))
            pages += 1
            start = b"fixed-" if not keys or reverse else keys[-1] + b"\0"
            stop = keys[-1] if keys and reverse else b"fixed-a"
            try:
                page = list(db.scan(start, stop, limit=PAGE_ROWS, reverse=reverse, keys_only=True))
            except ShardKVError:
                continue
            if not page:
                break
            keys += page
    world.wait_serving()
    assert keys == sorted(KEYS, reverse=reverse)
