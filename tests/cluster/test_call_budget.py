"""How many Python functions run for one operation, in client, router and node together: what decides the speed of all
three, and unlike time does not depend on the machine."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shardkv import Client
from tests.worlds import counting
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.counting import sitecustomize
from tests.worlds.waiting import until

ROUNDS = 60
TRIES_MAX = 5
MANY = {f"many:{number:03}": "x" * 100 for number in range(100)}
BUDGETS: dict[str, tuple[int, Callable[[Client], object]]] = {
    "put": (79, lambda db: db.put("k", "v")),
    "get": (62, lambda db: db.get("k")),
    "put_many of 100": (113, lambda db: db.put_many(MANY)),
    "get_many of 100": (87, lambda db: db.get_many(list(MANY))),
    "scan of 10 rows over 16 shards": (400, lambda db: list(db.scan(limit=10))),
}
"""More than a change needs is a reason to look at it, not to raise the number."""


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    directory = tmp_path_factory.mktemp("budget")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(counting.__path__[0])))
        patch.setenv("CALLS_DIRECTORY", str(directory))
        with cluster_world(directory, "--nodes", "1", config='[engine]\ndurability = "interval"\n') as world:
            yield world


@pytest.mark.parametrize("operation", BUDGETS)
def test_an_operation_keeps_to_its_budget_of_calls(world: ClusterWorld, operation: str) -> None:
    """The best of several tries counts: on a busy machine, a reply sometimes comes in two reads."""
    budget, run = BUDGETS[operation]
    with world.client(direct=False) as db:
        db.put_many(MANY | {"k": "v"})
        for _ in range(20):
            run(db)
        tries = []
        while len(tries) < TRIES_MAX and (not tries or _total(tries[-1]) > budget):
            tries.append(_calls(world, lambda: run(db)))
    assert min(map(_total, tries)) <= budget, tries


def _calls(world: ClusterWorld, run: Callable[[], object]) -> list[dict[str, int]]:
    """Return the calls of each function for one operation, in client, router and node."""
    pids = [world.pid("router-1"), world.pid("node-1")]
    for pid in pids:
        os.kill(pid, signal.SIGUSR1)
    run()
    sitecustomize.calls.clear()
    sys.setprofile(sitecustomize.count)
    for _ in range(ROUNDS):
        run()
    sys.setprofile(None)
    counted = [Counter(sitecustomize.calls)]
    for pid in pids:
        told = world.directory / str(pid)
        os.kill(pid, signal.SIGUSR2)
        until(told.exists, what="the calls of a process")
        counted.append(Counter(json.loads(told.read_text())))
        told.unlink()
    # What runs at regular times, and not for each operation, is left out.
    return [{name: round(count / ROUNDS) for name, count in one.items() if count > 0.9 * ROUNDS} for one in counted]


def _total(calls: list[dict[str, int]]) -> int:
    return sum(sum(one.values()) for one in calls)
