"""Calls of one transaction that overlap act as if they ran one after another."""

import asyncio
import inspect
import random
import re
import sys
import threading
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, product
from types import SimpleNamespace

import pytest

from shardkv import AsyncClient, InvalidArgument, ShardKVError, Table, TransactionConflict
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.buffered_write import BufferedWrite
from shardkv.transactions.footprint import Footprint
from shardkv.wire.checks import PUT


@dataclass
class Order:
    number: int
    state: str
    due: int
    code: str


ORDERS = Table("orders", Order, key="number", indexes={"by_state": ("state", "due")}, unique={"by_code": "code"})

KEY_CALLS = {
    "get": lambda s: s.tx.get("k:1"),
    "get_many": lambda s: s.tx.get_many(["k:0", "k:1", "k:2"]),
    "exists": lambda s: s.tx.exists("k:0"),
    "ttl": lambda s: s.tx.ttl("k:1"),
    "scan": lambda s: s.tx.scan(prefix="k:", limit=2),
    "scan_many": lambda s: s.tx.scan_many(["k:", ("k:1", "k:4")], limit=2),
    "get_range": lambda s: s.tx.get_range("k:0", "k:2", reverse=True),
    "count": lambda s: s.tx.count(prefix="k:"),
    "next row": lambda s: step(s.rows),
    "put": lambda s: s.tx.put("k:1", 50),
    "put_many": lambda s: s.tx.put_many({"k:0": 60, "k:1": 70}),
    "delete_many": lambda s: s.tx.delete_many(["k:1", "k:3"]),
    "delete": lambda s: s.tx.delete("k:1", "k:3"),
    "add": lambda s: s.tx.add("k:1", 100),
    "incr": lambda s: s.tx.incr("k:1", 1000),
    "pop": lambda s: s.tx.pop("k:1"),
    "expire": lambda s: s.tx.expire("k:1", 3600),
    "persist": lambda s: s.tx.persist("k:1"),
    "delete_range": lambda s: s.tx.delete_range(prefix="k:"),
    "delete first": lambda s: s.tx.delete_range(prefix="k:", limit=1),
}
TABLE_CALLS = {
    "table.get": lambda s: s.orders.get(1),
    "table.get_many": lambda s: s.orders.get_many([1, 7]),
    "table.count": lambda s: s.orders.count(),
    "table.put": lambda s: s.orders.put(Order(7, "open", 0, "new")),
    "table.put_many": lambda s: s.orders.put_many([Order(1, "sent", 1, "c0"), Order(8, "open", 0, "new")]),
    "table.update": lambda s: s.orders.update(1, due=30),
    "take a code": lambda s: s.orders.update(1, code="new"),
    "table.delete": lambda s: s.orders.delete(1),
    "table.delete_many": lambda s: s.orders.delete_many([1, 7]),
    "table.delete_range": lambda s: s.orders.delete_range(stop=8),
    "index.get": lambda s: s.orders.index("by_code").get("c1"),
    "index.count": lambda s: s.orders.index("by_state").count("open"),
    "table.scan": lambda s: s.orders.index("by_state").scan("open"),
    "table.page": lambda s: s.orders.index("by_state").page("open"),
    "next record": lambda s: step(s.records),
    "delete the row of a record": lambda s: s.tx.delete(s.record_key),
}
QUEUE_CALLS = {
    "queue.put": lambda s: s.jobs.put("plain"),
    "queue.put_many": lambda s: s.jobs.put_many(["one", "two"]),
    "queue.put_unique": lambda s: s.jobs.put_unique("again", unique="ann"),
    "new unique": lambda s: s.jobs.put_unique("new", unique="bob"),
    "queue.cancel": lambda s: s.jobs.cancel(unique="ann"),
    "cancel by id": lambda s: s.jobs.cancel(s.job_id),
    "queue.finish": lambda s: s.jobs.finish(s.job),
}
CALLS = KEY_CALLS | TABLE_CALLS | QUEUE_CALLS | {"delete all": lambda s: s.tx.delete_range(all=True)}
ALL_PAIRS = [*product(CALLS, repeat=2)]
RELATED_PAIRS = [pair for calls in (KEY_CALLS, TABLE_CALLS, QUEUE_CALLS) for pair in product(calls, repeat=2)]


