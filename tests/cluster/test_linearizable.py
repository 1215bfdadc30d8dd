"""Single keys are linearizable: many clients on few keys while processes are killed and frozen and links break.

What each client was told is recorded, and a checker decides whether any order of the operations explains it all.
"""

import random
from collections import Counter
from pathlib import Path

import pytest

from tests.cases import seeds
from tests.worlds.hot_keys import HotKeys, check_versions
from tests.worlds.linearizability import Register, check
from tests.worlds.nemesis import Nemesis
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster, few_connection_attempts, wired_cluster

CLIENTS = 12
"""So many threads, and as many asyncio tasks, read and write at once."""
KEYS = [b"0hot", b"a hot", b"hot", b"last hot", b"very hot", b"~"]
"""Spread over the shards in both modes."""
CONFIG = """
[engine]
durability = "{durability}"
memtable_bytes_max = 4194304
[limits]
silence_timeout_ms = 1000
"""
DURABILITY = {"hash": "always", "range": "interval"}
"""kill -9 loses nothing in either."""


def one_history(world: WiredCluster, seed: int, *, rounds: int, clients: int) -> str:
    """Load and faults; then the verdict. Returns what was checked, in words."""
    keys = [b"%s %d" % (key, seed) for key in KEYS]
    load = HotKeys(world.addresses, keys, seed=seed, threads=clients, tasks=clients)
    lanes = [
        Nemesis(world, victims, rng=random.Random(f"{seed} {victims}"), rounds=rounds)
        for victims in (world.nodes, world.routers, ["meta"])
    ]
    load.start()
    try:
        for lane in lanes:
            lane.start()
        for lane in lanes:
            lane.join()
        assert not any(lane.surprises for lane in lanes), [lane.surprises for lane in lanes]
        world.wait_serving()
        until(lambda: all(diary.counts["acknowledged"] for diary in load.diaries), what="every client gets through")
    finally:
        load.stop()  # or its threads would slow down all later tests of this process
    assert not load.surprises, load.surprises
    check_versions(load.versions)
    check(load.operations, Register())
    assert load.counts["unknown"], "no fault left an outcome unknown: the faults did not hit"
    faults = sum((lane.counts for lane in lanes), Counter[str]())
    told = ", ".join(f"{number} {what}" for what, number in load.counts.items())
    return f"{load.counts.total()} operations ({told}), {faults.total()} faults ({', '.join(sorted(faults))})"


@pytest.mark.parametrize("seed", seeds(0, long=1, first=100))
@pytest.mark.parametrize("partition", ["hash", "range"])
def test_every_key_is_linearizable(tmp_path: Path, partition: str, seed: int) -> None:
    config = CONFIG.format(durability=DURABILITY[partition])
    with few_connection_attempts(), wired_cluster(tmp_path, partition=partition, config=config) as world:
        try:
            print(one_history(world, seed, rounds=3, clients=CLIENTS))
        except BaseException as error:
            error.add_note(world.logs())
            raise
