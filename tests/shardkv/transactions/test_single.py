"""Blocks that run only once: `with db.transaction()`, and a loop that cannot repeat."""

import asyncio
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass

import pytest

from shardkv import AsyncClient, InvalidArgument, Table, TransactionConflict


@dataclass
class User:
    id: int
    name: str
    city: str = ""


@pytest.fixture
def async_db(shared_cluster):
    return AsyncClient(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), timeout=60)


def test_a_block_commits_unless_it_fails_or_aborts(db):
    with db.transaction() as tx:
        tx.add("ended")
    with db.transaction() as tx:
        tx.add("committed")
        tx.commit()
    with db.transaction() as tx:
        tx.add("aborted")
        tx.abort()
    with pytest.raises(KeyError), db.transaction() as tx:
        tx.add("failed")
        raise KeyError
    assert dict(db.scan()) == {b"committed": 1, b"ended": 1}


@pytest.mark.parametrize("catches", [False, True])
def test_a_conflict_is_raised(db, catches):
    reports = []
    with pytest.raises(TransactionConflict) as raised, db.transaction(on_attempt=reports.append) as tx:
        tx.put("order", tx.incr("stock"))
        db.put("stock", 7)
        if catches:
            with suppress(TransactionConflict):
                tx.commit()
    assert (raised.value.detail["key"], raised.value.detail["attempts"]) == (b"stock", 1)
    assert [report.outcome for report in reports] == ["conflict"]
    assert dict(db.scan()) == {b"stock": 7}


def test_a_caller_that_is_alone_meets_no_conflict(db):
    table = Table("users", User, key="id", unique={"name": "name"}, indexes={"city": "city"})
    for number in range(20):
        with db.transaction() as tx:
            users = tx.table(table)
            assert users.count() == users.index("city").count("") == number
            assert users.index("name").get(str(number)) is None
            users.put(User(number, str(number)))
            tx.queue("welcome").put(number)
    for _ in range(20):
        with db.transaction() as tx:
            for key in "abcdef":
                tx.add(key)
    assert db.get("f") == 20


def test_calls_on_the_client_are_no_part_of_a_block(db):
    with db.transaction() as tx:
        assert db.get("inner") is None and not list(db.scan(prefix="inner"))
        with db.transaction() as inner:
            inner.put("inner", 1)
        assert db.get("inner") == 1
        tx.put("outer", 2)
    assert db.get("outer") == 2


async def test_an_asyncio_block(async_db):
    async with async_db as db:
        async with db.transaction() as tx:
            await tx.incr("stock")
        with pytest.raises(TransactionConflict):
            async with db.transaction() as tx:
                await tx.incr("stock", 100)
                await db.incr("stock")
        with pytest.raises(InvalidArgument, match="not awaited"):
            async with db.transaction() as tx:
                tx.delete("stock")
                tx.incr("orders")
        assert await db.get("stock") == b"2"


@pytest.mark.parametrize("keys", [[], ["user"]])
def test_a_loop_in_a_context_manager_reports_its_conflict(db, keys):
    @contextmanager
    def transaction():
        for attempt in db.transaction():
            with attempt as tx:
                tx.get_many(keys)
                yield tx
                tx.commit()

    with pytest.raises(TransactionConflict, match="cannot be repeated"), transaction() as tx:
        tx.incr("stock")
        db.put("stock", 7)
    assert db.incr("stock") == 8


async def test_a_loop_in_an_asyncio_context_manager_reports_its_conflict(async_db):
    @asynccontextmanager
    async def transaction():
        async for attempt in db.transaction():
            async with attempt as tx:
                await tx.get("user")
                yield tx

    async with async_db as db:
        with pytest.raises(TransactionConflict, match="cannot be repeated"):
            async with transaction() as tx:
                await tx.incr("stock")
                await db.incr("stock")
                await tx.commit()


def test_a_conditional_yield_reports_its_conflict(db):
    @contextmanager
    def transaction():
        for attempt in db.transaction():
            with attempt as tx:
                if not tx.exists("closed"):
                    yield tx
                tx.commit()

    with pytest.raises(TransactionConflict, match="cannot be repeated"), transaction() as tx:
        tx.incr("stock")
        db.put("stock", 7)


async def test_a_context_manager_repeats_the_blocks_that_do_not_yield_again(async_db):
    async def count(tx, key):
        if await tx.incr(key) == 1:
            await db.put(key, "7")

    @asynccontextmanager
    async def counting(is_on):
        if is_on:
            async for attempt in db.transaction():
                async with attempt as tx:
                    await count(tx, "around")
                    if await tx.get("around") == b"1":
                        yield
                    await tx.commit()
            async for attempt in db.transaction():
                async with attempt as tx:
                    await count(tx, "after")
                    await tx.commit()
        else:
            yield

    async with async_db as db:
        async with counting(is_on=True):
            pass
        assert await db.get_many(["around", "after"]) == {"around": b"8", "after": b"8"}


@pytest.mark.parametrize("own_error", [None, KeyError])
async def test_a_task_group_does_not_hide_a_conflict(async_db, own_error):
    async with async_db as db:
        with pytest.raises(ExceptionGroup if own_error else TransactionConflict):
            async with db.transaction() as tx, asyncio.TaskGroup() as tasks:
                await tx.incr("stock")
                await db.put_many({"stock": "7", "price": "1"})
                try:
                    await tasks.create_task(tx.get("price"))
                finally:
                    if own_error:
                        raise own_error


def test_another_generator_may_repeat_its_block_and_stop_early(db):
    def sums():
        for attempt in db.transaction():
            with attempt as tx:
                yield tx.incr("stock")
                tx.commit()

    with closing(sums()) as each:
        assert next(each) == 1
        db.put("stock", 7)
        assert next(each) == 8
