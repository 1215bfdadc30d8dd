"""`Racers`: rivals that each change one key in another way, at nearly the same moment. Exactly one wins.

Plain writes and transactions exclude each other by different rules, so each pair of ways has a path of its own. The
winner also writes other keys, and reads all of them as soon as it has won.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

from shardkv import AsyncClient, WriteBatch, errors
from shardkv.transport.channel import Channel
from shardkv.wire.checks import PUT
from shardkv.wire.hello import Identity
from shardkv.wire.transactions import commit_frame
from tests.simulation.workloads.repeater import send_once
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import rng

PLAIN_WAYS = ["put", "batch", "batch", "atomic batch"]
TRANSACTIONS = ["get", "scan", "frame"]
"""By how they look at the key. A `frame` scans too, but commits only what the protocol requires: our client adds checks
that would hide the faults of a node."""
FRAME_FAILURES = errors.TransactionConflict, errors.ShardUnavailable
"""A `frame` is not retried, so it may fail on a calm cluster."""
TIMEOUT_S = 2
PATIENCE_S = 0.25
"""A race that a fault holds up does not delay the next one for longer."""


class Racers:
    def __init__(self, story):
        self._story = story
        self._numbers = count()
        self._turn_s = 0.01 + 8 * network.latency_s + 4 * story.cluster.shape.sync_s

    async def run(self, is_over):
        self._clients = [AsyncClient(ROUTERS, timeout=TIMEOUT_S, direct=each) for each in (False, True, True)]
        self._channel = Channel(["router-2:1"], me=lambda: Identity("client", "racer"))
        self._channel.start()
        while not (is_over() or self._story.faults.is_healed):
            await asyncio.wait([asyncio.ensure_future(self._create_and_replace())], timeout=PATIENCE_S)
            await asyncio.sleep(0.03)

    async def read_everything(self):
        """Each winner has read its keys."""

    async def _create_and_replace(self):
        name, *others = (b"%c-rivals-%d" % (letter, next(self._numbers)) for letter in rng.sample(b"19dhjprw", 3))
        key, version = b"%b{%b}" % (name, name), 0
        suspect = partial(self._story.cluster.history.suspect, since=scheduler.peek())
        for _ in range(2):
            if not (version := await self._race(_Race(key, others, version, self._turn_s, self._channel, suspect))):
                return

    async def _race(self, race):
        """Returns the new version of the key, or None if a call has failed."""
        results = []

        async def take_part(db, way):
            with suppress(*FRAME_FAILURES if way == "frame" else ()):
                results.append(await race.run(db, way))

        clients = rng.sample(self._clients, len(race.ways))
        calls = map(take_part, clients, race.ways, strict=False)
        await asyncio.gather(*(self._story.clients.attempt(call, what="a race") for call in calls))
        winners, is_complete = [*filter(None, results)], len(results) == len(race.ways)
        self._story.cluster.history.checked_calls += 1
        if not is_complete <= len(winners) <= 1:
            race.suspect(f"A race of {race.ways} has {len(winners)} winners.", keys=[race.key])
        return winners[0] if is_complete and winners else None


class _Race:
    """For a key that is absent or has `version`. `others`: keys that mostly lie in other shards.

    `turn_s`: about the time of a transaction. `suspect`: that of the history, from the first race for this key on.
    """

    def __init__(self, key, others, version, turn_s, channel, suspect):
        self._channel, self.suspect = channel, suspect
        self.key, self._others, self._version = key, others, version
        self._range = key, key + b"-"
        self.ways = [rng.choice(PLAIN_WAYS), rng.choice(TRANSACTIONS), rng.choice(PLAIN_WAYS + TRANSACTIONS * 2)]
        self._starts_at, self._spread_s = scheduler.peek() + turn_s, turn_s * rng.choice([0.05, 0.2])

    async def run(self, db, way):
        """Returns the new version of the key if this rival has won."""
        value = b"%d" % rng.getrandbits(48)
        write_at = self._starts_at + rng.uniform(0, self._spread_s)
        # With the key as a prefix, a neighbor has its hash tag, and so is in its shard.
        keys = [self.key, *([] if way == "put" else [self.key + b"-" + value])]
        keys += [] if way in ("put", "batch") else rng.sample(self._others, rng.choice([0, 1, 2]))
        rows = dict.fromkeys(rng.sample(keys, len(keys)), value)
        with suppress(errors.ConditionFailed):
            if way == "frame":
                await self._commit_a_frame(db, rows, write_at)
            elif way in TRANSACTIONS:
                await db.transact(self._write_in_transaction, way, rows, write_at)
            else:
                await _sleep_until(write_at)
                await self._write(db, way, rows)
            await self._read_back(db, rows)
            if (found := await db.get(self.key, with_version=True)) is None:
                self.suspect(f"The key {self.key} of a race is gone.", keys=[self.key])
            return found and found[1]

    async def _write(self, db, way, rows):
        if way == "put":
            await db.put(self.key, rows[self.key], if_version=self._version)
            return
        batch = WriteBatch()
        for key, value in rows.items():
            batch.put(key, value)
        try:
            await db.write(batch, atomic=way == "atomic batch", if_versions={self.key: self._version})
        except errors.InvalidArgument:
            if way == "atomic batch":
                raise
            raise errors.ConditionFailed("A range shard was split between the key and its neighbor.") from None

    async def _write_in_transaction(self, tx, way, rows, write_at):
        if way == "get":
            found = await tx.get(self.key, with_version=True)
        else:
            found = await self._scan(tx)
        self._require_unchanged(found)
        await _sleep_until(write_at)
        tx.put_many(rows)

    async def _commit_a_frame(self, db, rows, write_at):
        self._require_unchanged(await self._scan(db))
        await _sleep_until(write_at)
        changes = {key: (PUT, value, 0) for key, value in rows.items()}
        frame = commit_frame(changes, {self.key: self._version} if self._version else {}, [self._range])
        frame.sessions, frame.numbers, frame.deadline_ms = rng.randbytes(16), 1, 1000 * TIMEOUT_S
        reply = await send_once(self._channel, frame)
        if isinstance(reply, errors.RoutingError):
            raise errors.ShardUnavailable("A client would retry.")
        if isinstance(reply, Exception):
            raise reply

    async def _scan(self, db):
        rows = [row async for row in db.scan(start=self._range[0], stop=self._range[1], with_version=True)]
        return rows[0] if rows else None

    def _require_unchanged(self, found):
        if (found[-1] if found else 0) != self._version:
            raise errors.ConditionFailed("A rival has won.")

    async def _read_back(self, db, rows):
        """Some parts of a commit are applied only after it has returned."""
        if rng.random() < 0.6:
            found = await db.get_many([*rows])
        else:
            key = rng.choice([*rows])
            found = {key: None} | dict([row async for row in db.scan(start=key, stop=key + b"\0")])
        if not found.items() <= rows.items():
            wrong = [key for key in found if found[key] != rows[key]]
            self.suspect(f"The winner of a race has written {rows}, and then reads {found}.", keys=wrong)


async def _sleep_until(moment):
    await asyncio.sleep(max(0, moment - scheduler.peek()))
