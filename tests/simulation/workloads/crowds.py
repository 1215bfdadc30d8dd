"""Many callers at once on the same keys. Each crowd is a method of `Crowds`, and ends when all have a result."""

import asyncio
from contextlib import suppress
from itertools import count, pairwise
from statistics import median

from shardkv import errors
from shardkv.transport.serving.admission import open_requests
from tests.simulation.checks.history import Action
from tests.simulation.workloads.ledger import since
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.rows import PRECISION_S, Rows
from tests.simulation.world import network, scheduler
from tests.simulation.world.redis_connection import RedisConnection, checked
from tests.simulation.world.scheduler import note, rng
from tests.worlds.bank import NEED_TASKS
from tests.worlds.linearizability import UNKNOWN
from tests.worlds.serializability import Add

CROWDS = []
NEED_CLOCKS = {"share_a_lock", "outwait_a_holder", "count_expiring_keys", "extend_at_the_last_moment"}
SEATS = [b"%c-seats" % letter for letter in b"4cisyz"]
"""Counters."""
LETTERS = b"4ciosy"
LOCK_TTL_S = 3
QUEUE_TIMEOUT_S = 8
ANSWERED_S = 30
"""By then, a cancelled request has its outcome, and has returned its place."""


def crowd(method):
    CROWDS.append(method.__name__)
    return method


def _overlapping_parts(prefix, keys):
    """Return the bounds of scans that overlap, touch or contain each other, and together cover the keys."""
    first, last, cuts = prefix, prefix + b"~", [prefix + b"!", prefix + b"#", *keys]
    low, high = sorted(rng.choices(cuts, k=2))
    parts = [(first, high), (low, last), *[sorted(rng.sample(cuts, 2))] * rng.choice([0, 1])]
    return [{"start": start, "stop": stop} for start, stop in rng.sample(parts, len(parts))]