def step(rows):
    return anext(rows, None) if isinstance(rows, AsyncIterator) else next(rows, None)


async def settled(result):
    """Return the result of a call of either client. With a blocking one, this never suspends."""
    if inspect.isawaitable(result):
        return await result
    if isinstance(result, AsyncIterator):
        return [row async for row in result]
    return [*result] if isinstance(result, Iterator) else result


def blocking(coroutine):
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


class Shop:
    """Keys, records and jobs. Its transactions all abort, so each starts from the same rows."""

    async def fill(self, db):
        self._db, self._serial = db, {}
        await settled(db.put_many({f"k:{number}": number for number in (1, 2, 3)}))
        await settled(db.table(ORDERS).put_many(Order(number, "open", number, f"c{number}") for number in (1, 2, 3)))
        jobs = db.queue("jobs")
        await settled(jobs.put("running"))
        job = await settled(jobs.take(lease=3600))
        job_id = await settled(jobs.put("waiting", unique="ann"))
        self._stored = dict(await settled(db._raw.scan()))
        record_key = next(key for key, value in self._stored.items() if b'"c1"' in value)
        self._names = {"job": job, "job_id": job_id, "record_key": record_key}
        return self

    async def outcome(self, run):
        """Return what `run` returns for a transaction, and the rows that this would commit."""

        async def function(tx):
            orders = tx.table(ORDERS)
            scans = {"rows": tx.scan(prefix="k:"), "records": orders.scan(limit=2)}
            results = await run(SimpleNamespace(tx=tx, orders=orders, jobs=tx.queue("jobs"), **scans, **self._names))
            rows = [*map(self._comparable, await settled(tx._raw.scan()))]
            ttl = await settled(tx.ttl("k:1"))
            tx.abort()
            return results, rows, ttl

        is_async = isinstance(self._db, AsyncClient)
        return await settled(self._db.transact(function if is_async else lambda tx: blocking(function(tx))))

    def _comparable(self, row):
        key, value = row
        return "a row of a new job" if b"jobs" in key and self._stored.get(key) != value else row

    async def call(self, name, state):
        try:
            result = repr(await settled(CALLS[name](state)))
        except ShardKVError as error:
            return type(error).__name__
        old_id = self._names["job_id"]
        return re.sub(rf"'\w{{{len(old_id)}}}'", "new id", result.replace(old_id, "old id"))

    async def serial(self, *names):
        async def run(state):
            return [await self.call(name, state) for name in names]

        if names not in self._serial:
            self._serial[names] = await self.outcome(run)
        return self._serial[names]

    async def both_orders(self, first, second):
        results, *rest = await self.serial(second, first)
        return [await self.serial(first, second), (results[::-1], *rest)]


def async_client(cluster):
    return AsyncClient(cluster.address, keyspace=cluster.new_keyspace(shards=1), timeout=60, codec="json")


async def ticks(number):
    for _ in range(number):
        await asyncio.sleep(0)


def replay_answers(db, rng):
    """Answer each repeated request from memory, after a few ticks. The seed then decides how calls interleave."""
    send, answers = db._send, {}

    async def replay(request, timeout_s):
        if (name := repr(request)) not in answers:
            answers[name] = await send(request, timeout_s)
        await ticks(rng.choice([1, 1, 2, 5]))
        return answers[name]

    db._send = replay


def test_every_call_is_overlapped(db):
    def names(tx):
        owners = {"": tx, "table.": tx.table(ORDERS), "queue.": tx.queue("jobs")}
        return {prefix + name for prefix, owner in owners.items() for name in dir(type(owner)) if name[0] != "_"}

    accessors = {"table", "table.index", "queue", "topic", "log"}
    apart = {"commit", "abort", "require_lock", "append"}  # see below, and test_logs.py
    assert db.transact(names) - CALLS.keys() - accessors == apart


