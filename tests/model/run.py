"""Runs the callers against a cluster, one round for each fault."""

import asyncio
import contextlib
import random
import threading
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import cache, partial
from unittest import mock

from shardkv import Admin, AsyncClient, Client
from shardkv.topology.tokens import TOKEN_OF
from tests.model.caller import MIDDLE, Caller, SwapCase
from tests.model.faults import FAULTS, Fault, calm
from tests.model.operations import operations_of, write__per_shard
from tests.model.range_operations import delete_range, delete_range__limited, scan
from tests.model.transaction_operations import write, write__observed
from tests.worlds.cluster import SMALL_ENGINE
from tests.worlds.wired_cluster import few_connection_attempts, wired_cluster

STEPS = 8
"""Random operations of each caller in a round, after its own."""
TIMEOUT_S = 60
"""Longer than any fault, so every call must succeed."""
BRIEF_SEED = 2
"""The proof runs each operation into each fault with this seed. The search adds more callers and random steps."""
SPANNING = (delete_range, scan, write, write__observed, write__per_shard)
"""Operations whose callers span two range shards from the start."""


@dataclass
class Setup:
    seed: int = 1
    brief: bool = False
    """Save CPU time: one random operation in a round, and most operations have a caller in one keyspace only."""
    cluster: Callable = field(default=partial(wired_cluster, partition="hash", nodes=2))
    """Takes a directory and `config`, and returns a context manager of a running `WiredCluster`."""
    config: str = SMALL_ENGINE
    client_options: dict = field(default_factory=dict)
    admin_options: dict = field(default_factory=dict)
    keyspace_options: dict = field(default_factory=dict)
    faults: Sequence[Fault] = field(default_factory=lambda: list(FAULTS.values()))
    final_checks: Sequence[Callable] = ()
    """Each takes the `Run`, while the cluster is still up."""


class Run:
    """The callers of one cluster. Use `model_run`."""

    keyspaces = ("hash", "range")

    def __init__(self, world, admin, setup):
        self.world, self.admin, self.setup = world, admin, setup
        self.rng = random.Random(setup.seed)
        self.rounds, self.changes = Counter(), Counter()
        admin.create_keyspace("hash", shards=3, **setup.keyspace_options)
        split_at = [own.__name__.encode() + b"/" + MIDDLE for own in SPANNING]
        admin.create_keyspace("range", partition="range", split_at=split_at, **setup.keyspace_options)
        self.loop = asyncio.new_event_loop()
        self._loop_thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._loop_thread.start()
        self.callers = {
            Caller(own.__name__.encode() + b"/", setup.seed, keyspace, self.loop): own
            for place, own in enumerate(operations_of(Client))
            for keyspace in self.keyspaces
            if not setup.brief or own in SPANNING or keyspace == self.keyspaces[place % 2]
        }
        """Each with its own operation."""
        for caller in list(self.callers)[self.setup.seed % 5 :: 5]:
            caller.codec = SwapCase
        self._threads = ThreadPoolExecutor(len(self.callers))
        self._working = []
        self._keep_busy = False

    def for_seconds(self, seconds):
        """Run all faults in random order, again and again, for at least this long."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.each_fault()

    def each_fault(self):
        """Run each fault once, in random order."""
        for fault in self.rng.sample(self.setup.faults, len(self.setup.faults)):
            self.round(fault, shared=self.rng.random() < 0.5)

    def round(self, fault, *, shared=False):
        """Run all callers through a fault. `shared`: they share clients, which join their rows into one frame."""
        client = cache(self.client) if shared else self.client
        self.rounds[fault.name] += 1
        shard_of = {keyspace: self.shard_finder(keyspace) for keyspace in self.keyspaces}
        for caller in self.callers:
            direct = caller.rng.random() < 0.5 if fault.direct is None else fault.direct
            caller.db = client(
                caller.rng.choice([Client, AsyncClient]), caller.partition, direct=direct, codec=caller.codec
            )
            caller.calm, caller.shard_of = fault is calm, shard_of[caller.partition]
        try:
            self._start(f"before {fault.name}", self._prepare)
            self._join()
            with fault.during(self):
                self._start(f"during {fault.name}", self._work)
            self._join()
            self._start(f"after {fault.name}", Caller.check_everything)
            self._join()
        finally:
            self.wait_for_callers()
            for caller in self.callers:
                caller.wait(caller.db.close())

    def client(self, kind, keyspace, **options):
        return kind(self.world.addresses, keyspace=keyspace, timeout=TIMEOUT_S, **options, **self.setup.client_options)

    def shard_finder(self, keyspace):
        starts = [shard.start for shard in self.admin.shards(keyspace)]
        return lambda key: bisect_right(starts, TOKEN_OF[keyspace](key))

    def counts(self):
        calls = sum((caller.calls for caller in self.callers), Counter())
        return "\n".join(
            f"{counts.total()} {what}: " + ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
            for what, counts in (("calls", calls), ("rounds", self.rounds), ("shard changes", self.changes))
        )

    def close(self):
        self._threads.shutdown()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._loop_thread.join()
        self.loop.close()

    # For faults

    def wait_for_callers(self, seconds=None):
        """Wait until the callers have done the work of this round, or for this long."""
        wait(self._working, seconds)

    @contextlib.contextmanager
    def callers_kept_busy(self):
        self._keep_busy = True
        try:
            yield
        finally:
            self._keep_busy = False

    def finish(self, jobs):
        for job in jobs:
            ended = self.admin.wait_job(job.id)
            assert ended.state == "done", ended
            self.changes[ended.kind] += 1

    # The callers' threads

    def _start(self, situation, work):
        def explained(caller):
            with caller.explaining(f"Seed {self.setup.seed}, round {self.rounds.total()}, {situation}"):
                work(caller)

        self._working = [self._threads.submit(explained, caller) for caller in self.callers]

    def _join(self):
        for working in self._working:
            working.result()

    def _prepare(self, caller):
        """Connect to a router and, if the client is direct, to the nodes."""
        caller.wait(caller.db.ping())
        for _ in range(3):
            caller.wait(caller.db.get_many(caller.keys))
        if not caller.rows:
            caller.refill()

    def _work(self, caller):
        self.callers[caller](caller)
        # After an unknown outcome a caller abandons its keys, which would hide what its own operation did to them.
        others = [one for one in operations_of(Client) if caller.calm or one is not delete_range__limited]
        for step in caller.rng.choices(others, k=1 if self.setup.brief else STEPS):
            step(caller)
        while self._keep_busy:
            caller.rng.choice(others)(caller)
            time.sleep(caller.rng.uniform(0, 0.1))
        caller.check_everything()
        caller.refill()


def _behind_the_proxies(world):
    """Return the routers' own addresses, so that shards can change while the callers' links are broken."""
    return ["{}:{}".format(*world.proxies[name].target) for name in world.routers]


@contextlib.contextmanager
def model_run(directory, setup):
    """Yield a `Run` on a new cluster. If the block succeeds, run the final checks and print the counts."""
    with (
        mock.patch("shardkv.client.blocking.transport.CALLS_BEFORE_DIRECT", 0),
        mock.patch("shardkv.client.aio.transport.CALLS_BEFORE_DIRECT", 0),
        few_connection_attempts(),
        setup.cluster(directory, config=setup.config) as world,
        Admin(_behind_the_proxies(world), timeout=TIMEOUT_S, **setup.admin_options) as admin,
        contextlib.closing(Run(world, admin, setup)) as run,
    ):
        yield run
        for check in setup.final_checks:
            check(run)
        print(run.counts())