class Crowds:
    """Create and use it in a task. `programs`: the clients that the callers share."""

    def __init__(self, story, programs=None):
        self.programs = programs or [Program(is_blocking=each) for each in (True, False, rng.random() < 0.5)]
        self._story, self._history, self._attempt = story, story.cluster.history, story.clients.attempt
        self._numbers = count()
        self._turn_s = turn_s = 0.01 + 8 * network.latency_s + 4 * story.cluster.shape.sync_s
        self.size = min(20, int(1.5 / turn_s))
        """As many callers as can take their turns well within a timeout."""
        self._patient, self._users = None, 0
        self._connections = [RedisConnection() for _ in range(8)]

    async def run(self, name, **options):
        note(f"CROWD {name}")
        self._started_at, self._names = scheduler.peek(), []
        await self._use_clients(getattr(self, name)(**options), f"the crowd {name}")

    async def _use_clients(self, calls, what):
        """The final read may overlap with the last crowd. The one that ends later checks the windows."""
        self._users += 1
        try:
            await calls
        finally:
            self._users -= 1
        answered_by = scheduler.peek() + ANSWERED_S
        for program in filter(None, [*self.programs, self._patient]):
            while not (self._users or program.is_blocking or program.db._transport.windows.are_empty):
                if scheduler.peek() > answered_by:
                    scheduler.found(f"A window of a client is not empty after {what}.")
                    break
                await asyncio.sleep(0.1)

    def _expect(self, condition, finding):
        self._history.checked_calls += 1
        if not condition:
            self._history.suspect(finding, since=self._started_at, prefixes=self._prefixes())

    def _prefixes(self):
        """Return those of the keys that the running crowd has named."""
        return [*self._names, *(b"{%b}" % name for name in self._names)]

    def _new_name(self, kind):
        self._names.append(b"%c-%b-%d" % (rng.choice(LETTERS), kind, next(self._numbers)))
        return self._names[-1]

    async def _all(self, function, callers, programs=None):
        """Run `function(db, number)` in this many callers. Returns the results of those that did not fail."""
        programs, results = programs or self.programs, []

        async def call(db, number):
            results.append(await function(db, number))

        chosen = [programs[number % len(programs)] for number in range(callers)]
        what = function.__qualname__.split(".")[1]
        await asyncio.gather(*(p.start(self._attempt(call(p.db, n), what=what)) for n, p in enumerate(chosen)))
        return results

    async def _one(self, function):
        return await self._all(function, 1, [rng.choice(self.programs)])

    async def _count_up(self, key, call):
        started_at = scheduler.peek()
        try:
            self._add_incr(key, await call, started_at)
        except errors.OutcomeUnknown:
            self._add_incr(key, UNKNOWN, started_at)
            raise

    def _add_incr(self, key, result, started_at):
        self._history.add(key, Action("incr", "default"), result, started_at, "crowd")

    async def read_everything(self):
        async def read(db, _):
            started_at = scheduler.peek()
            for key, value in (await db.get_many(SEATS)).items():
                self._history.add(key, Action("get", "default"), value and int(value), started_at, "crowd")

        await self._use_clients(self._one(read), "the final read")

    # Plain calls

    @crowd
    async def use_the_same_keys(self):
        async def call(db, _):
            await self._story.clients.call_once(db, "default")

        await self._all(call, 8)

    @crowd
    async def race_for_a_key(self):
        """Of several conditional writes, pops or deletes, exactly one wins."""
        key, callers, takes = self._new_name(b"race"), rng.choice([3, 6]), rng.choice(["pop", "delete"])
        version = 0

        async def put(db, number):
            with suppress(errors.ConditionFailed):
                return await db.put(key, b"%d" % number, if_version=version)

        async def take(db, _):
            return await getattr(db, takes)(key)

        for step in (put, put, take):
            results = await self._all(step, callers)
            winners = [each for each in results if each]
            is_complete = len(results) == callers
            self._expect(is_complete <= len(winners) <= 1, f"{len(winners)} callers have won a race for {key}.")
            if not is_complete or not winners:
                return
            version = winners[0]

    @crowd
    async def extend_at_the_last_moment(self):
        """A key does not disappear and return."""
        key, ttl_s, seen_absent, extended = self._new_name(b"lease"), 0.1, [], []

        async def extend_or_read(db, number):
            await asyncio.sleep(max(0, ends[0] - scheduler.peek() + rng.uniform(-0.004, 0.01) - 0.006 * (number == 0)))
            if number == 0:
                extended.append(await db.expire(key, 3600))
            else:
                seen_absent.append(not await db.exists(key))

        async def put(db, _):
            started_at = scheduler.peek()
            await db.put(key, b"", ttl=ttl_s)
            return started_at + ttl_s

        if ends := await self._one(put):
            await self._all(extend_or_read, 6)
            self._expect(not (any(extended) and any(seen_absent)), f"{key} has expired, and was extended.")

    @crowd
    async def put_beside_bulk_writers(self, puts=7, **options):
        """A put beside 32 bulk writers takes about as long as beside one. `options`: of their client."""
        prefix, program = b"{%b}/" % self._new_name(b"bulk"), rng.choice(self.programs)
        loaders, times = [Program(is_blocking=False, **options)], []

        async def load(db, number):
            keys = [prefix + b"%d/%d" % (number, row) for row in range(2)]
            for turn in count():
                rows = dict.fromkeys(keys, (b"%d" % turn).ljust(open_requests.BULK_BYTES // 16))
                await db.put_many(rows)
                if len(times) >= puts:
                    self._expect(await db.get_many(keys) == rows, f"The last bulk write of {keys} is missing.")
                    await db.delete_many(keys)
                    break
                await asyncio.sleep(0.005)

        async def put_s(writers):
            times.clear()
            loading = asyncio.ensure_future(self._all(load, writers, loaders))
            for _ in range(puts):
                await asyncio.sleep(0.002)
                started_at = scheduler.peek()
                await self._all(put, 1, [program])
                times.append(scheduler.peek() - started_at)
            await loading
            return median(times)

        async def put(db, _):
            await db.put(prefix + b"cart", b"")

        beside_one_s, beside_many_s = await put_s(1), await put_s(32)
        figures = f"{beside_many_s:.3f} s beside 32, and {beside_one_s:.3f} s beside one"
        note(f"A put takes {figures}.")
        if self._story.cluster.progress.is_steady(self._started_at):
            self._expect(
                beside_many_s <= 3 * max(beside_one_s, self._turn_s / 3), f"A put waits for bulk writers: {figures}."
            )

    # Transactions

    @crowd
    async def book_seats(self):
        """All callers share one client. Each checks that its booking is new, and takes the next number."""
        key = rng.choice(SEATS)

        async def book(tx, booking):
            self._expect(not await tx.exists(booking), f"A transaction has seen its own {booking}.")
            seat = await tx.incr(key)
            tx.put(booking, b"%d" % seat, ttl=3600)
            return seat

        async def call(db, _):
            await self._count_up(key, db.transact(book, self._new_name(b"booking")))

        await self._all(call, self.size, [rng.choice(self.programs)])

    @crowd
    async def go_on_duty(self):
        """Each caller writes its own key if all are absent, which invites write skew and phantoms."""
        way, prefix = (
            rng.choice(["get_many", "exists", "scan", "count", "parts", "parts", "many"]),
            self._new_name(b"duty") + b"/",
        )
        is_range = way in ("scan", "count", "parts", "many")
        keys = [prefix + b"%d" % each if is_range else self._new_name(b"duty") for each in range(rng.choice([2, 3]))]

        async def volunteer(tx, own):
            if way == "get_many":
                is_taken = any((await tx.get_many(keys)).values())
            elif way == "exists":
                is_taken = any([await tx.exists(key) for key in keys if key != own])
            elif way == "many":
                is_taken = any((await tx.scan_many(keys, limit=1)).values())
            elif way == "parts":
                is_taken = [row for part in _overlapping_parts(prefix, keys) async for row in tx.scan(**part)]
            else:
                is_taken = (
                    await tx.count(prefix=prefix) if way == "count" else [_ async for _ in tx.scan(prefix=prefix)]
                )
            if not is_taken:
                tx.put(own, b"on duty")
            return not is_taken

        async def call(db, number):
            return await db.transact(volunteer, keys[number])

        results = await self._all(call, len(keys))
        self._expect((len(results) == len(keys)) <= sum(results) <= 1, f"Write skew: {sum(results)} of {keys} exist.")

    @crowd
    async def run_the_bank(self):
        bank = self._story.bank

        async def call(db, _):
            await bank.run_one(db, rng.choice([name for name in bank._calls if name not in NEED_TASKS]))

        if bank:
            await self._all(call, 5)

    @crowd
    async def count_expiring_keys(self, number=120, over_s=6.0, think_s=0.1):
        """Nobody else writes. A slow transaction and Redis commands read the keys while one after another expires."""
        prefix, rows = self._new_name(b"hold") + b"/", Rows()
        keys, ttls = (
            [prefix + b"%d" % each for each in range(number)],
            [over_s * (1 + n) / number for n in range(number)],
        )

        def check(found, started_at):
            low, high = rows.count_bounds(keys, since(started_at))
            self._expect(low <= found <= high, f"{found} keys of {prefix} were counted, not {low} to {high}.")

        async def fill(db, _):
            started_at = scheduler.peek()
            await db.batch_put(keys, [b"held"] * number, ttl=ttls)
            for key, ttl in zip(keys, ttls, strict=True):
                rows.put(key, b"held", since(started_at), ttl=ttl)

        async def book(tx):
            found = await tx.count(prefix=prefix)
            await asyncio.sleep(think_s)
            tx.put(prefix[:-1], b"%d" % found)
            return found

        async def call(db, _):
            started_at = scheduler.peek()
            check(await db.transact(book), started_at)

        async def send(name):
            started_at, reply = scheduler.peek(), await self._connections[0].call(name, *keys)
            check(sum(map(bool, reply)) if name == "MGET" else reply, started_at)

        if await self._one(fill):
            for name in ("MGET", "EXISTS"):
                await self._attempt(send(name), what=f"{name} of expiring keys")
            await self._one(call)
            await self._attempt(send("DEL"), what="DEL of expiring keys")

    @crowd
    async def scan_beside_transactions(self, callers=12):
        """Short transactions keep changing counters that have a far TTL, for as long as the scans take."""
        prefix, is_over = self._new_name(b"rate") + b"/", False
        keys = [prefix + b"%d" % each for each in range(6 * callers)]

        async def fill(db, _):
            await db.put_many(dict.fromkeys(keys, b"0"), ttl=3600)

        async def move(tx, source, target):
            tx.add(source, -1), tx.add(target, 1)

        async def keep_moving(db, number):
            while not is_over:
                await db.transact(move, *rng.sample(keys[number::callers], 2))

        async def scan(db):
            found = (
                await db.count(prefix=prefix) if rng.random() < 0.5 else len([_ async for _ in db.scan(prefix=prefix)])
            )
            self._expect(found == len(keys), f"A scan finds {found} of the {len(keys)} keys of {prefix}.")

        if await self._one(fill):
            load, program = asyncio.ensure_future(self._all(keep_moving, callers)), rng.choice(self.programs)
            await asyncio.sleep(10 * network.latency_s)
            for _ in range(2):
                await program.start(self._attempt(scan(program.db), what="a scan beside transactions", is_alone=True))
            is_over = True
            await load

    # More calls than a window has places

    async def _overfill(self, function, callers):
        """Like `_all`, on one asyncio client, and it cancels some. Returns the numbers of those that succeed."""
        self._patient = self._patient or Program(is_blocking=False, queue_timeout=QUEUE_TIMEOUT_S)
        db, what, done = self._patient.db, function.__qualname__.split(".")[1], set()

        async def call(number):
            await function(db, number)
            done.add(number)

        async def attempt(number):
            await self._attempt(call(number), what=what)

        tasks = [asyncio.ensure_future(attempt(number)) for number in range(callers)]
        for task in rng.sample(tasks, rng.choice([0, callers // 8])):
            scheduler.current().call_later(rng.expovariate(1 / self._turn_s) * rng.choice([0.1, 5]), task.cancel)
        await asyncio.gather(*tasks, return_exceptions=True)
        return done

    @crowd
    async def overfill_on_one_key(self):
        key, taken, unsent, callers = self._new_name(b"turn"), [], [], 3 * self.size

        async def take(tx):
            return await tx.incr(key, ttl=3600)

        async def call(db, number):
            try:
                taken.append(await db.transact(take))
            except errors.TransactionConflict, errors.Overloaded:
                unsent.append(number)
                raise

        await self._overfill(call, callers)
        self._expect(len({*taken}) == len(taken), f"Two transactions got the same number from {key}: {taken}.")
        for value in await self._one(lambda db, _: db.get(key, 0)):
            self._expect(len(taken) <= int(value) <= callers - len(unsent), f"{key} is {value} after {taken}.")

    @crowd
    async def overfill_on_distinct_keys(self):
        """Batches and transactions. A transaction that was refused for overload has written nothing."""
        prefix, refused = b"{%b}/" % self._new_name(b"own"), set()
        keys = [[prefix + b"%d/%d" % (number, row) for row in range(2)] for number in range(4 * self.size)]
        share = rng.choice([0, 0.5, 1])

        async def fill(tx, number):
            await tx.get(keys[number][0])
            tx.put_many(dict.fromkeys(keys[number], b"x"), ttl=3600)

        async def call(db, number):
            if number < share * len(keys):
                await db.put_many(dict.fromkeys(keys[number], b"x"), ttl=3600)
                return
            try:
                await db.transact(fill, number)
            except errors.Overloaded:
                refused.add(number)
                raise

        done = await self._overfill(call, len(keys))
        for found in await self._one(lambda db, _: db.get_many(key for pair in keys for key in pair)):
            written = {number for number, pair in enumerate(keys) if all(map(found.get, pair))}
            self._expect(done <= written, f"The writes {done - written} of {prefix} are missing.")
            self._expect(not written & refused, f"The refused writes {written & refused} of {prefix} were applied.")

    @crowd
    async def overfill_inside_a_lock_of_the_program(self):
        """The holder of the key waits for the lock, which other calls hold while they read."""
        key, lock, taken = self._new_name(b"guarded"), asyncio.Lock(), []

        async def take(tx):
            async with lock:
                return await tx.incr(key, ttl=3600)

        async def call(db, _):
            taken.append(await db.transact(take))

        await self._overfill(call, self.size)
        self._expect(len({*taken}) == len(taken), f"Two transactions got the same number from {key}: {taken}.")

    @crowd
    async def overfill_with_mixed_sizes_on_a_slow_link(self):
        prefix, name = b"{%b}/" % self._new_name(b"mixed"), scheduler.current().name
        rows = [{prefix + b"%d/%d" % (n, row): bytes(rng.choice([1, 2000])) for row in range(2)} for n in range(40)]

        async def call(db, number):
            await db.put_many(rows[number], ttl=3600)

        network.bytes_per_s[name] = 200_000
        try:
            done = await self._overfill(call, 2 * self.size)
        finally:
            network.bytes_per_s.pop(name, None)
        wanted = {key: value for number in done for key, value in rows[number].items()}
        for found in await self._one(lambda db, _: db.get_many(wanted)):
            self._expect(found == wanted, f"Writes of {prefix} are missing.")

    @crowd
    async def overfill_on_many_busy_keys(self):
        """Each key has a few transactions, so their commits wait for many different keys."""
        prefix, keys, taken = b"{%b}/" % self._new_name(b"busy"), max(1, self.size // 2), []

        async def take(tx, key):
            return key, await tx.incr(key, ttl=3600)

        async def call(db, number):
            taken.append(await db.transact(take, prefix + b"%d" % (number % keys)))

        await self._overfill(call, 4 * keys)
        self._expect(len({*taken}) == len(taken), f"Two transactions got the same number: {taken}.")

    # Locks

    async def _hold(self, lock, holds, seconds):
        """Record the time for which a lock is certainly held: until its release if that succeeds, else for its TTL."""
        called_at = scheduler.peek()
        async with lock:
            holds.append(hold := [scheduler.peek(), 0, lock.fence])
            self._history.add_number("default", lock.name, lock.fence, called_at)
            await asyncio.sleep(seconds)
            hold[1], left_at = min(scheduler.peek(), called_at + lock.ttl - PRECISION_S), scheduler.peek()
        hold[1] = left_at if self._story.cluster.progress.is_calm(called_at) else hold[1]

    def _expect_one_holder(self, name, holds):
        holds = sorted(hold for hold in holds if hold[0] < hold[1])
        for first, second in pairwise(holds):
            self._expect(first[1] <= second[0], f"The lock {name} had two holders: {first} and {second}.")

    @crowd
    async def share_a_lock(self, waiters=2):
        """One worker asks again as soon as it has released the lock. The others still get their turns."""
        name, holds, served, progress = self._new_name(b"lock"), [], [], self._story.cluster.progress

        async def work(db, number):
            if number:
                try:
                    await asyncio.sleep(0.05)
                    called_at, turns = scheduler.peek(), len(holds)
                    await self._hold(db.lock(name, ttl=LOCK_TTL_S, wait=3), holds, 0.02)
                    if (turns := len(holds) - turns) > 2 * waiters + 4 and progress.is_steady(called_at):
                        scheduler.found(f"No progress: a waiter for {name} has let {turns} others pass.")
                finally:
                    served.append(number)
            while number == 0 and len(served) < waiters:
                await self._hold(db.lock(name, ttl=LOCK_TTL_S, wait=3), holds, 0.2)

        await self._all(work, 1 + waiters)
        self._expect_one_holder(name, holds)

    @crowd
    async def outwait_a_holder(self):
        """The holder extends its lock beyond the TTL, or never releases it."""
        name, holds, ttl_s, extends = self._new_name(b"lock"), [], 0.9, rng.random() < 0.5

        async def work(db, number):
            if number:
                await asyncio.sleep(0.1)
                await self._hold(db.lock(name, ttl=LOCK_TTL_S, wait=4), holds, 0.1)
            elif extends:
                await self._hold(db.lock(name, ttl=ttl_s, wait=4), holds, 1.2)
            else:
                called_at, lock = scheduler.peek(), db.lock(name, ttl=ttl_s / 3, wait=4)
                fence = await lock.acquire()
                holds.append([scheduler.peek(), called_at + lock.ttl - PRECISION_S, fence])
                await asyncio.sleep(lock.ttl + rng.uniform(0.02, 0.2))  # often until the next holder has it
                with suppress(errors.LockLost):  # it must leave the lock of the next holder alone
                    await lock.release()
                    self._expect(False, f"The release of {name} has succeeded after the lock expired.")

        await self._all(work, 3)
        self._expect_one_holder(name, holds)

    # Redis

    @crowd
    async def send_pipelines(self, connections=None):
        """Each connection reads and changes the same keys, in an order of its own."""

        async def send(connection):
            keys, started_at = rng.sample(SEATS, len(SEATS)), scheduler.peek()
            replies = await connection.pipeline([("INCRBYFLOAT", key, 1) for key in keys])
            for key, reply in zip(keys, replies, strict=True):
                if not isinstance(reply, errors.UnavailableError):
                    self._add_incr(key, UNKNOWN if isinstance(reply, Exception) else int(reply), started_at)
            for reply in replies:
                checked(reply)

        connections = connections or self._connections[: self.size // 2]
        await asyncio.gather(*(self._attempt(send(each), what="a Redis pipeline") for each in connections))

    @crowd
    async def send_lone_commands(self):
        """Connections set and get one key, and count up another, with one command or block at a time."""
        key, counter, values = self._new_name(b"lone"), self._new_name(b"hot"), count(1)

        async def set_value(connection):
            value, started_at, result = next(values), scheduler.peek(), None
            try:
                await connection.call("SET", key, value, *rng.choice([(), ("EX", 10**6)]))
            except errors.OutcomeUnknown:
                result = UNKNOWN
                raise
            except errors.UnavailableError:
                value = None
                raise
            finally:
                if value is not None:
                    self._history.add(key, Action("put", "default", value), result, started_at, "crowd")

        async def get_value(connection):
            started_at = scheduler.peek()
            value = await connection.call("GET", key)
            self._history.add(key, Action("get", "default"), value and int(value), started_at, "crowd")

        async def count_up(connection):
            async def block():
                return (await connection.multi([("INCR", counter), ("EXPIRE", counter, 10**6)]))[0]

            await self._count_up(counter, block())

        async def send(connection):
            for command in rng.choices([set_value, get_value, count_up], k=3):
                await self._attempt(command(connection), what=f"Redis: {command.__name__}")

        await asyncio.gather(*map(send, self._connections[: max(2, self.size // 3)]))

    @crowd
    async def run_the_bank_with_redis(self):
        bank = self._story.bank

        async def transfer(connection, book):
            (source, target), amount = rng.sample(book.accounts, 2), next(bank._numbers)
            sending = connection.multi([("DECRBY", source, amount), ("INCRBY", target, amount)])
            await bank._write(book, {}, {source: Add(-amount), target: Add(amount)}, sending)

        async def read(connection, book, keys=None):
            keys, started_at = keys or book.accounts, scheduler.peek()
            values = dict(zip(keys, await connection.call("MGET", *keys), strict=True))
            bank._record(book, values, {}, started_at)
            return values

        async def watch_and_set(connection, book):
            async def commit():
                if await connection.multi([("SET", key, value)]) is None:
                    raise errors.ConditionFailed("A watched key has changed.")

            key, value, connection = rng.choice(book.lists), bank._new_value(), RedisConnection()
            try:
                await connection.call("WATCH", *book.lists)
                values = await read(connection, book, book.lists)
                await bank._write(book, values, {key: value}, commit())
            finally:
                connection.close()

        if bank:
            calls = [
                rng.choice([transfer, read, watch_and_set])(each, bank.books[-1]) for each in self._connections[:4]
            ]
            await asyncio.gather(*(self._attempt(each, what=f"Redis: {each.__name__}") for each in calls))