@pytest.mark.parametrize(
    "pairs", [RELATED_PAIRS, pytest.param(ALL_PAIRS * 8, marks=pytest.mark.long)], ids=["related", "all"]
)
async def test_two_tasks_have_the_outcome_of_one_order(shared_cluster, pairs):
    async def overlap(state):
        task = asyncio.create_task(shop.call(first, state))
        await ticks(rng.choice([1, 1, 2, 4, 7]))
        result = await shop.call(second, state)
        return [await task, result]

    rng, wrong = random.Random(0), set()
    async with async_client(shared_cluster) as db:
        shop = await Shop().fill(db)
        replay_answers(db, rng)
        for first, second in pairs:
            if await shop.outcome(overlap) not in await shop.both_orders(first, second):
                wrong.add((first, second))
    assert not wrong


@pytest.mark.parametrize(
    "pairs", [RELATED_PAIRS[::5], pytest.param(ALL_PAIRS * 4, marks=pytest.mark.long)], ids=["some", "all"]
)
async def test_a_cancelled_call_has_no_effect_and_holds_up_no_other(shared_cluster, pairs):
    async def overlap(state):
        doomed, other = (asyncio.create_task(shop.call(name, state)) for name in (first, second))
        await ticks(rng.randrange(1, 8))
        doomed.cancel()
        await asyncio.wait([doomed, other])
        return [task.result() for task in (doomed, other) if not task.cancelled()]

    rng, cancelled = random.Random(0), 0
    async with async_client(shared_cluster) as db:
        shop = await Shop().fill(db)
        replay_answers(db, rng)
        for first, second in pairs:
            outcome = await shop.outcome(overlap)
            cancelled += len(outcome[0]) == 1
            assert outcome in [await shop.serial(second), *await shop.both_orders(first, second)], (first, second)
    assert cancelled > len(pairs) / 5


@pytest.mark.parametrize(
    "pairs",
    [[(name, name) for name in CALLS], pytest.param(ALL_PAIRS + RELATED_PAIRS * 2, marks=pytest.mark.long)],
    ids=["twice", "all"],
)
def test_two_threads_have_the_outcome_of_one_order(db, pairs):
    """The second call starts where the first enters or leaves a random function."""

    def call_with_hook(state, hook):
        coroutine = shop.call(first, state)
        with pytest.raises(StopIteration) as stop:
            sys.setprofile(hook)
            try:
                coroutine.send(None)
            finally:
                sys.setprofile(None)
        return stop.value.value

    async def measure(state):
        events = count()
        call_with_hook(state, lambda *_: next(events))
        return next(events)

    async def overlap(state):
        events, switch_at, started = count(), rng.randrange(lengths[first]), []

        def switch(*_):
            if next(events) == switch_at:
                started.append(pool.submit(blocking, shop.call(second, state)))
                wait(started, timeout=0.005)  # it may have to wait for the first

        result = call_with_hook(state, switch)
        return [result, started[0].result() if started else await shop.call(second, state)]

    shop, rng, lengths, wrong = blocking(Shop().fill(db)), random.Random(0), {}, set()
    with ThreadPoolExecutor(1) as pool:
        for first, second in pairs:
            expected = blocking(shop.both_orders(first, second))
            lengths[first] = lengths.get(first) or blocking(shop.outcome(measure))[0]
            if blocking(shop.outcome(overlap)) not in expected:
                wrong.add((first, second))
    assert not wrong


def test_the_commit_has_exactly_the_additions_of_threads_that_it_has_not_refused(db):
    def add(tx):
        with suppress(InvalidArgument):
            for added in count():
                tx.add("votes")
                if added == 500:
                    busy.release()
        return added

    def function(tx):
        workers = [pool.submit(add, tx) for _ in range(3)]
        assert all(busy.acquire(timeout=60) for _ in workers)
        return workers

    busy = threading.Semaphore(0)
    with ThreadPoolExecutor(3) as pool:
        assert sum(worker.result() for worker in db.transact(function)) == db.get("votes")


