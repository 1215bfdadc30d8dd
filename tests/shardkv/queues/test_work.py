"""`work`: the loop that runs a handler for each job."""

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from shardkv import AsyncClient, AuthError, InvalidArgument, LeaseLost, Periodic, RouterUnavailable
from shardkv.queues.aio.background import AsyncWakeup
from shardkv.queues.arguments import to_work_options
from shardkv.queues.blocking.worker import QueueWorker
from tests.shardkv.queues.jobs import WAIT_S, end_leases, numbers
from tests.worlds.waiting import until

pytestmark = pytest.mark.both_forms


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    for twin in "aio", "blocking":
        monkeypatch.setattr(f"shardkv.queues.{twin}.worker.CHECK_INTERVAL_S", 0.005)
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0.005)


@pytest.fixture(autouse=True)
def default_sigterm():
    """Tests that run a server in this process leave its handler behind."""
    earlier = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, earlier)


@contextmanager
def working(work, *arguments, **options):
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work, *arguments, stop=stop, **options)
        try:
            yield stop
        finally:
            stop.set()
        worker.result()


def test_jobs_run_side_by_side_and_end_as_their_handler_does(db, caplog):
    queue = db.queue("q", max_attempts=1)
    together = threading.Barrier(4)

    def handle(job):
        together.wait(WAIT_S)
        if job.payload == "raise":
            raise KeyError("broken")
        if job.payload == "release":
            job.release(delay=3000)
        if job.payload == "commit":
            db.transact(lambda tx: tx.queue("q").finish(job))

    with working(queue.work, handle, concurrency=4):
        queue.put_many(["return", "raise", "release", "commit"])
        until(lambda: numbers(queue) == (0, 1, 0, 1))
    assert queue.dead_letters()[0].error.startswith("KeyError: 'broken'")
    assert [record.getMessage().split()[0] for record in caplog.records] == ["job_failed"]


@pytest.mark.blocking_only
def test_a_stop_waits_for_the_running_job_and_takes_no_other(engine):
    queue = engine.queue("q")
    queue.put_many(range(3))
    stop = threading.Event()

    def handle(job):
        stop.set()
        until(lambda: worker._is_stopping)

    worker = QueueWorker([queue], handle, to_work_options(1, time_limit=None, lease=30, stop=stop, grace=WAIT_S), [])
    worker.run()
    assert [(job.payload, job.interruptions) for job in queue.take_many(9)] == [(1, 0), (2, 0)]


@pytest.mark.blocking_only
def test_no_job_starts_once_the_stop_is_set(engine, monkeypatch):
    monkeypatch.setattr("shardkv.queues.blocking.worker.CHECK_INTERVAL_S", 1)
    queue = engine.queue("q")
    queue.put_many(range(3))
    stop = threading.Event()
    queue.work(lambda job: stop.set(), stop=stop)
    assert [(job.payload, job.interruptions) for job in queue.take_many(9)] == [(1, 0), (2, 0)]


def test_a_job_that_outlasts_the_grace_period_returns_with_its_attempt(engine):
    queue = engine.queue("q", max_attempts=1, max_interruptions=1)
    queue.put("job")
    stop, done = threading.Event(), threading.Event()
    queue.work(lambda job: stop.set() or done.wait(WAIT_S), stop=stop, grace=0.01)
    job = queue.take()
    done.set()
    assert (job.attempt, job.interruptions) == (1, 1)


def test_an_interrupted_job_of_work_with_one_attempt_does_not_run_again(engine):
    queue = engine.queue("q", max_attempts=1)
    queue.put("job")
    stop, done = threading.Event(), threading.Event()
    queue.work(lambda job: stop.set() or done.wait(WAIT_S), stop=stop, grace=0.01)
    done.set()
    assert numbers(queue) == (0, 0, 0, 1)


def test_a_job_of_work_with_one_attempt_returns_after_its_lease_if_interruptions_are_allowed(engine):
    queue = engine.queue("q", max_attempts=1, max_interruptions=10)
    queue.put("job")
    started, done = threading.Event(), threading.Event()
    with working(queue.work, lambda job: started.set() or done.wait(WAIT_S)):
        assert started.wait(WAIT_S)
        end_leases(engine)
        queue._workers().taker._poll_schedule.on_taken(0)  # as a new worker would, it sweeps first
        job = queue.take()
        done.set()
    assert (job.payload, job.interruptions) == ("job", 1)


