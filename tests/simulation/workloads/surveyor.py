"""`Surveyor`: reads rows that never change, just when a fault strikes or a shard changes. It must get all of them.

Other callers are mostly stuck in one call while a shard is away, so few of their reads start at such a time.
"""

import asyncio

from shardkv import WriteBatch
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

SPREAD_KEYS = [b"%c-surveyed" % letter for letter in b"0adfkmpruxz"]
"""Some in each shard."""
BLOCK = {"start": b"l\xff", "stop": b"m#"}
BLOCK_KEYS = [b"%b%02d" % (prefix, number) for prefix in (b"l\xff", b"m!") for number in range(22)]
"""All keys of that range. With small limits, they take several steps in each shard."""
KEYS = sorted(SPREAD_KEYS + BLOCK_KEYS)
SURVEYS_MAX = 8
PAUSE_S = 0.1


class Surveyor:
    def __init__(self, story):
        self._story = story
        self._is_due = asyncio.Event()
        self._written_at = self._written_until = None
        """When the write of all rows began and ended, once it has succeeded."""

    async def run(self, is_over):
        self._db = Program(is_blocking=False, timeout=TIMEOUT_S).db
        while self._written_at is None and not is_over():
            await self._attempt(self._fill)
            await asyncio.sleep(PAUSE_S)
        loop, cluster = scheduler.current(), self._story.cluster

        def on_topology(before, after):
            if after.shards.changed_since(before.shards) and rng.random() < 0.3:
                loop.call_soon(self._is_due.set)

        cluster.observers.append(on_topology)
        self._story.faults.on_strike.append(lambda: loop.call_soon(self._is_due.set))
        for _ in range(SURVEYS_MAX):
            await self._is_due.wait()
            if is_over():
                return
            for read in self._scan, rng.choice([self._scan, self._count, self._get_many]):
                loop.create_task(self._attempt(read))  # it may wait for as long as the fault lasts
            await asyncio.sleep(PAUSE_S)
            self._is_due.clear()

    async def read_everything(self):
        if self._written_at is not None:
            for call in self._rewrite, self._delete_the_block:
                await self._attempt(call)

    async def _attempt(self, call):
        await self._story.clients.attempt(call(), what=f"Surveyor.{call.__name__}")

    def _expect(self, found, expected, text):
        """`found`, `expected`: lists of keys, or counts of the block."""
        history = self._story.cluster.history
        history.checked_calls += 1
        if found != expected:
            finding = f"{text} gives {found!r:.600}, not {expected!r:.600}."
            keys = BLOCK_KEYS if isinstance(found, int) else ({*found} ^ {*expected}) - {None}
            if keys:
                history.suspect(finding, since=self._written_at, keys=keys, written_until=self._written_until)
            else:  # no loss repeats keys, or changes their order
                scheduler.found(finding)

    async def _fill(self):
        started_at = scheduler.peek()
        await self._db.put_many({key: key for key in KEYS})
        self._written_at, self._written_until = started_at, scheduler.peek()

    async def _scan(self):
        reverse, own = rng.random() < 0.5, {*KEYS}
        bounds = BLOCK if self._story.clients.scan_rarity > 6 else {}  # a deep ledger has too many keys
        found = [key async for key in self._db.scan(**bounds, reverse=reverse, keys_only=True) if key in own]
        self._expect(found, sorted(BLOCK_KEYS if bounds else KEYS, reverse=reverse), "A scan of unchanged keys")

    async def _count(self):
        self._expect(await self._db.count(**BLOCK), len(BLOCK_KEYS), "A count of unchanged keys")

    async def _get_many(self):
        self._expect([*(await self._db.get_many(KEYS)).values()], KEYS, "A get of unchanged keys")

    async def _rewrite(self):
        """Whatever has happened to a shard, it takes transactions again."""
        batch = WriteBatch()
        batch.put_many(SPREAD_KEYS, SPREAD_KEYS)
        await self._db.write(batch, atomic=True)

    async def _delete_the_block(self):
        await self._db.delete_range(**BLOCK)
        self._expect([key async for key in self._db.scan(**BLOCK, keys_only=True)], [], "A scan of a deleted range")
