"""Workers on several clients of a cluster: their rivalry, clocks, sleep and forks, and asyncio."""

import asyncio
import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from shardkv import Admin, AsyncClient, AsyncQueue, ClientClosed, InvalidArgument, LeaseLost, Overloaded
from shardkv.errors import OutcomeUnknown
from tests.shardkv.queues.jobs import LARGE, WAIT_S, count_calls, end_leases, numbers
from tests.worlds.waiting import until

pytestmark = pytest.mark.both_forms

HOUR_US = 3600 * 10**6


def shift_clock(monkeypatch, offset_us):
    for twin, module in product(["aio", "blocking"], ["job", "lookups", "queue", "store", "taker"]):
        monkeypatch.setattr(f"shardkv.queues.{twin}.{module}.wall_us", lambda: time.time_ns() // 1000 + offset_us)


def test_rivals_take_each_job_once(connect):
    connect().queue("q").put_many(range(300))

    def drain(count):
        queue, taken = connect().queue("q"), []
        while jobs := queue.take_many(count, lease=600):
            taken += [job.payload for job in jobs]
            queue.finish_many(jobs)
        return taken

    with ThreadPoolExecutor(4) as pool:
        assert sorted(number for taken in pool.map(drain, [1, 1, 7, 20]) for number in taken) == [*range(300)]


def test_the_options_of_a_client_do_not_change_payloads(connect):
    payloads = [b"\xff", "text", {"a": 1}]
    for options in {"codec": "msgpack"}, {"decode_responses": True}:
        db = connect(**options)
        db.transact(lambda tx: tx.queue("q").put_many(payloads))
        connect().queue("q").put_many(payloads)
        assert [job.payload for job in db.queue("q").take_many(9)] == payloads * 2


def test_a_worker_whose_clock_is_an_hour_ahead_takes_no_leased_job(connect, monkeypatch):
    queue = connect().queue("q")
    queue.put_many(["held", "free"])
    held = queue.take(lease=600)
    shift_clock(monkeypatch, HOUR_US)
    assert [job.payload for job in connect().queue("q").take_many(9, lease=0.02)] == ["free"]
    shift_clock(monkeypatch, 0)
    assert queue.take(wait=WAIT_S).payload == "free"  # its own leases are not an hour longer
    held.finish()


def test_no_clock_hides_a_ready_job(connect, monkeypatch):
    shift_clock(monkeypatch, HOUR_US)
    connect().queue("q").put("job")
    shift_clock(monkeypatch, -HOUR_US)
    assert connect().queue("q").take().payload == "job"


def test_the_oldest_wait_covers_all_priorities_and_due_jobs(connect, monkeypatch):
    queue = connect().queue("q")
    assert queue.counts() == ("q", 0, 0, 0, 0, 0)
    for hours, options in (1, {"priority": 9}), (2, {"priority": 3}), (3, {"delay": 1}):
        shift_clock(monkeypatch, -hours * HOUR_US)
        queue.put("job", **options)
        shift_clock(monkeypatch, 0)
        assert round(queue.counts().oldest_wait / 3600) == hours


def test_a_busy_worker_needs_two_requests_for_a_job(connect):
    db = connect()
    db.queue("q").put_many(range(64))
    calls = count_calls(db, "_move", "scan", "write", "get", "get_many", "watch")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.queues.poll_schedule.SWEEP_INTERVAL_S", 600)
        queue = db.queue("q")
        for _ in range(64):
            with queue.take(lease=600):
                pass
    assert calls == {"_move": 64, "write": 64, "scan": 1}


def test_a_take_finishes_the_last_job_in_the_same_write(connect):
    db = connect()
    queue = db.queue("q")
    queue.put_many(range(6))
    calls, job, taken = count_calls(db, "_move", "write"), None, []
    while job := queue.take(finish=job):
        taken.append(job.payload)
    assert (taken, calls, db.count()) == ([*range(6)], {"_move": 7}, 0)


def test_a_take_that_cannot_finish_its_job_takes_nothing(connect):
    db = connect()
    db.queue("q").put_many(range(3))
    late = db.queue("q").take()
    end_leases(db)
    assert len(connect().queue("q").take_many(3, lease=600)) == 3
    db.queue("q").put("next")
    with pytest.raises(LeaseLost):
        db.queue("q").take(finish=late)
    assert numbers(db.queue("q")) == (1, 0, 3, 0)


@pytest.mark.long
def test_idle_workers_share_a_watch_and_send_nothing(connect):
    db = connect()
    calls = count_calls(db, "_move", "scan", "write", "watch")
    connect().queue("q").put("later", delay=3000)
    with ThreadPoolExecutor(5) as pool:
        takes = [pool.submit(db.queue("q").take, wait=None) for _ in range(5)]
        until(lambda: calls["_move"] > 5 and calls["watch"])
        time.sleep(3)  # past the sweep that follows the start of a watch
        before = calls.copy()
        time.sleep(3)
        assert (calls, calls["watch"]) == (before, 1)
        connect().queue("q").put_many(range(5))
        assert sorted(take.result(WAIT_S).payload for take in takes) == [*range(5)]


@pytest.mark.parametrize("delay", [0, 0.05])
def test_the_put_of_another_client_wakes_a_worker(connect, delay):
    db = connect()
    calls = count_calls(db, "_move")
    with ThreadPoolExecutor() as pool:
        take = pool.submit(db.queue("q").take, wait=None)
        until(lambda: db._transport.watches and calls["_move"] >= 2)
        connect().queue("q").put("job", delay=delay)
        assert take.result(WAIT_S).payload == "job"


def test_a_worker_without_a_watch_polls(connect, caplog, monkeypatch):
    def refuse(**options):
        raise Overloaded("Too many watches.")

    db = connect()
    monkeypatch.setattr(db, "watch", refuse)  # if it stayed, the listener would log a refusal in a later test
    with ThreadPoolExecutor() as pool:
        take = pool.submit(db.queue("q").take, wait=WAIT_S)
        until(lambda: "queue_not_watched" in caplog.text)
        connect().queue("q").put("job")
        assert take.result().payload == "job"


def test_empty_queues_cost_a_waiting_worker_no_requests_and_no_threads(connect):
    db, producer = connect(), connect()
    queues = [db.queue(f"tenant-{number}") for number in range(300)]
    calls = count_calls(db, "_move", "scan", "watch")
    for number in 299, 7:
        producer.queue(f"tenant-{number}").put("early")
    assert [queues[0].take_any(queues, wait=WAIT_S)[0].queue for _ in range(2)] == ["tenant-7", "tenant-299"]
    with ThreadPoolExecutor() as pool:
        for number in 150, 0:
            take = pool.submit(queues[0].take_any, queues, wait=WAIT_S)
            until(lambda: db._transport.watches)
            producer.queue(f"tenant-{number}").put("late", delay=number / 3000)
            assert take.result()[0].queue == f"tenant-{number}"
    assert calls["watch"] == 1 and calls.total() < 100


def test_workers_of_many_single_queues_share_a_watch(connect):
    db = connect()
    with ThreadPoolExecutor(12) as pool:
        takes = [pool.submit(db.queue(name).take, wait=WAIT_S) for name in "abcdefghijkl"]
        until(lambda: len(db._transport.watches) >= 5)
        connect().transact(lambda tx: [tx.queue(name).put(name) for name in "abcdefghijkl"])
        assert "".join(take.result().payload for take in takes) == "abcdefghijkl"
    assert len(db._transport.watches) <= 5


def test_a_cluster_that_refuses_the_move_is_served_without_it(connect):
    def refuse(*arguments):
        refusals.append(1)
        raise InvalidArgument("A write has an operation of an unknown kind.")

    db, refusals = connect(), []
    db._move = refuse
    db.queue("q").put("late", delay=1e-6)
    db.queue("q").put("urgent", delay=1e-6, priority=1)
    queue = db.queue("q")
    assert [queue.take().payload, queue.take().payload, queue.take(), len(refusals)] == ["urgent", "late", None, 1]


def test_closing_the_client_ends_every_wait(connect):
    db = connect()
    with ThreadPoolExecutor() as pool:
        takes = [pool.submit(db.queue("q").take, wait=None) for _ in range(3)]
        until(lambda: db._transport.watches)
        db.close()
        # A take that is not waiting yet may have a write in flight.
        assert {type(take.exception(WAIT_S)) for take in takes} <= {ClientClosed, OutcomeUnknown}


@pytest.mark.blocking_only
def test_one_thread_renews_many_leases_in_one_write(connect):
    db = connect()
    db.queue("q").put_many(range(50))
    jobs, before = db.queue("q").take_many(50, lease=0.3), set(threading.enumerate())
    for job in jobs:
        job.keep()
    started = [thread.name for thread in set(threading.enumerate()) - before]
    assert started.count("shardkv-queue-leases") == 1

    def are_renewed_together():
        rows = list(db.scan(prefix="queue:{q}:lease:", with_version=True))
        return len(rows) == 50 and {version for _, _, version in rows} == {rows[0][2]} != {jobs[0]._stored.version}

    until(are_renewed_together)


def test_a_kept_job_learns_that_it_is_lost(connect):
    db = connect()
    db.queue("q").put("job")
    job = db.queue("q").take(lease=0.1)
    assert connect().queue("q").take(wait=WAIT_S, lease=600)  # before the renewals start, which it would have to outrun
    assert "lost" not in repr(job)
    job.keep()
    until(lambda: "lost" in repr(job))
    with pytest.raises(LeaseLost, match="is lost"):
        job.check()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.blocking_only
def test_a_forked_child_waits_and_renews_on_its_own(connect):
    db = connect()
    queue = db.queue("q")
    queue.put("parent")
    with queue.take(lease=600):
        assert queue.take(wait=0.01) is None
        if (pid := os.fork()) == 0:
            try:
                threading.Timer(0.05, db.transact, [lambda tx: tx.queue("q").put("child")]).start()
                with queue.take(wait=WAIT_S, lease=0.1) as job:
                    held_until = job._held_until
                    until(lambda: job._held_until > held_until)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
    assert db.count() == 0


def test_a_queue_works_across_the_shards_of_a_range_keyspace(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace("split-queue", partition="range", split_at=["queue:{q}:m", "queue:{q}:s"])
    with shared_cluster.client(keyspace="split-queue", timeout=60) as db:
        queue = db.queue("q", max_attempts=1, max_interruptions=10)
        queue.put_many([LARGE, "small"])
        late = queue.take_many(2, lease=0.02)
        until(lambda: queue.counts().running == 0)
        large, small = queue.take_many(2)
        with pytest.raises(LeaseLost):
            late[0].finish()
        small.extend()
        small.fail("no")
        assert (large.payload, numbers(queue)) == (LARGE, (0, 0, 1, 1))
        large.finish()
        assert (queue.purge_dead(), db.count()) == (1, 0)


async def test_tasks_wait_retry_and_finish_in_transactions(shared_cluster, keyspace, connect):
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        queue = db.queue("q", backoff=0)

        async def count(tx, job):
            await tx.queue("q").finish(job)
            tx.add("sum", job.payload)

        async def work():
            async with await queue.take(wait=WAIT_S) as job:
                if job.payload == 7 and job.attempt == 1:
                    raise KeyError
                await db.transact(count, job)

        workers = asyncio.gather(*(work() for _ in range(41)), return_exceptions=True)
        await asyncio.to_thread(connect().queue("q").put_many, range(40))
        assert Counter(map(type, await workers)) == {type(None): 40, KeyError: 1}
        assert (await db.get("sum"), await db.queue_names()) == (b"780", [])


async def test_a_task_renews_its_lease_and_a_cancelled_waiter_leaves_the_line(shared_cluster, keyspace, connect):
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        queues = [db.queue("other"), db.queue("q")]
        first = asyncio.ensure_future(queues[1].take(wait=None))
        assert await queues[1].take(wait=0.02) is None
        second = asyncio.ensure_future(AsyncQueue.take_any(queues, wait=WAIT_S, lease=0.1))
        first.cancel()
        await asyncio.to_thread(connect().queue("q").put, "job")
        async with (await second)[0] as job:
            held_until = job._held_until
            await asyncio.to_thread(until, lambda: job._held_until > held_until)
        assert await db.count() == 0


async def test_a_finish_without_await_commits_nothing(shared_cluster, keyspace, connect):
    async def forgetful(tx, job):
        tx.queue("q").finish(job)
        tx.add("effects")

    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        await db.queue("q").put("job")
        with pytest.raises(InvalidArgument, match=r"queue\(...\).finish\(\) was not awaited"):
            await db.transact(forgetful, await db.queue("q").take())
        assert await db.get("effects") is None


def test_lost_jobs_do_not_cost_a_write_each(connect):
    db = connect()
    queue = db.queue("q")
    queue.put_many(range(60))
    jobs = queue.take_many(60, lease=600)
    db.transact(lambda tx: [tx.queue("q").finish(job) for job in jobs[:50]])
    calls = count_calls(db, "write")
    with pytest.raises(LeaseLost) as caught:
        queue.finish_many(jobs)
    assert caught.value.detail["ids"] == [job.id for job in jobs[:50]]
    assert (calls["write"], db.count()) == (2, 0)


@pytest.mark.blocking_only
def test_a_purge_ends_although_a_producer_continues(connect):
    queue = connect().queue("q")
    queue.put_many(range(3))

    def produce(purged):
        assert purged < 20, "it follows the producer"
        queue.put("later")

    assert queue.purge_waiting(on_progress=produce) == 3


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.blocking_only
def test_a_forked_child_keeps_a_job_that_its_parent_has_taken(connect):
    db = connect()
    db.queue("q").put_many(["parent", "child"])
    own, handed_over = db.queue("q").take_many(2, lease=600)
    with own:
        if (pid := os.fork()) == 0:
            try:
                handed_over.extend(0.1)
                with handed_over:
                    held_until = handed_over._held_until
                    until(lambda: handed_over._held_until > held_until, timeout_s=10)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
    assert db.count() == 0


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.blocking_only
def test_the_exit_of_a_forked_child_does_not_fail_the_job_of_its_parent(connect):
    db, parent = connect(), os.getpid()
    db.queue("q").put("job")
    try:
        with db.queue("q").take(lease=600):
            if (pid := os.fork()) == 0:
                raise SystemExit
            os.waitpid(pid, 0)
    finally:
        if os.getpid() != parent:
            os._exit(0)
    assert db.count() == 0
