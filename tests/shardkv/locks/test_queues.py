"""The order of waiters, with time as an argument."""

import random

from shardkv.locks import queues as lock_queues
from shardkv.locks.queues import ASK_INTERVAL_S, GRACE_S, LockQueues


def test_a_free_lock_without_waiters_leaves_no_trace():
    queues = LockQueues()
    assert queues.ask("l", b"a", 0, is_free=True, now=0) == 0 and queues.first("l") is None


def test_the_oldest_waiter_is_first_whenever_it_asks():
    queues, rng = LockQueues(), random.Random(1)
    ages = rng.sample(range(100), 100)
    for age in ages:
        queues.ask("l", b"%d" % age, age, is_free=False, now=0)
    assert [queues.ask("l", b"%d" % age, 0, is_free=False, now=1) for age in ages] == [100 - age for age in ages]
    for age in ages:
        queues.leave("l", b"%d" % age, is_free=False)
    assert not queues._queues and not queues._waiters


def test_silent_waiters_are_dropped_together_once_the_lock_stays_free():
    queues = LockQueues()
    for number, waiter in enumerate([b"frozen", b"dead", b"alive"]):
        queues.ask("l", waiter, 0, is_free=False, now=number)
    assert queues.ask("l", b"alive", 0, is_free=False, now=10) == 3
    assert queues.ask("l", b"alive", 0, is_free=True, now=20) == 3
    assert queues.ask("l", b"alive", 0, is_free=True, now=20 + GRACE_S) == 1
    assert queues.ask("l", b"frozen", 30, is_free=False, now=30) == 1


def test_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(lock_queues, "WAITERS_MAX", 10)
    queues = LockQueues()
    for lock in range(30):
        queues.ask(lock, b"a", 0, is_free=False, now=0)
    assert len(queues._queues) == 10
    queues.ask("other", b"a", 0, is_free=True, now=3 * ASK_INTERVAL_S)
    assert not queues._queues and not queues._waiters