def test_a_job_fails_at_its_time_limit_and_the_next_one_runs(engine):
    queue = engine.queue("q", max_attempts=1)
    queue.put_many(["stuck", "next"])
    jobs, free = [], threading.Event()

    def handle(job):
        jobs.append(job)
        if job.payload == "stuck":
            free.wait(WAIT_S)

    with working(queue.work, handle, time_limit=0.05):
        until(lambda: len(jobs) == 2 and queue.dead_letters())
    free.set()
    assert queue.dead_letters()[0].error == "TimeoutError: The job has exceeded its time limit of 0.05 s."
    with pytest.raises(LeaseLost):
        engine.transact(lambda tx: tx.queue("q").finish(jobs[0]))


@pytest.mark.blocking_only
def test_a_worker_whose_threads_all_hang_says_so_and_recovers(engine, caplog):
    queue = engine.queue("q", max_attempts=1)
    queue.put_many(range(3))
    free = threading.Event()
    with working(queue.work, lambda job: free.wait(WAIT_S), time_limit=0.01):
        until(lambda: "worker_stuck" in caplog.text)
        assert queue.counts().ready == 1
        free.set()
        until(lambda: not queue.counts().ready)


def test_a_worker_continues_through_an_outage_and_ends_on_a_lasting_error(connect):
    db = connect()
    queue, runs = db.queue("q"), []
    queue.put("job")

    def fail_twice(name):
        errors = [RouterUnavailable("Down.")] * 2

        def call(*arguments, **options):
            if len(errors) == 1:
                delattr(db, name)
            raise errors.pop()

        setattr(db, name, call)

    def refuse(*arguments):
        raise AuthError("No longer allowed.")

    def handle(job):
        runs.append(job.attempt)
        fail_twice("write")
        db._move = refuse

    fail_twice("_move")
    with pytest.raises(AuthError):
        queue.work(handle, stop=threading.Event())
    assert (runs, db.count()) == ([1], 0)


def test_a_job_that_may_kill_its_worker_runs_alone_and_can_then_be_blamed(engine):
    queue = engine.queue("q")
    id = queue.put("suspect")
    for _ in range(2):
        assert queue.take_many(2)
        end_leases(engine)
    suspect = queue.take(lease=600)
    running, company, tokens = set(), {}, {}

    def handle(job):
        running.add(job.payload)
        if job.payload == "long":
            suspect.release()
            until(lambda: (found := queue.find(id)) is None or found.state == "running")
        company[job.payload] = set(running)
        tokens[job.payload] = job._stored.key.split(b":")[3][:1]
        running.remove(job.payload)

    with working(queue.work, handle, concurrency=3):
        queue.put("long")
        until(lambda: len(company) == 2)
    assert (company, tokens) == ({"long": {"long"}, "suspect": {"suspect"}}, {"long": b"t", "suspect": b"s"})


def make_suspects(db, queue, payloads):
    queue.put_many(payloads)
    for _ in range(2):
        assert queue.take_many(len(payloads) + 1)
        end_leases(db)
        queue._workers().taker._poll_schedule.on_taken(0)  # as a new worker would, it sweeps first


def test_many_suspects_run_one_after_the_other_without_a_delay(engine):
    queue, running, company = engine.queue("q"), set(), []
    make_suspects(engine, queue, range(12))

    def handle(job):
        running.add(job.id)
        job.extend()
        company.append(len(running))
        running.remove(job.id)

    with working(queue.work, handle, concurrency=6, lease=3000):
        until(lambda: len(company) == 12)
    assert company == [1] * 12


@pytest.mark.parametrize("lease", [3000, 0.3])
def test_a_suspect_is_alone_in_its_process_but_bars_other_workers_for_one_lease_at_most(engine, lease):
    queue, other, order, served = engine.queue("q"), engine.queue("other"), [], threading.Event()
    make_suspects(engine, queue, ["suspect"])

    def handle(job):
        other.put("other")
        served.wait(0.1 if lease > 1 else WAIT_S)  # with the short lease, it depends on the other queue
        order.append(job.payload)

    with (
        working(other.work, lambda job: order.append(job.payload) or served.set()),
        working(queue.work, handle, lease=lease),
    ):
        until(lambda: len(order) == 2)
    assert order == (["suspect", "other"] if lease > 1 else ["other", "suspect"])


