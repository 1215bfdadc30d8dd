"""`Load`: ledgers and crowds, which keep a cluster busy until the faults end, and then read all they have written."""

import asyncio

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
TABLE_CHANCE = 0.3
QUEUE_CHANCE = 0.3
TOPICS_CHANCE = 0.3


class Load:
    """`ledgers`: the kind of each: "async", "blocking" or "redis". `crowds`: the names to draw from.

    `pause_s`: the mean pause of a ledger. `has_ttls`: whether the clocks are right, so that expiry can be checked.
    `has_queue`: whether programs use a queue for certain. `has_layers`: whether they may use a table or a queue.
    `has_topics`: whether programs use topics for certain. With `has_layers`, they may.
    """

    def __init__(
        self, story, *, ledgers, crowds, pause_s, has_ttls, has_queue=False, has_layers=True, has_topics=False
    ):
        self._story, self._readers, self._is_over = story, [], False
        self._loop = scheduler.Loop("load")
        for letter, kind in zip([b"e", b"q", b"v"], ledgers, strict=False):
            self._loop.create_task(self._keep_ledger(letter, kind, pause_s, has_ttls=has_ttls))
        if crowds:
            self._loop.create_task(self._gather_crowds(crowds, 6 * pause_s))
        self._table_users = None
        if has_layers and rng.random() < TABLE_CHANCE:
            self._loop.create_task(self._use_a_table(3 * pause_s, has_ttls=has_ttls))
        if has_queue or (has_layers and rng.random() < QUEUE_CHANCE):
            users = QueueUsers(
                story, lambda: self._is_over, timeout_s=TIMEOUT_S, pause_s=4 * pause_s, has_ttls=has_ttls
            )
            self._readers.append(users.check)
        if has_topics or (has_layers and rng.random() < TOPICS_CHANCE):
            self.topic_users = TopicUsers(story, lambda: self._is_over, timeout_s=TIMEOUT_S, pause_s=4 * pause_s)
            self._readers.append(self.topic_users.check)

    def add(self, caller):
        """Run one more caller, which has the methods `run` and `read_everything`."""
        self._loop.create_task(caller.run(lambda: self._is_over))
        self._readers.append(caller.read_everything)

    def stop(self):
        self._is_over = True
        if self._table_users:
            self._table_users.is_over = True

    def read_everything(self):
        """Requires: the calls have ended, and the cluster is ready."""
        tasks = [self._loop.create_task(read()) for read in self._readers]
        if not scheduler.run(60, lambda: all(task.done() for task in tasks)):
            scheduler.found("The last reads never end.")

    async def _keep_ledger(self, letter, kind, pause_s, *, has_ttls):
        options = {"size": rng.choice([30, 100, 300]), "has_ttls": has_ttls}
        if kind == "redis":
            ledger = RedisLedger(self._story, letter, **options)
            start, pause_s = asyncio.ensure_future, 4 * pause_s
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
