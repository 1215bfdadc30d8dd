"""A workload of transactions beside plain calls, for the simulation and for real processes, and its checks.

Accounts always sum to 0. Lists only grow, unless a plain put resets one. Slots come and go inside one range. A lease
expires. A stock is never negative. A log is in commit order. The keys belong to a `Book`; after a restore or an
accepted loss, the callers continue with a new one.
"""

import asyncio
import math
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import count

from shardkv import ConditionFailed, OutcomeUnknown, OutOfBounds, TransactionConflict, WriteBatch
from shardkv.wire.messages import ScanRequest
from shardkv.wire.scan_many import ScanMany
from tests.worlds import serializability
from tests.worlds.linearizability import FOREVER, UNKNOWN, Operation
from tests.worlds.serializability import Add, Append, Below, Effect

SLOTS_START, SLOTS_STOP = b"l~", b"n"
CALLS = []
NEED_TASKS = {"cancel", "overlap_reads", "audit_at_once"}
"""The calls that a blocking client cannot make."""


def call(method):
    CALLS.append(method.__name__)
    return method


async def together(*calls):
    """Run calls at once. Unlike `gather`, it raises the first error only after all have ended."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


class Book:
    """Keys that start absent. They lie in all parts of a range keyspace."""

    def __init__(self, name, opened_at):
        def keys(kind, *leads):
            return [b"%s-tx%s-%s" % (lead, name, kind) for lead in leads]

        self.name, self.opened_at = name, opened_at
        self.accounts = keys(b"account", b"1", b"g", b"p", b"\xc8")
        self.lists = keys(b"list", b"7", b"\xa0")
        self.slots = keys(b"slot", b"l~a", b"l~b", b"m~a", b"m~b")
        [self.lease] = keys(b"lease", b"u")
        [self.visits] = keys(b"visits", b"c")
        [self.stock] = keys(b"stock", b"s")
        self.keys = [*self.accounts, *self.lists, *self.slots, self.lease, self.visits, self.stock]
        self.log = b"h{tx%s}log:" % name
        self.operations = []

    def entries_in(self, rows):
        """Return the log among these (key, value), as it is recorded."""
        return tuple(sorted(row for row in rows if row[0].startswith(self.log))) or None


class Recorded:
    """One attempt, and what it reads and writes. It reads no key after writing it."""

    def __init__(self, bank, book, tx, started_at):
        self.book, self.tx, self.reads, self.writes = book, tx, {}, {}
        self.started_at = self.read_at = started_at
        self._bank, self._entry = bank, None

    async def get(self, *keys):
        rows = await self.tx.get_many(keys)
        await self._saw(rows)
        return list(rows.values())

    async def get_each(self, keys):
        """Read in any order, together or one by one."""
        order = self._bank.rng.sample(keys, len(keys))
        for some in [order] if self._bank.rng.random() < 0.3 else zip(order):
            await self.get(*some)
        return [self.reads[key] for key in keys]

    async def scan(self, start, stop):
        rng = self._bank.rng
        inside = [key for key in self.book.keys if start < key and (not stop or key < stop)]
        reverse = rng.random() < 0.3
        if inside and rng.random() < 0.3:
            middle = rng.choice(inside)
            halves = await self.tx.scan_many([(middle, stop), (start, middle)], reverse=reverse)
            rows = {key: value for half in halves.values() for key, value in half}
        else:
            rows = {key: value async for key, value in self.tx.scan(start, stop, reverse=reverse)}
        await self._saw({key: rows.get(key) for key in self.book.keys if start <= key and (not stop or key < stop)})

    async def scan_log(self):
        """Some scans end below the stand-ins, which lock the log."""
        rows = self.tx.scan(stop=self._bank.rng.choice([None, self.book.log + b"8"]), prefix=self.book.log)
        await self._saw({self.book.log: self.book.entries_in([row async for row in rows])})

    async def _saw(self, rows):
        assert all(self.reads.get(key, value) == value for key, value in rows.items()), "A read was not repeatable."
        self.reads |= rows
        self.read_at = self._bank.clock()
        await asyncio.sleep(self._bank.rng.choice([0, 0, self._bank.think_s]) * self._bank.rng.random())

    def write(self, key, value, **options):
        if isinstance(value, Add):
            self.tx.add(key, value.amount, at_least=value.at_least, **options)
        elif isinstance(value, Append):
            self._entry = self.tx.append(key, value.value)
        elif value is None:
            self.tx.delete(key)
        else:
            self.tx.put(key, value, **options)
        self.writes[key] = value

    async def commit(self):
        await self.tx.commit()
        if self._entry is not None:
            self.writes[self.book.log] = replace(self.writes[self.book.log], key=self._entry.key)


class Bank:
    """`calls`: the names of those to draw from. `think_s`: the longest pause of a function after a read."""

    def __init__(self, clock, rng, *, calls=CALLS, think_s=0.03):
        self.clock, self.rng, self.think_s = clock, rng, think_s
        self.books, self.counts, self.attempts_max = [], Counter(), 0
        self._calls, self._numbers = list(calls), count(1)
        self.open_book()

    def open_book(self):
        self.books.append(Book(b"%d" % len(self.books), self.clock()))

    async def run_one(self, db, name=None):
        """Make a call with an `AsyncClient`. Raises its errors."""
        await getattr(self, name or self.rng.choice(self._calls))(db, self.books[-1])

    # Records

    def saw_all(self, rows, started_at, ended_at=None):
        """Record all (key, value) of the keyspace at one moment, as a snapshot or a backup has them."""
        values = dict(rows)
        for book in self.books:  # each node judges expiry at its own moment
            reads = {key: values.get(key) for key in book.keys if key != book.lease}
            reads[book.log] = book.entries_in(values.items())
            self._record(book, reads, {}, started_at, ended_at)

    def saw_delete(self, book, key, started_at, ended_at):
        """Record that the operator has deleted a key."""
        self._record(book, {}, {key: None}, started_at, ended_at)

    def _record(self, book, reads, writes, started_at, ended_at=None):
        ended_at = self.clock() if ended_at is None else ended_at
        effect = Effect(tuple(sorted(reads.items())), tuple(sorted(writes.items())))
        book.operations.append(Operation(book.name, effect, UNKNOWN * (ended_at == FOREVER), started_at, ended_at))
        if writes.get(book.lease):
            self._record(book, {book.lease: writes[book.lease]}, {book.lease: None}, started_at, FOREVER)

    async def _write(self, book, reads, writes, writing):
        started_at = self.clock()
        try:
            await writing
        except OutcomeUnknown, asyncio.CancelledError:
            self.counts["unknown"] += 1
            self._record(book, reads, writes, started_at, FOREVER)
            raise
        except OutOfBounds:
            self.counts["sold out"] += 1
            self._record(book, reads | {book.stock: Below(-writes[book.stock].amount)}, {}, started_at)
            return
        self.counts["writes"] += 1
        self._record(book, reads, writes, started_at)

    async def _transact(self, db, book, function):
        """Some calls start with a block that runs only once, and are repeated in a loop if that conflicts."""
        if self.rng.random() < 0.25:
            with suppress(TransactionConflict):
                await self._attempt(db.transaction(), book, function)
                self.counts["single blocks"] += 1
                return
        attempts = 0
        async for attempt in db.transaction():
            attempts += 1
            self.counts["repeated attempts"] += attempts > 1
            self.attempts_max = max(self.attempts_max, attempts)
            await self._attempt(attempt, book, function)
        self.counts["transactions"] += 1

    async def _attempt(self, attempt, book, function):
        started_at = self.clock()  # after a conflict, entering the block already reads
        async with attempt as tx:
            run = Recorded(self, book, tx, started_at)
            try:
                await function(run)
            finally:
                if run.reads:
                    self._record(book, run.reads, {}, run.started_at, run.read_at)
            if run.writes:
                await self._write(book, run.reads, run.writes, run.commit())

    def _new_value(self):
        return b"%d." % next(self._numbers)

    # Transactions

    @call
    async def transfer(self, db, book):
        keys, amount = self.rng.sample(book.accounts, 2), next(self._numbers)

        async def function(run):
            for key, balance, sign in zip(keys, await run.get_each(keys), (-1, 1), strict=True):
                run.write(key, b"%d" % (int(balance or 0) + sign * amount))

        await self._transact(db, book, function)

    @call
    async def blind_transfer(self, db, book):
        (source, target), amount = self.rng.sample(book.accounts, 2), next(self._numbers)

        async def function(run):
            run.write(source, Add(-amount)), run.write(target, Add(amount), home=self.rng.random() < 0.5)

        await self._transact(db, book, function)

    @call
    async def count_visit(self, db, book):
        """Writes one shard after reading others. Its callers share a lock."""

        async def function(run):
            await run.get_each(self.rng.sample(book.lists + book.slots, self.rng.choice([1, 2])))
            run.write(book.visits, Add(next(self._numbers)))

        await self._transact(db, book, function)

    @call
    async def sell(self, db, book):
        """Takes from the stock, or adds to it. Some sales read a list or fill a slot, mostly in another shard."""
        amount, is_home = self.rng.choice([-1, -1, -2, 3]), self.rng.random() < 0.7

        async def function(run):
            await run.get_each(self.rng.sample(book.lists, self.rng.choice([0, 0, 1])))
            if self.rng.random() < 0.5:
                run.write(self.rng.choice(book.slots), self._new_value())
            run.write(book.stock, Add(amount, at_least=0), home=is_home)

        await self._transact(db, book, function)

    @call
    async def log_event(self, db, book):
        """Appends blindly, or after reading the log or a list. Some events change a list or the stock too."""

        async def function(run):
            if self.rng.random() < 0.3:
                await run.scan_log()
            await run.get_each(self.rng.sample(book.lists, self.rng.choice([0, 0, 1])))
            run.write(book.log, Append(self._new_value()))
            others = [(book.stock, Add(-1, at_least=0)), (self.rng.choice(book.lists), self._new_value())]
            for key, value in self.rng.sample(others, self.rng.choice([0, 0, 1])):
                run.write(key, value)

        await self._transact(db, book, function)

    @call
    async def audit(self, db, book):
        await self._transact(db, book, lambda run: run.get_each(book.accounts))

    @call
    async def audit_at_once(self, db, book):
        await self._transact(db, book, lambda run: together(*map(run.get, book.accounts)))

    @call
    async def scan_everything(self, db, book):
        await self._transact(db, book, lambda run: run.scan(b"", None))

    @call
    async def append(self, db, book):
        """Reads both lists and often writes one, which invites write skew."""

        async def function(run):
            await run.get_each(book.lists)
            for key in self.rng.sample(book.lists, self.rng.choice([1, 1, 2])):
                run.write(key, (run.reads[key] or b"")[-40:] + self._new_value())

        await self._transact(db, book, function)

    @call
    async def insert(self, db, book):
        """Keeps few slots filled, which invites phantoms."""

        async def function(run):
            await run.scan(SLOTS_START, SLOTS_STOP)
            filled = [key for key in book.slots if run.reads[key]]
            run.write(self.rng.choice(filled or book.slots), None if filled else self._new_value())

        await self._transact(db, book, function)

    @call
    async def look_at_slots(self, db, book):
        await self._transact(db, book, lambda run: run.get_each(book.slots[:3]))

    @call
    async def overlap_reads(self, db, book):
        """A scan is overtaken by a later read, of a slot that may have been filled in between."""
        slot, value, is_scanned = self.rng.choice(book.slots), self._new_value(), asyncio.Event()

        async def fill():
            await is_scanned.wait()
            await self._write(book, {}, {slot: value}, db.put(slot, value))

        async def function(run):
            async def send_with_late_pages(request, timeout_s):
                answer = await send(request, timeout_s)
                if isinstance(request, ScanRequest | ScanMany):
                    is_scanned.set()
                    await asyncio.sleep(3 * self.think_s * self.rng.random())
                return answer

            async def get_later():
                await asyncio.sleep(2 * self.think_s * self.rng.random())
                await run.get(slot)

            send, run.tx._send = run.tx._send, send_with_late_pages
            await together(run.scan(SLOTS_START, SLOTS_STOP), get_later())

        async def read():
            try:
                await self._transact(db, book, function)
            finally:
                is_scanned.set()

        await together(read(), fill())

    @call
    async def use_lease(self, db, book):
        async def function(run):
            if (await run.get(book.lease))[0] is None:
                run.write(book.lease, self._new_value(), ttl=self.rng.choice([0.05, 0.5]))
            run.write(self.rng.choice(book.slots), self._new_value())

        await self._transact(db, book, function)

    @call
    async def cancel(self, db, book):
        with suppress(TimeoutError):
            await asyncio.wait_for(self.transfer(db, book), self.rng.random() * self.think_s)

    @call
    async def snapshot(self, db, book):
        started_at = self.clock()
        async with db.snapshot(keep=20) as snapshot:  # if its close is lost, it ends before the last check
            opened_at = self.clock()
            self.saw_all([row async for row in snapshot.scan()], started_at, opened_at)

    # Atomic batches

    @call
    async def move_slot(self, db, book):
        (source, target), value, batch = self.rng.sample(book.slots, 2), self._new_value(), WriteBatch()
        batch.delete(source), batch.put(target, value)
        await self._write(book, {}, {source: None, target: value}, db.write(batch, atomic=True))

    @call
    async def conditional_batch(self, db, book):
        key, started_at, batch = self.rng.choice(book.lists + book.slots), self.clock(), WriteBatch()
        value, version = await db.get(key, with_version=True) or (None, 0)
        self._record(book, {key: value}, {}, started_at)
        writes = dict.fromkeys(self.rng.sample(book.lists + book.slots, 2), self._new_value())
        batch.put_many(writes, writes.values())
        with suppress(ConditionFailed):
            await self._write(book, {key: value}, writes, db.write(batch, atomic=True, if_versions={key: version}))

    # Plain calls

    @call
    async def plain_get(self, db, book):
        for key in self.rng.sample(book.keys, 3):
            started_at = self.clock()
            self._record(book, {key: await db.get(key)}, {}, started_at)

    @call
    async def plain_scan(self, db, book):
        started_at = self.clock()
        rows = {key: value async for key, value in db.scan(SLOTS_START, SLOTS_STOP)}
        for key in book.slots:
            self._record(book, {key: rows.get(key)}, {}, started_at)

    @call
    async def plain_scan_of_log(self, db, book):
        started_at = self.clock()
        self._record(book, {book.log: book.entries_in([row async for row in db.scan(prefix=book.log)])}, {}, started_at)

    @call
    async def plain_write(self, db, book):
        key, value = self.rng.choice(book.lists + book.slots), self.rng.choice([None, self._new_value()])
        await self._write(book, {}, {key: value}, db.put(key, value) if value else db.delete(key))

    # Checks

    def check(self):
        """Check all books, with `check_book`. Returns the number of operations in order."""
        return sum(map(check_book, self.books))


def check_book(book, *, lost_at=math.inf, restored_at=math.inf, trusts_clocks=True):
    """Raise AssertionError for a wrong total or a history without a serial order; see `serializability.check`.

    The order is checked up to the first loss or restore, and the totals also after restores. Returns the number of
    operations in order.
    """
    for each in book.operations:
        balances = [int(value or 0) for key, value in each.action.reads if key in book.accounts]
        is_whole = len(balances) == len(book.accounts) and each.end < lost_at
        assert not is_whole or not sum(balances), f"The total is {sum(balances)}, not 0: {each}"
    changed_at = min(lost_at, restored_at)
    operations = [
        each if each.end < changed_at else replace(each, result=UNKNOWN, end=FOREVER)
        for each in book.operations
        if each.end < changed_at or (each.action.writes and each.call < changed_at)
    ]
    serializability.check(operations if trusts_clocks else _without_key(operations, book.lease))
    return len(operations)


def _without_key(operations, key):
    def others(rows):
        return tuple(row for row in rows if row[0] != key)

    effects = [Effect(others(each.action.reads), others(each.action.writes)) for each in operations]
    return [
        replace(each, action=effect)
        for each, effect in zip(operations, effects, strict=True)
        if effect.writes or (effect.reads and each.known)
    ]
