"""Two ways to keep a week of time-ordered events: a TTL on each, and a `delete_range` at the end of each day.

    python -m tests.bench.retention [--megabytes 200] [--day-seconds 3] [--json]

Three clusters of one node get the same three weeks of events in lockstep; the third keeps everything. Time is sped up,
and memtables and tables are small, so that the events pass through flushes and compactions as in a large store. The
events of the last week outlive the run, so both ways end with the same rows. CPU time and written bytes are those of
all processes of a cluster, until a minute after the load.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from typing import Any

import psutil

from examples.events.events import EVENT_BYTES, between, key_at, key_of, latest, made_up_events
from shardkv import Client
from shardkv.cli.loadgen.cpu import cpu_s
from tests.bench.engine_contenders import directory_bytes
from tests.bench.report import note
from tests.worlds.cluster import ClusterWorld, cluster_world

WAYS = TTL, DELETE, KEEP_ALL = "TTL", "delete_range", "keep all"
DAYS, KEPT_DAYS, BATCHES_PER_DAY = 21, 7, 8
FIRST_AT = datetime(2026, 1, 1, tzinfo=UTC)
SETTLE_S = 60
LAST_WEEK_TTL_S = 3600
CONFIG = """
[engine]
memtable_bytes_max = 4194304
table_bytes_max = 4194304
block_cache_bytes = 4194304
"""


class RetentionRun:
    """One way on its own cluster."""

    def __init__(self, way: str, world: ClusterWorld, db: Client[Any]) -> None:
        self.way = way
        self.db = db
        self._world = world
        self._launcher = psutil.Process(psutil.Process(world.pid("node-1")).ppid())
        self._cpu_before_s = cpu_s(self._launcher.pid)
        self._times_s: dict[str, list[float]] = defaultdict(list)
        self._disk_bytes: list[int] = []

    def measure(self, now: datetime, window: timedelta) -> None:
        """Time the queries, and note the size on disk."""
        start = now - timedelta(days=3)
        queries: dict[str, Callable[[], object]] = {
            "latest 50": lambda: latest(self.db),
            "between": lambda: between(self.db, start, start + window),
            "oldest 50": lambda: list(self.db.scan(prefix="event:", limit=50)),
        }
        for name, query in queries.items():
            started = time.perf_counter()
            query()
            self._times_s[name].append(time.perf_counter() - started)
        self._disk_bytes.append(directory_bytes(str(self._world.data_dir)))

    def figures(self) -> dict[str, float]:
        found = {
            "CPU s": cpu_s(self._launcher.pid) - self._cpu_before_s,
            "written MB": sum(each.io_counters().write_bytes for each in self._launcher.children(recursive=True)) / 1e6,
            "disk at most, MB": max(self._disk_bytes) / 1e6,
            "disk at the end, MB": directory_bytes(str(self._world.data_dir)) / 1e6,
            "events at the end": self.db.count(),
        }
        for name, times_s in self._times_s.items():
            found[f"{name}: median ms"] = 1e3 * statistics.median(times_s)
            found[f"{name}: p95 ms"] = 1e3 * statistics.quantiles(times_s, n=20)[-1]
        return found


def load(runs: list[RetentionRun], megabytes: float, day_s: float) -> None:
    batch_events = round(megabytes * 1e6 / EVENT_BYTES / DAYS / BATCHES_PER_DAY)
    interval = timedelta(days=1) / (batch_events * BATCHES_PER_DAY)
    events = made_up_events(FIRST_AT, interval, batch_events * BATCHES_PER_DAY * DAYS)
    started = time.monotonic()
    for number in range(1, DAYS * BATCHES_PER_DAY + 1):
        days = number / BATCHES_PER_DAY
        note(f"day {days:.0f} of {DAYS}")
        batch = list(islice(events, batch_events))
        keys = list(map(key_of, batch))
        now = datetime.fromisoformat(batch[-1]["at"]) + interval
        time.sleep(max(0.0, started + days * day_s - time.monotonic()))
        ttl_s = KEPT_DAYS * day_s if days <= DAYS - KEPT_DAYS else LAST_WEEK_TTL_S
        for run in runs[number % len(runs) :] + runs[: number % len(runs)]:
            run.db.batch_put(keys, batch, ttl=ttl_s if run.way == TTL else None)
            if run.way == DELETE and days > KEPT_DAYS and days.is_integer():
                run.db.delete_range("event:", key_at(now - KEPT_DAYS * timedelta(days=1)))
            if days > KEPT_DAYS:
                run.measure(now, 100 * interval)
    if (late_s := time.monotonic() - started - DAYS * day_s) > day_s:
        print(f"Warning: the load ended {late_s:.0f} s late, so TTLs kept less than a week. Raise --day-seconds.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=200, help="size of all three weeks")
    parser.add_argument("--day-seconds", type=float, default=3, help="how long a day takes")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with ExitStack() as stack:
        started = []
        for way in WAYS:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-retention-")))
            world = stack.enter_context(
                cluster_world(directory, "--nodes", "1", "--partition", "range", "--shards", "1", config=CONFIG)
            )
            started.append((way, world, stack.enter_context(world.client(codec="json", timeout=60))))
        runs = [RetentionRun(*each) for each in started]
        load(runs, options.megabytes, options.day_seconds)
        note("waiting for compactions")
        time.sleep(SETTLE_S)
        note("")
        figures = {run.way: run.figures() for run in runs}
    if options.json:
        print(json.dumps(figures))
        return
    print(f"{'':<24}" + "".join(f"{way:>14}" for way in WAYS))
    for name in figures[TTL]:
        print(f"{name:<24}" + "".join(f"{figures[way][name]:>14,.1f}" for way in WAYS))


if __name__ == "__main__":
    main()