def test_a_cancellation_that_the_worker_has_not_caused_is_a_failure(engine, caplog):
    queue = engine.queue("q", backoff=3000)
    id = queue.put("job")

    def handle(job):
        raise asyncio.CancelledError

    with working(queue.work, handle):
        until(lambda: queue.counts().delayed)
    assert (queue.find(id).attempts, "job_failed" in caplog.text) == (1, True)


@pytest.mark.blocking_only
def test_a_job_that_exits_its_worker_uses_no_attempt_but_goes_behind_the_others(engine):
    queue = engine.queue("q")
    queue.put_many(["exits", "other"])
    with pytest.raises(SystemExit):
        queue.work(lambda job: sys.exit(3), stop=threading.Event())
    assert [(job.payload, job.attempt) for job in queue.take_many(2)] == [("other", 1), ("exits", 1)]


async def test_each_job_has_a_new_context(shared_cluster, keyspace, connect):
    tenant, seen, stop = contextvars.ContextVar("tenant", default=None), [], threading.Event()
    tenant.set("caller")

    def handle(job):
        seen.append(tenant.get())
        tenant.set("earlier job")
        if job.payload == "last":
            stop.set()

    async def handle_async(job):
        handle(job)

    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        await db.queue("q").put_many(["first", "last"] * 2)
        await db.queue("q").work(handle_async, stop=stop)
    stop.clear()
    await asyncio.to_thread(connect().queue("q").work, handle, stop=stop)
    assert seen == [None] * 4


@pytest.mark.blocking_only
def test_a_worker_of_several_queues_puts_the_periodic_jobs_of_each(engine):
    queues, seen = [engine.queue("a"), engine.queue("b")], set()
    periodic = {queue: [Periodic("tick", queue.name, every=0.01)] for queue in queues}
    with working(queues[0].work_any, queues[::-1], lambda job: seen.add((job.queue, job.payload)), periodic=periodic):
        until(lambda: seen == {("a", "a"), ("b", "b")})
    with pytest.raises(InvalidArgument, match="dict from queues"):
        queues[0].work_any(queues, print, periodic=periodic[queues[0]])


def test_a_long_job_does_not_keep_the_others_waiting_for_a_suspect(engine):
    queue = engine.queue("q")
    id = queue.put("suspect")
    for _ in range(2):
        assert queue.take_many(2)
        end_leases(engine)
    suspect, seen = queue.take(lease=600), threading.Event()

    def handle(job):
        if job.payload == "long" and not seen.is_set():
            suspect.release()
            until(lambda: queue.find(id).state != "ready")
            queue.put("other")
            seen.wait(WAIT_S)
        elif job.payload == "other":
            seen.set()

    with working(queue.work, handle, concurrency=2, lease=0.5):
        queue.put("long")
        assert seen.wait(WAIT_S / 2)


@pytest.mark.blocking_only
def test_a_handler_that_returns_a_coroutine_stops_a_blocking_worker_and_fails_no_job(engine):
    queue = engine.queue("q", max_attempts=1)
    queue.put_many(range(3))
    coroutine = asyncio.sleep(0)
    with pytest.raises(InvalidArgument, match="asyncio client"):
        queue.work(lambda job: coroutine, stop=threading.Event())
    coroutine.close()
    assert numbers(queue) == (3, 0, 0, 0)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.blocking_only
def test_the_children_of_a_handler_leave_its_job_alone_and_die_of_sigterm(connect):
    queue, seen = connect().queue("q"), []
    queue.put("job")

    def handle(job):
        for leave in lambda: sys.exit(7), lambda: signal.raise_signal(signal.SIGTERM):
            if (pid := os.fork()) == 0:
                return leave()
            seen.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        job.extend()
        return signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)

    queue.work(handle)
    assert (seen, numbers(queue)) == ([7, -signal.SIGTERM], (0, 0, 0, 0))


def test_workers_put_their_periodic_jobs_and_serve_several_queues(engine):
    queues, seen = [engine.queue("q"), engine.queue("other")], []
    periodic = [Periodic("tick", "tick", every=0.02)]
    with working(queues[0].work, seen.append, periodic=periodic), working(queues[0].work_any, queues, seen.append):
        queues[1].put("other")
        until(lambda: len(seen) > 4 and "other" in [job.payload for job in seen[:]])
    ticks = [job.scheduled_at for job in seen if job.payload == "tick"]
    assert len(set(ticks)) == len(ticks) > 3