async def test_the_commit_has_exactly_the_messages_that_it_has_not_refused(shared_cluster):
    async def function(tx):
        await tx.require_lock(lock)  # so the commit reads first
        commit, published = asyncio.create_task(tx.commit()), []
        with suppress(InvalidArgument):
            while not commit.done():
                tx.topic("news", codec="json").publish(len(published))
                published.append(len(published))
                await asyncio.wait([commit], timeout=0.0001)
        await commit
        return published

    async with async_client(shared_cluster) as db, db.lock("editor", ttl=600) as lock:
        topic = db.topic("news", codec="json")
        async with topic.subscribe() as messages:
            published = await db.transact(function)
            await topic.publish("end")
            for expected in [*published, "end"]:
                assert (await anext(messages)).payload == expected


async def test_the_reads_of_tasks_travel_in_parallel(shared_cluster):
    async def send_together(request, timeout_s):
        if next(requests) < barrier.parties:
            await asyncio.wait_for(barrier.wait(), 30)
        return await send(request, timeout_s)

    names = ["table.update", "get", "count", "scan", "index.count", "index.get"]
    async with async_client(shared_cluster) as db:
        shop = await Shop().fill(db)
        send, db._send, requests, barrier = db._send, send_together, count(), asyncio.Barrier(len(names))
        results, *_ = await shop.outcome(lambda state: asyncio.gather(*(shop.call(name, state) for name in names)))
    assert results[1:3] == ["1", "3"]


def test_the_reads_of_threads_travel_in_parallel(shared_cluster):
    def send_together(request, timeout_s):
        if next(requests) < barrier.parties:
            barrier.wait(30)
        return send(request, timeout_s)

    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1)) as db, ThreadPoolExecutor(3) as pool:
        send, db._send, requests, barrier = db._send, send_together, count(), threading.Barrier(3)
        assert db.transact(lambda tx: [*pool.map(tx.get, "abc")], timeout=60) == [None] * 3


def test_a_program_may_wait_for_writes_while_it_iterates(db):
    def function(tx):
        orders = tx.table(ORDERS)
        for order in orders.index("by_state").scan("open"):
            for key, _ in tx.scan(prefix="k:", limit=1):
                pool.submit(orders.update, order.number, state="sent").result(30)
                pool.submit(tx.pop, key).result(30)

    blocking(Shop().fill(db))
    with ThreadPoolExecutor(1) as pool:
        db.transact(function)
    assert db.table(ORDERS).index("by_state").count("sent") == 3 and db.count(prefix="k:") == 0


async def test_a_steady_writer_starves_no_call(shared_cluster):
    async def function(tx):
        calls = asyncio.gather(tx.delete_range(prefix="k:"), tx.table(ORDERS).update(1, code="new"))
        while not calls.done():
            tx.add("k:1")
            tx._raw.put(key, value.replace(b'"open"', b'"%d"' % next(numbers)))
            await ticks(1)
        return calls.result()

    async with async_client(shared_cluster) as db:
        shop, numbers = await Shop().fill(db), count()
        value = shop._stored[key := shop._names["record_key"]]
        deleted, order = await asyncio.wait_for(db.transact(function), 30)
    assert deleted == 3 and order.code == "new"


@pytest.mark.parametrize("span", [(b"", None), (b"b", b"b\0")])
def test_a_page_that_lacks_a_found_key_is_a_conflict(span):
    footprint = Footprint(100)
    footprint.add_reads({b"b": 7, b"a": 0})
    footprint.add_reads({}, (b"", b"b"))
    footprint.add_reads({}, (b"b\0", None))
    with pytest.raises(TransactionConflict):
        footprint.add_reads({}, span)


async def conflict_once(db, tx):
    if not await tx.get("stock"):
        await db.put_many({"stock": 9, "other": 0})
        await db.delete("other")  # so the next read cannot show the moment of the first (T38)
        await tx.get("other")


