"""`FullKeyspace`: writers that keep a keyspace at its maximum size, and the checks of that size and of what is gone."""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv import AsyncClient, Client, errors
from tests.simulation.checks.invariants import live_rows
from tests.simulation.story import expect
from tests.simulation.workloads.clients import TRANSACTION_FAILURES
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import note, rng

NAME = "sized"
MAX_BYTES = 100_000
WRITERS, ROWS, VALUE_BYTES_MAX = 2, 4, 600
ALLOWED_BYTES = 1.1 * MAX_BYTES + 3 * WRITERS * ROWS * VALUE_BYTES_MAX
"""The margin of the docs, with the writes in progress and their retries."""


class FullKeyspace:
    """Each key is written once. `options`: of `create_keyspace`."""

    def __init__(self, story, **options):
        self._story, self._cluster = story, story.cluster
        story.admin.create_keyspace(NAME, **{"max_bytes": MAX_BYTES, "shards": 3} | options)
        self.db = Client(ROUTERS, keyspace=NAME, timeout=10)
        self.acknowledged, self.refused = set(), set()
        self.written_bytes = self.largest_bytes = 0
        self._numbers, self._tasks, self._is_over = count(), [], False

    def new_rows(self, number=ROWS):
        keys = [b"%c%06d" % (rng.choice(b"0amz"), next(self._numbers)) for _ in range(number)]
        return {key: rng.randbytes(rng.randrange(VALUE_BYTES_MAX - len(key))) for key in keys}

    def fill(self, size):
        """Write about this many bytes, and return the keys."""
        keys = set()
        for _ in range(size // (10 * VALUE_BYTES_MAX)):
            self.db.put_many(rows := self.new_rows(20))
            keys.update(rows)
        return keys

    def keys(self):
        return set(self.db.scan(keys_only=True))

    def start(self, pause_s, *, atomic_share=0.2):
        self._atomic_share = atomic_share
        loop = scheduler.Loop("sized-writers")
        self._tasks = [loop.create_task(self._keep_writing(pause_s)) for _ in range(WRITERS)]
        self._keep_measuring()

    def stop(self):
        self._is_over = True
        self._story.wait(lambda: all(task.done() for task in self._tasks), 30)
        note(f"SIZED wrote {self.written_bytes}, held at most {self.largest_bytes}, refused {len(self.refused)}")
        expect(self.largest_bytes <= ALLOWED_BYTES, f"The keyspace has grown to {self.largest_bytes} bytes.")

    async def _keep_writing(self, pause_s):
        async with AsyncClient(ROUTERS, keyspace=NAME, timeout=4, direct=rng.random() < 0.5) as db:
            while not self._is_over:
                with suppress(*TRANSACTION_FAILURES):
                    await self._write(db, self.new_rows())
                await asyncio.sleep(rng.expovariate(1 / pause_s))

    async def _write(self, db, rows):
        async def put(tx):
            tx.put_many(rows)

        is_atomic = rng.random() < self._atomic_share
        try:
            await (db.transact(put) if is_atomic else db.put_many(rows, ttl=rng.choice([None, 3600])))
        except errors.KeyspaceFull:
            self.refused.update(rows if is_atomic else ())
        else:
            self.acknowledged.update(rows)
            self.written_bytes += sum(map(len, rows.values()))

    def _keep_measuring(self):
        if not self._is_over:
            self.largest_bytes = max(self.largest_bytes, self._served_bytes())
            scheduler.after(0.2, self._keep_measuring)

    def _served_bytes(self):
        """Read the stores of the primaries."""
        total = 0
        for shard in self._cluster.topology.keyspaces[NAME].shards:
            machine = self._cluster.machines[shard.node]
            period = machine.process._ownership.period_of(shard.id) if machine.runs and machine.process else None
            if period is not None:
                total += sum(row[0] for row in live_rows(machine.process._store, period.tablet, shard))
        return total

    def change_shards(self):
        """Split, move or merge a shard, and wait for the end of that."""
        admin, shards = self._story.admin, self._story.admin.shards(NAME)
        place = rng.randrange(len(shards))
        with suppress(errors.InvalidArgument, errors.TryAgain):
            if (chance := rng.random()) < 0.3 and place:
                job = admin.merge_shards(shards[place - 1].id, shards[place].id)
            elif chance < 0.65:
                job = admin.split_shard(shards[place].id)
            else:
                job = admin.move_shard(shards[place].id, rng.choice(self._cluster.nodes))
            scheduler.run(3, lambda: self._cluster.topology.jobs[job.id].ended_ms)

    def end(self):
        """Remove the limit, since the last checks of a story write to every keyspace. Returns the story."""
        self._story.faults.heal()
        self._story.admin.wait_ready(timeout=30, ignore_full=True)
        self._story.admin.set_size(NAME, 0)
        return self._story
