"""A program can find out why its transaction was slow."""

import logging
from types import SimpleNamespace

import pytest

from shardkv import AsyncClient, AttemptReport, InvalidArgument, TransactionConflict
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transactions.backend import immediately
from shardkv.transactions.blocking import drive
from shardkv.transactions.footprint import changed
from shardkv.transactions.retries import Retries


def outcomes(attempts):
    return [(each.number, each.outcome, each.key) for each in attempts]


def overtaken_once(tx, db):
    if not tx.get("stock"):
        db.put("stock", 9)
    tx.put("sold", 1)


def test_each_attempt_is_reported_with_its_key(db):
    attempts = []
    db.transact(overtaken_once, db, on_attempt=attempts.append)
    assert outcomes(attempts) == [(1, "conflict", b"stock"), (2, "success", None)]


async def test_a_conflict_before_the_commit_is_reported_and_logged(shared_cluster, caplog):
    caplog.set_level(logging.DEBUG, "shardkv.transactions")
    attempts = []
    async with AsyncClient(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), timeout=60) as db:
        async for attempt in db.transaction(on_attempt=attempts.append):
            async with attempt as tx:
                if not await tx.get("a\n"):
                    await db.put_many({"a\n": "1", "b": "1"})
                await tx.get("b")
    assert outcomes(attempts) == [(1, "conflict", b"a\n"), (2, "success", None)]
    [record] = [each for each in caplog.records if each.name == "shardkv.transactions"]
    assert record.levelname == "DEBUG"
    assert record.message.startswith(r"transaction_conflict attempt=1 key=b'a\n' seconds=")


def test_a_call_that_fails_reports_its_last_attempt(db):
    def too_late(tx):
        loop._retries._deadline = 0
        overtaken_once(tx, db)

    attempts = []
    with pytest.raises(ZeroDivisionError):
        db.transact(lambda tx: 1 / 0, on_attempt=attempts.append)
    with pytest.raises(InvalidArgument, match="without a commit"):
        for attempt in db.transaction(on_attempt=attempts.append):
            with attempt as tx:
                tx.put("a", 1)
    loop = db.transaction(on_attempt=attempts.append)
    with pytest.raises(TransactionConflict):
        loop.run(too_late)
    assert outcomes(attempts) == [(1, "error", None), (1, "error", None), (1, "conflict", b"stock")]


def test_a_faulty_callback_does_not_hide_a_commit(db, caplog):
    async def never_awaited(report): ...

    for wrong in ([], never_awaited):
        with pytest.raises(InvalidArgument, match="on_attempt must be"):
            db.transact(lambda tx: tx.incr("a"), on_attempt=wrong)
    assert db.transact(lambda tx: tx.incr("a"), on_attempt=lambda report: 1 / 0) == 1
    assert "ZeroDivisionError" in caplog.text


def test_the_wait_for_a_turn_counts_apart_from_the_function():
    def reserve(*_):
        clock.now += 5
        return immediately(result=True)

    clock = SimpleNamespace(now=100)
    backend = SimpleNamespace(write_bytes_max=None, reserve=reserve, release=lambda: immediately(None))
    retries = Retries(backend, DEFAULT_LIMITS, 60, lambda: clock.now)
    reports = []
    for seconds, conflict in ((2, changed(b"k")), (3, None)):
        drive(retries.begin(), None).conflict = conflict
        clock.now += seconds
        drive(retries.end(conflict), None)
        reports.append(retries.report(conflict))
    assert reports == [AttemptReport(1, "conflict", 2, 0, b"k"), AttemptReport(2, "success", 3, 5, None)]