async def test_a_task_of_a_failed_attempt_cannot_change_the_next_one(shared_cluster):
    async def late(change):
        await is_repeated.wait()
        await db.transact(lambda other: other.incr("own"))  # its own transactions work, and do not hide its origin
        await settled(change())

    changes = [
        lambda: tx.add("fees", 5),
        lambda: tx.put_many({"fees": 0}),
        lambda: tx.incr("fees"),
        lambda: tx.delete_range(prefix="fees"),
        lambda: tx.table(ORDERS).put(Order(1, "open", 1, "c1")),
        lambda: tx.queue("jobs").put("job"),
        lambda: tx.topic("news").publish("message"),
        lambda: tx.require_lock(db.lock("editor", ttl=600)),
        lambda: tx.abort(),
        lambda: tx.commit(),
    ]
    is_repeated, leftovers = asyncio.Event(), []
    async with async_client(shared_cluster) as db:
        async for attempt in db.transaction():
            async with attempt as tx:
                leftovers = leftovers or [asyncio.create_task(late(change)) for change in changes]
                await conflict_once(db, tx)
                is_repeated.set()
                await late(changes[0])
                await asyncio.create_task(late(changes[0]))
                await asyncio.wait(leftovers)
                await tx.commit()
        assert dict(await settled(db.scan())) == {b"fees": 10, b"own": len(changes) + 2, b"stock": 9}
    assert all("earlier attempt" in str(task.exception()) for task in leftovers)
    assert all("before the loop" in task.exception().hint for task in leftovers)


@pytest.mark.parametrize("form", ["block", "function"])
async def test_a_helper_that_is_handed_each_attempt_keeps_working(shared_cluster, form):
    async def helper():
        while True:
            (await handed.get()).add("fees", 5)
            handed.task_done()

    async def function(tx):
        helpers[:] = helpers or [asyncio.create_task(helper())]
        handed.put_nowait(tx)
        await asyncio.wait_for(handed.join(), 30)
        await conflict_once(db, tx)
        await tx.commit()

    handed, helpers = asyncio.Queue(), []
    async with async_client(shared_cluster) as db:
        if form == "function":
            await db.transact(function)
        else:
            helpers.append(asyncio.create_task(helper()))
            async for attempt in db.transaction():
                async with attempt as tx:
                    await function(tx)
        helpers[0].cancel()
        assert await db.get("fees") == 5


async def test_gathered_queries_do_not_each_copy_the_writes(shared_cluster):
    async def write_and_query(tx, number):
        tx.put(f"late:{number}", 1)
        return await tx.table(ORDERS).index("by_code").get("c1")

    async def peak_bytes(tx):
        tx.put_many({f"early:{number}": 1 for number in range(6000)})
        tracemalloc.start()
        try:
            assert all(await asyncio.gather(*(write_and_query(tx, number) for number in range(100))))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            tx.abort()

    async with async_client(shared_cluster) as db:
        await db.table(ORDERS).put(Order(1, "open", 1, "c1"))
        assert await db.transact(peak_bytes) < 10_000_000  # the copies would take 30 MB


def test_the_past_writes_of_each_moment_equal_a_copy():
    rng = random.Random(1)
    attempt = Attempt(SimpleNamespace(write_bytes_max=None), DEFAULT_LIMITS)
    keys = [b"%d" % number for number in range(30)]
    moments = []
    for number in range(100):
        moments.append((attempt.writes_now(), dict(attempt.footprint.writes)))
        change = BufferedWrite(PUT, b"%d" % number, 0)
        if rng.random() < 0.5:
            attempt.write_one(rng.choice(keys), change)
        else:
            attempt.write(dict.fromkeys(rng.sample(keys, 2), change))
        for past, copy in moments:
            assert past == copy
            assert [*map(past.get, keys)] == [*map(copy.get, keys)]
        moments = [each for each in moments if rng.random() < 0.8]
