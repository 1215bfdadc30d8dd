"""`Shop`: sellers append to one log and take from one stock, while a reader tails the log.

The reader gets each acknowledged entry once, at its writer's position. The stock and the logged sales add up.
The log is a named one, which the reader also trims and moves to new generations, or a plain prefix.
"""

import asyncio
from itertools import count

from shardkv import EntriesTrimmed, OutcomeUnknown, OutOfBounds
from shardkv.logs.format import LogKeys
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

SELLERS = 4


class _PlainLog:
    """A position is the end of a key."""

    prefix, mark = b"j{shop}log:", b"j{shop}never-trimmed"

    async def append(self, db, value):
        return self._position(await db.append(self.prefix, value))

    def buffer(self, tx, value):
        entry = tx.append(self.prefix, value)
        return lambda: self._position(entry.key)

    async def read(self, db, after):
        rows = db.scan(self.prefix + (after or "").encode() + b"\0", prefix=self.prefix)
        return [(self._position(key), value) async for key, value in rows]

    async def tend(self, db, seen):
        pass

    def _position(self, key):
        return key.removeprefix(self.prefix).decode()


class _NamedLog:
    keys = LogKeys("shop")
    prefix, mark = keys.entries, keys.trimmed

    async def append(self, db, value):
        return await db.log("shop").append(value)

    def buffer(self, tx, value):
        entry = tx.log("shop").append(value)
        return lambda: entry.position

    async def read(self, db, after):
        entries = await db.log("shop").read(after=after, wait=rng.choice([0, 0, 0.2]))
        return [(entry.position, entry.value) for entry in entries]

    async def tend(self, db, seen):
        """Sometimes trim the log, or start a generation as a client would after an import."""
        if rng.random() < 0.2:
            await db.log("shop").trim(rng.choice(seen[-3:])[0])
        elif rng.random() < 0.2:
            await db.transact(self._start_generation)

    async def _start_generation(self, tx):
        tx.put(self.keys.generation(await tx.count(prefix=self.keys.generations) + 1), b"")


class Shop:
    def __init__(self, story):
        self._story, self._history = story, story.cluster.history
        self._log = rng.choice([_NamedLog, _NamedLog, _PlainLog])()
        self._opened_at = scheduler.peek()
        self._stock = rng.choice([b"j{shop}stock", b"j{shop}stock", b"w-stock"])
        self._goods = rng.choice([4, 11, 31, 1000])
        """Each sale adds 1 to the stock's key, up to this."""
        self._numbers, self._seen, self._is_sold_out = count(), [], False
        self._acknowledged, self._unknown = {}, set()

    async def run(self, is_over):
        async def repeat(program, call):
            """The callers wake at the same times, so that their commits meet."""
            while not is_over():
                await self._story.clients.attempt(call(program.db), what=f"Shop.{call.__name__}")
                await asyncio.sleep(period_s - scheduler.peek() % period_s)

        period_s = 6 * self._story.load.pause_s
        self._reader, sellers = (Program(is_blocking=rng.random() < 0.5, timeout=TIMEOUT_S) for _ in range(2))
        calls = [(self._reader, self._read_and_tend), *[(sellers, self._write)] * SELLERS]
        await asyncio.gather(*(program.start(repeat(program, call)) for program, call in calls))

    async def _write(self, db):
        way, started_at = rng.choice([self._note, self._sell, self._sell_in_a_block]), scheduler.peek()
        value = b"%b %d" % (b"note" if way == self._note else b"sale", next(self._numbers))
        try:
            position = self._acknowledged[value] = await way(db, value)
        except OutcomeUnknown:
            self._unknown.add(value)
            raise
        except OutOfBounds:
            self._is_sold_out = True
        else:
            prefix = self._log.prefix + position[:-20].encode()
            self._history.add_number("default", prefix, int(position[-20:], 16), started_at)
            self._history.checked_calls += 1

    async def _note(self, db, value):
        return await self._log.append(db, value)

    async def _buffer_sale(self, tx, value):
        tx.add(self._stock, at_most=self._goods)
        if rng.random() < 0.5:
            tx.put(b"%c-%b" % (rng.choice(b"2np"), value), b"")
        return self._log.buffer(tx, value)

    async def _sell(self, db, value):
        return (await db.transact(self._buffer_sale, value))()

    async def _sell_in_a_block(self, db, value):
        async with db.transaction() as tx:
            position = await self._buffer_sale(tx, value)
        return position()

    async def _read(self, db):
        acknowledged, last = [*self._acknowledged.items()], self._seen[-1][0] if self._seen else None
        try:
            self._seen += await self._log.read(db, last)
        except EntriesTrimmed:  # it never trims beyond its own position
            self._expect(False, f"A log has lost the entry {last}, which its reader has seen.")
            return
        missed = {(position, value) for value, position in acknowledged} - {*self._seen}
        self._expect(not missed, f"The reader of a log has missed {sorted(missed)[:3]}.")
        self._story.operations.split_keys[:] = [self._log.prefix + at.encode() + b"\0" for at, _ in self._seen[-1:] * 3]

    async def _read_and_tend(self, db):
        await self._read(db)
        if self._seen:
            await self._log.tend(db, self._seen)

    async def read_everything(self):
        await self._reader.start(self._story.clients.attempt(self._check(self._reader.db), what="Shop.check"))

    async def _check(self, db):
        async def read(tx):
            prefix, mark = self._log.prefix, (await tx.get(self._log.mark, b"")).decode()
            stored = [(key.removeprefix(prefix).decode(), value) async for key, value in tx.scan(prefix=prefix)]
            entries = [row for row in self._seen if row[0] <= mark] + [row for row in stored if row[0] > mark]
            return entries, int(await tx.get(self._stock, 0))

        entries, sold = await db.transact(read)
        await self._read(db)
        values = [value for _, value in entries]
        self._expect(self._seen[: len(entries)] == entries, "The reader has not seen the entries that the log has.")
        self._expect(len({*values}) == len(values), "An entry was appended twice.")
        self._expect({*values} <= self._acknowledged.keys() | self._unknown, "A refused entry was appended.")
        sales = sum(value.startswith(b"sale") for value in values)
        is_exact = sales == sold <= self._goods and (sold == self._goods or not self._is_sold_out)
        self._expect(is_exact, f"The stock is not sold exactly: {sales} sales, {sold} of {self._goods} taken.")

    def _expect(self, condition, finding):
        if not condition:
            self._history.suspect(
                finding, since=self._opened_at, keys=[self._stock, self._log.mark], prefixes=[self._log.prefix]
            )
