"""A standby: its lag, the CPU time of its applier, a switch and a promotion."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from shardkv import Client, TryAgain, UnknownKeyspace
from tests.bench.figures import Effort, rounded, spread, table
from tests.bench.stores import BenchStore, networked
from tests.worlds.cluster import shardkv
from tests.worlds.waiting import until

CHANGES = 50_000
LAG_S = 15
TIMEOUT_S = 120


def start(stack: ExitStack, site: BenchStore, *arguments: object) -> subprocess.Popen[bytes]:
    """Start a command as the owner of a site."""
    own = {"ROUTER": site.admin._target, "CA_FILE": ca_of(site), "SECRET_FILE": site.admin._secret_file}
    variables = os.environ | {f"SHARDKV_{name}": str(value) for name, value in own.items()}
    process = subprocess.Popen(shardkv(*map(str, arguments)), env=variables, stdout=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def ca_of(site: BenchStore) -> str:
    return site.address.partition("ca_file=")[2]


@contextmanager
def writing(db: Client) -> Iterator[list[float]]:
    """Write the time to a key, 50 times a second. Yields the times of the acknowledgements."""
    stop, times = threading.Event(), list[float]()

    def write() -> None:
        while not stop.wait(0.02):
            with suppress(TryAgain):
                db.put("time", str(time.monotonic()))
                times.append(time.monotonic())

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(write)
        try:
            until(lambda: times)
            yield times
            count = len(times)
            until(lambda: len(times) > count + 1, timeout_s=TIMEOUT_S)
        finally:
            stop.set()
            running.result()


def wait_current(db: Client, standby: Client) -> None:
    def has_arrived() -> bool:
        with suppress(UnknownKeyspace):
            return standby.get("time") == now
        return False

    now = str(time.monotonic()).encode()
    db.put("time", now)
    until(has_arrived, timeout_s=TIMEOUT_S)


def lags_s(db: Client, standby: Client, seconds: float) -> Iterator[float]:
    with writing(db):
        for _ in range(round(10 * seconds)):
            time.sleep(0.1)
            written = float(standby.get("time"))
            yield time.monotonic() - written


def applier_us(db: Client, standby: Client, pid: int, changes: int, *, as_backlog: bool = False) -> float:
    clock = ~pid << 3 | 2
    before_s = time.clock_gettime(clock)
    if as_backlog:
        os.kill(pid, signal.SIGSTOP)
    for first in range(0, changes, 5000):
        db.put_many({f"key-{number:09}": os.urandom(87) for number in range(first, min(changes, first + 5000))})
    os.kill(pid, signal.SIGCONT)
    wait_current(db, standby)
    return 1e6 * (time.clock_gettime(clock) - before_s) / changes


def takeover(effort: Effort) -> Iterator[str]:
    changes = effort.scaled(CHANGES)
    yield f"""Two clusters share the machine. Each has three nodes with three replicas, TLS and a login, and runs
        `backup follow --every 1s` into a directory. One client writes 50 times a second, or for the CPU time,
        {changes:,} rows of 100 bytes in batches. The promotion is a single run, with the start of its command."""
    with networked(3, shards=6) as east, networked(3, shards=6) as west, ExitStack() as stack:

        def follow(site: BenchStore) -> None:
            start(stack, site, "backup", "follow", site.directory / "changes", "--every=1s", "--quiet")
            until((site.directory / "changes/ends/all").exists, timeout_s=TIMEOUT_S)

        cas = east.directory / "both.pem"
        cas.write_text("".join(Path(ca_of(site)).read_text() for site in (east, west)))
        both = f"{east.address.partition('?')[0]},{west.admin._target}"
        db = stack.enter_context(
            Client(both, ca_file=cas, cluster_id=east.admin.status().cluster_id, timeout=TIMEOUT_S)
        )
        reader = stack.enter_context(west.admin._client("default"))
        follow(east)
        west.admin.create_standby(east.directory / "changes")
        applier = start(stack, west, "standby", "run", east.directory / "changes", "--quiet")
        wait_current(db, reader)
        follow(west)
        wait_current(db, reader)
        rows = [["age of the standby's data, s", spread([*lags_s(db, reader, effort.scaled(LAG_S))])]]
        costs_us = [applier_us(db, reader, applier.pid, changes) for _ in range(effort.rounds)]
        rows.append(["CPU time of the applier for a change, µs", spread(costs_us)])
        backlog_us = applier_us(db, reader, applier.pid, 2 * changes, as_backlog=True)
        rows.append(["the same while it catches up on twice as many, in one run, µs", rounded(backlog_us)])
        start(stack, east, "standby", "run", west.directory / "changes", "--quiet")
        source, standby, pauses_s = east, west, []
        for _ in range(effort.rounds):
            with writing(db) as times:
                standby.admin.switch_standby(source.admin)
            pauses_s.append(max(later - earlier for earlier, later in pairwise(times)))
            source, standby = standby, source
        rows.append(["pause of the writer in a switch, s", spread(pauses_s)])
        started = time.monotonic()
        assert start(stack, standby, "standby", "promote").wait() == 0
        rows.append(["promotion, s", rounded(time.monotonic() - started)])
    yield table(["measurement", "result"], rows)
