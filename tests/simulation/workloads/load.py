"""`Load`: ledgers and crowds, which keep a cluster busy until the faults end, and then read all they have written."""

import asyncio

from tests.simulation.workloads import deep_ledger
from tests.simulation.workloads.crowds import Crowds
from tests.simulation.workloads.ledger import TIMEOUT_S, Ledger
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.queues import SPLIT_KEY, QueueUsers
from tests.simulation.workloads.redis_ledger import RedisLedger
from tests.simulation.workloads.tables import TableUsers
from tests.simulation.workloads.topics import TopicUsers
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

SPLIT_KEYS = [b"e0/3", b"e0/61", b"m", b"q0/4", SPLIT_KEY, b"v0/5"]
"""Bounds of range shards, most of them inside the keys of a ledger."""
SOLO_END_S = 300


class Load:
    """`ledgers`: the kind of each: "async", "blocking", "deep" or "redis". `crowds`: the names to draw from.

    `pause_s`: the mean pause of a ledger. `has_ttls`: whether the clocks are right, so that expiry can be checked.
    """

    def __init__(self, story, *, pause_s, has_ttls, ledgers=(), crowds=()):
        self.pause_s = pause_s
        self.length_s = 1.0
        """The time over which a `Solo` spreads its calls."""
        self._story, self._readers, self._is_over = story, [], False
        self._has_ttls = has_ttls
        self._loop = scheduler.Loop("load")
        self._table_users = None
        self._solos = []
        for letter, kind in zip([b"e", b"q", b"v"], ledgers, strict=False):
            self.keep_ledger(letter, kind)
        if crowds:
            self.gather_crowds(crowds)

    def keep_ledger(self, letter, kind):
        self._loop.create_task(self._keep_ledger(letter, kind, self.pause_s, has_ttls=self._has_ttls))

    def gather_crowds(self, names):
        self._loop.create_task(self._gather_crowds(names, 6 * self.pause_s))

    def use_a_table(self):
        self._loop.create_task(self._use_a_table(3 * self.pause_s, has_ttls=self._has_ttls))

    def use_a_queue(self):
        options = {"timeout_s": TIMEOUT_S, "pause_s": 6 * self.pause_s, "has_ttls": self._has_ttls}
        self._readers.append(QueueUsers(self._story, lambda: self._is_over, **options).check)

    def use_topics(self):
        self.topic_users = TopicUsers(self._story, lambda: self._is_over, timeout_s=TIMEOUT_S, pause_s=6 * self.pause_s)
        self._readers.append(self.topic_users.check)

    def add(self, caller):
        """Run one more caller, which has the methods `run` and `read_everything`."""
        self._loop.create_task(caller.run(lambda: self._is_over))
        self._readers.append(caller.read_everything)

    def add_solo(self, solo):
        """Run a `Solo`, in a process of its own."""
        loop = scheduler.Loop(type(solo).__name__)
        self._solos.append((solo, loop, loop.create_task(solo.run(self.length_s))))

    def finish_solos(self):
        """Let them end before the operator takes advice, which may be about their keyspaces."""
        if not scheduler.run(SOLO_END_S, lambda: all(task.done() for _, _, task in self._solos)):
            scheduler.found("A caller never ends, although the faults have.")

    def stop(self):
        self._is_over = True
        if self._table_users:
            self._table_users.is_over = True

    def read_everything(self):
        """Requires: the calls have ended, and the cluster is ready."""
        tasks = [self._loop.create_task(read()) for read in self._readers]
        tasks += [loop.create_task(solo.read_everything()) for solo, loop, _ in self._solos]
        if not scheduler.run(60, lambda: all(task.done() for task in tasks)):
            scheduler.found("The last reads never end.")
        for solo, _, _ in self._solos:
            solo.clean_up()

    async def _keep_ledger(self, letter, kind, pause_s, *, has_ttls):
        options = {"size": rng.choice([30, 100, 300]), "has_ttls": has_ttls}
        if kind == "redis":
            ledger = RedisLedger(self._story, letter, **options)
            start, pause_s = asyncio.ensure_future, 4 * pause_s
        elif kind == "deep":
            program = Program(is_blocking=False, timeout=TIMEOUT_S)
            ledger = deep_ledger.DeepLedger(self._story, letter, program, size=deep_ledger.KEYS, has_ttls=has_ttls)
            start, pause_s = program.start, 2 * pause_s
        else:
            program = Program(is_blocking=kind == "blocking", timeout=TIMEOUT_S)
            ledger, start = Ledger(self._story, letter, program, **options), program.start

        async def read_everything():
            await start(ledger.attempt(ledger.read_everything))

        self._readers.append(read_everything)
        await start(ledger.run(pause_s, lambda: self._is_over))

    async def _use_a_table(self, pause_s, *, has_ttls):
        drawn = {"is_blocking": rng.random() < 0.5, "initial_format": rng.choice([1, 2])}
        users = TableUsers(self._story, timeout_s=TIMEOUT_S, has_ttls=has_ttls, **drawn)
        await users.attempt(users.create)
        self._table_users = users
        self._readers.append(lambda: users.attempt(users.check))
        await asyncio.gather(users.work(pause_s), users.migrate())

    async def _gather_crowds(self, names, pause_s):
        crowds = Crowds(self._story)
        self._readers.append(crowds.read_everything)

        while not self._is_over:
            rng.shuffle(crowds.programs)  # so that each kind of client gets each role
            await crowds.run(rng.choice(names))
            await asyncio.sleep(rng.expovariate(1 / pause_s))
