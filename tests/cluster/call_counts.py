"""How many Python calls an operation costs in each process; tests/worlds/counting does the counting."""

import json
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable

from tests.worlds.cluster import ClusterWorld
from tests.worlds.counting import sitecustomize
from tests.worlds.waiting import until

ROUNDS = 60


def count_calls(world: ClusterWorld, run: Callable[[], object]) -> list[dict[str, int]]:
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


def total_calls(calls: list[dict[str, int]]) -> int:
    return sum(sum(one.values()) for one in calls)
