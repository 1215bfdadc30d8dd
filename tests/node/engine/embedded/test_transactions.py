"""What is special about the transactions of an engine: groups of writes, and reservations."""

import gc
import itertools
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import StoreClosed
from shardkv_node.engine import Engine
from shardkv_node.engine.embedded import reservations
from tests.worlds.waiting import until


@pytest.fixture
def engine(tmp_path):
    with Engine.open(tmp_path, workers=0, durability="os") as opened:
        yield opened


@pytest.fixture
def threads():
    with ThreadPoolExecutor(4) as pool:
        yield pool


def in_one_group(engine, threads, *calls):
    """Run calls so that their writes form one group, in this order. Returns their results."""
    commits, running = engine._commits, []
    with engine._mutex:
        commits._pauses += 1
    for call in calls:
        running.append(threads.submit(call))
        until(lambda: len(commits._queue) == len(running))
    with engine._mutex:
        commits._pauses -= 1
        commits._pass_on()
    return [one.result() for one in running]


def test_a_commit_sees_the_writes_ahead_of_it_in_its_group(engine, threads):
    def count(tx):
        tx.put("count", str(found := tx.count(prefix="seat:")))
        return found

    def add():
        engine.transact(lambda tx: tx.add("n", 10), timeout=60)

    calls = (lambda: engine.put("seat:1", "x"), lambda: engine.transact(count, timeout=60))
    assert in_one_group(engine, threads, *calls)[1] == 1
    assert (
        in_one_group(engine, threads, lambda: engine.put("n", "1", ttl=10**6), add, add, lambda: engine.incr("n"))[3]
        == 22
    )
    assert 10**5 < engine.ttl("n") <= 10**6


def test_other_threads_wait_from_the_third_attempt_on(engine, threads, monkeypatch):
    monkeypatch.setattr(reservations, "RESERVATION_S", 600)
    writes = []

    def function(tx):
        number = tx.incr("n")
        writes.append(threads.submit(engine.put, b"n", b"%d" % (100 * (len(writes) + 1))))
        until(lambda: writes[-1].done() or len(engine._commits.reservations.queue) == 2)
        engine.put("own", "passes")
        return number

    assert engine.transact(function, timeout=600) == 201
    writes[-1].result()
    assert len(writes) == 3 and engine.get("n") == b"300" and not engine._commits.reservations.queue


def test_a_reservation_runs_out(engine, threads, monkeypatch):
    monkeypatch.setattr(reservations, "RESERVATION_S", 0.01)
    seen = []

    def function(tx):
        seen.append(tx.incr("n"))
        if len(seen) < 4:
            threads.submit(engine.incr, "n").result()

    engine.transact(function, timeout=600)
    assert seen == [1, 2, 3, 4]


def test_no_attempt_leaves_a_snapshot_or_a_reservation(engine, threads):
    runs = []

    def function(tx):
        runs.append(tx.incr("n"))
        if len(runs) == 3:
            raise KeyboardInterrupt
        threads.submit(engine.incr, "n").result()

    with pytest.raises(KeyboardInterrupt):
        engine.transact(function, timeout=600)
    assert not engine._store._snapshots and not engine._commits.reservations.queue


def is_interrupted(run, *, at_call):
    """Run with a SIGINT at the start of its n-th Python call, where the interpreter handles signals."""
    calls = itertools.count()

    def on_call(frame, event, argument):
        if next(calls) == at_call and frame.f_code.co_name != "__del__":
            signal.raise_signal(signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        sys.settrace(on_call)
        run()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(None)
        signal.signal(signal.SIGINT, before)
    return False


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("is_loop", [False, True])
def test_ctrl_c_at_any_moment_leaves_no_snapshot(engine, is_loop):
    def read():
        if not is_loop:
            engine.transact(lambda tx: tx.get("n"))
            return
        for attempt in engine.transaction():
            with attempt as tx:
                tx.get("n")

    interrupts = 0
    for at_call in range(400):
        interrupts += is_interrupted(read, at_call=at_call)
        if is_loop:  # nothing of shardkv surrounds the block, so the next transaction cleans up
            gc.collect(1), read()
        assert engine.stats()["snapshots"] == 0, at_call
    assert 30 < interrupts < 390


def test_a_closed_engine_refuses_the_commit(engine):
    with pytest.raises(StoreClosed):
        engine.transact(lambda tx: (tx.incr("n"), engine.close()))


def test_a_commit_survives_a_restart(tmp_path):
    with Engine.open(tmp_path, workers=0) as engine:
        engine.put("gone", "x")
        engine.transact(lambda tx: (tx.add("n", 5, ttl_if_new=10**6), tx.put("a", "b"), tx.delete("gone")))
    with Engine.open(tmp_path, workers=0) as engine:
        assert list(engine.scan()) == [(b"a", b"b"), (b"n", b"5")] and engine.ttl("n") <= 10**6 < engine.ttl("a")