def test_a_worker_takes_jobs_while_it_waits_for_its_next_period(engine):
    queue, seen, waits_s = engine.queue("q"), [], [3600, 0.01]
    queue.put_periodic = lambda periodic: waits_s.pop()
    with working(queue.work, seen.append, periodic=[Periodic("tick", every=3600)]):
        until(lambda: not waits_s)
        queue.put("job")
        until(lambda: seen)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"handler": None}, "must be a function"),
        ({"handler": asyncio.sleep}, "asyncio client"),
        ({"handler": lambda job: (yield)}, "generator"),
        ({"concurrency": 0}, "concurrency"),
        ({"time_limit": 0}, "time_limit"),
        ({"stop": True}, "is_set"),
        ({"periodic": ["daily"]}, "Expected a Periodic"),
        ({"periodic": [Periodic("a", {1}, every=1)]}, "pass a codec"),
        ({"periodic": [Periodic("a", every=1), Periodic("a", every=2)]}, "same name"),
    ],
)
@pytest.mark.blocking_only
def test_bad_arguments_are_refused_before_a_job_is_taken(engine, arguments, message):
    with pytest.raises(InvalidArgument, match=message):
        engine.queue("q").work(**{"handler": print} | arguments)


async def test_tasks_are_cancelled_at_their_time_limit_and_with_their_worker(shared_cluster, keyspace, connect):
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        queue, started, cancelled = db.queue("q", max_attempts=1, max_interruptions=1), asyncio.Queue(), asyncio.Queue()

        async def handle(job):
            started.put_nowait(job.payload)
            try:
                await asyncio.sleep(WAIT_S)
            finally:
                cancelled.put_nowait(job.payload)

        stop = asyncio.Event()
        await queue.put("slow")
        worker = asyncio.create_task(queue.work(handle, time_limit=0.01, stop=stop))
        assert (await started.get(), await cancelled.get()) == ("slow", "slow")
        stop.set()
        await worker

        await queue.put("interrupted")
        worker = asyncio.create_task(queue.work(handle, concurrency=2))
        await started.get()
        worker.cancel()
        await asyncio.wait([worker])
        assert worker.cancelled() and cancelled.get_nowait() == "interrupted"
        job = await queue.take(wait=WAIT_S)
        assert (job.attempt, [dead.payload for dead in await queue.dead_letters()]) == (1, ["slow"])
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


async def test_an_asyncio_worker_sleeps_between_periods(shared_cluster, keyspace, connect, monkeypatch):
    waits, wait = Counter(), AsyncWakeup.wait

    async def counted_wait(wakeup, seconds):
        waits[asyncio.current_task()] += seconds > 0.01  # the supervisor's waits are shorter
        await wait(wakeup, seconds)

    monkeypatch.setattr(AsyncWakeup, "wait", counted_wait)
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        queue, stop, checks = db.queue("q"), asyncio.Event(), []

        async def put_periodic(periodic):
            checks.append(periodic)
            if len(checks) == 3:
                stop.set()
            return 0.05

        queue.put_periodic = put_periodic
        await queue.work(print, periodic=[Periodic("tick", every=1)], stop=stop)
    assert max(waits.values()) <= 2 * len(checks)


SIGNALLED = """
import os, sys, time
from shardkv import Client

def handle(job):
    os.kill(os.getpid(), int(sys.argv[3]))
    time.sleep(1)

Client(sys.argv[1], keyspace=sys.argv[2], timeout=60).queue("q").work(handle)
"""


@pytest.mark.long
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, -signal.SIGINT)])
@pytest.mark.blocking_only
def test_a_signal_lets_the_running_job_finish(shared_cluster, keyspace, connect, number, status):
    queue = connect().queue("q")
    queue.put_many(range(2))
    command = [sys.executable, "-c", SIGNALLED, shared_cluster.address, keyspace, str(int(number))]
    ended = subprocess.run(command, capture_output=True, preexec_fn=lambda: signal.signal(number, signal.SIG_DFL))
    assert (ended.returncode, numbers(queue)) == (status, (1, 0, 0, 0))
