"""The workloads of `tests.bench.steady`. Each keeps about LIVE_BYTES alive, and replaces them TURNOVERS times in a run.

A workload is paced, so that each tenth of a run does the same work. `step` is called STEPS_PER_TURNOVER times for each
turnover. Values are random bytes, which do not compress.
"""

import os
import random
import subprocess
import threading
import time
from contextlib import contextmanager, nullcontext

from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.steady_loader import VALUE_BYTES, loader
from tests.worlds.cluster import shardkv
from tests.worlds.waiting import until

LIVE_BYTES = 8_000_000
TURNOVERS = 24
STEPS_PER_TURNOVER = 100
CONFIG = """
[engine]
memtable_bytes_max = "1M"
table_bytes_max = "1M"
block_cache_bytes = "2M"

[node]
history_bytes = "16M"
"""
"""The engine and the history of watches, scaled down with the data."""


@contextmanager
def following(world, *options):
    """Run `shardkv backup follow`, from its first moment on."""
    location = world.directory / "backups"
    command = shardkv("backup", "follow", str(location), "--quiet", "--router", world.address, *options)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process:
        try:
            until(lambda: any(location.glob("changes/*/*")) or process.poll() is not None, timeout_s=TIMEOUT_S)
            yield
            assert process.poll() is None, "`backup follow` has ended."
        finally:
            process.kill()


class Workload:
    """One caller. `turnover_s`: the time in which it replaces all data."""

    value_bytes = 2000

    def __init__(self, world, db, turnover_s):
        self.world, self.db, self.turnover_s = world, db, turnover_s
        self.rows = LIVE_BYTES // self.value_bytes
        self.rows_per_step = self.rows // STEPS_PER_TURNOVER
        self.calls = 0
        self.written_bytes = 0
        self.latencies_s = []
        """Of the call that a user of this workload would wait for."""

    def beside(self):
        """Return a context manager that prepares the data, and runs the other programs of the workload."""
        return nullcontext()

    def step(self, number):
        raise NotImplementedError

    def value(self):
        self.written_bytes += self.value_bytes
        return os.urandom(self.value_bytes)

    def call(self, function, *arguments, is_timed=False, **options):
        started_at = time.perf_counter()
        result = function(*arguments, **options)
        self.calls += 1
        if is_timed:
            self.latencies_s.append(time.perf_counter() - started_at)
        return result


class Sessions(Workload):
    """Random keys with a TTL, and `backup follow`. Timed: a get."""

    def beside(self):
        return following(self.world, "--every", "1")  # often enough for the small history

    def step(self, number):
        keys = [b"session:%032x" % random.getrandbits(128) for _ in range(self.rows_per_step)]
        ttls = [self.turnover_s * random.uniform(0.5, 1.5) for _ in keys]
        self.call(self.db.batch_put, keys, [self.value() for _ in keys], ttl=ttls)
        self.call(self.db.get, keys[0], is_timed=True)


class Events(Workload):
    """Ascending keys with a TTL. Timed: a scan of the oldest ten."""

    def step(self, number):
        events = {b"event:%09d:%04d" % (number, row): self.value() for row in range(self.rows_per_step)}
        self.call(self.db.put_many, events, ttl=self.turnover_s)
        self.call(lambda: list(self.db.scan(prefix="event:", limit=10)), is_timed=True)


class Queues(Workload):
    """1,000 queues, which get jobs at the tail and lose them at the head. Timed: reading a head."""

    QUEUES = 1000

    def _key(self, job):
        return b"queue:%04d:%09d" % (job % self.QUEUES, job)

    def beside(self):
        self.db.put_many({self._key(job): os.urandom(self.value_bytes) for job in range(self.rows)})
        return nullcontext()

    def step(self, number):
        jobs = range(number * self.rows_per_step, (number + 1) * self.rows_per_step)
        self.call(self.db.put_many, {self._key(self.rows + job): self.value() for job in jobs})
        for job in random.sample(jobs, 2):
            prefix = self._key(job)[: len("queue:0000:")]
            [(head, _)] = self.call(lambda prefix=prefix: list(self.db.scan(prefix=prefix, limit=1)), is_timed=True)
            assert head == self._key(job), head
        self.call(self.db.delete_many, [*map(self._key, jobs)])


class Ledger(Workload):
    """Transfers between eight hot balances that overwrite old entries, and watchers. Timed: a transfer."""

    value_bytes = 8000
    BALANCES = tuple(b"balance:%d" % number for number in range(8))
    WATCHERS = 4

    @contextmanager
    def beside(self):
        stop, seen = threading.Event(), []

        def watch():
            with self.world.client(timeout=TIMEOUT_S) as db, db.watch(prefix="balance:") as changes:
                events = 0
                while not stop.is_set():
                    events += len(changes.poll(0.2))
                seen.append(events)

        watchers = [threading.Thread(target=watch) for _ in range(self.WATCHERS)]
        for watcher in watchers:
            watcher.start()
        try:
            yield
        finally:
            stop.set()
            for watcher in watchers:
                watcher.join()
        assert len(seen) == self.WATCHERS and all(seen), f"Events by watcher: {seen}"

    def step(self, number):
        source, target = random.sample(self.BALANCES, 2)
        first = number * self.rows_per_step % self.rows
        entries = {b"entry:%06d" % row: self.value() for row in range(first, first + self.rows_per_step)}

        def transfer(tx):
            tx.incr(source, -1)
            tx.incr(target, 1)
            for key, value in entries.items():
                tx.put(key, value)

        self.call(self.db.transact, transfer, is_timed=True)


class Loader(Workload):
    """32 tasks that overwrite all rows in a burst for each turnover, and an interactive caller. Timed: its put."""

    value_bytes = VALUE_BYTES
    WRITERS = 32

    @contextmanager
    def beside(self):
        rows, self._counted = self.rows // self.WRITERS, 0
        options = {"writers": self.WRITERS, "rows": rows, "period_s": self.turnover_s}
        with loader(self.world.address, **options) as self._rows_written:
            yield

    def step(self, number):
        self.call(self.db.put, b"cart:%d" % (number % 100), b"x", is_timed=True)
        rows = self._rows_written()
        self.calls += (rows - self._counted) * self.WRITERS // self.rows
        self.written_bytes, self._counted = rows * self.value_bytes, rows


WORKLOADS = {each.__name__.lower(): each for each in (Sessions, Events, Queues, Ledger, Loader)}
