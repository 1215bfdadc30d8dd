"""Only a job that fails uses an attempt, and its dead letter says why."""

import asyncio

import pytest

from shardkv import AsyncClient, OutcomeUnknown
from shardkv.queues.failures import CHAIN_LENGTH_MAX, to_error_text
from shardkv.queues.format import decode_job
from tests.shardkv.queues.jobs import WAIT_S, end_leases, numbers
from tests.worlds.waiting import until


def lease_versions(db):
    return {key[-24:].decode(): version for key, _, version in db.scan(prefix="queue:{q}:lease:", with_version=True)}


@pytest.mark.parametrize("reason", [KeyboardInterrupt, SystemExit, asyncio.CancelledError])
def test_an_interrupted_job_keeps_its_place_once_and_its_attempt_but_not_for_ever(engine, reason):
    queue = engine.queue("q", max_attempts=2, backoff=0, max_interruptions=3)
    queue.put_many(["first", "second"])
    seen = []
    while not queue.counts().dead:
        with pytest.raises(reason), queue.take() as job:
            seen.append((job.payload, job.attempt, job.interruptions))
            if job.payload == "second":
                job.finish()
            raise reason
    assert seen == [
        ("first", 1, 0),
        ("first", 1, 1),
        ("second", 1, 0),
        ("first", 1, 2),
        ("first", 1, 3),
        ("first", 2, 3),
    ]
    assert reason.__name__ in queue.dead_letters()[0].error


def test_a_job_waits_one_backoff_from_its_second_interruption(engine):
    queue = engine.queue("q", backoff=3000)
    queue.put("hangs")
    for delayed in 0, 1:
        with pytest.raises(asyncio.CancelledError), queue.take():
            raise asyncio.CancelledError
        assert queue.counts().delayed == delayed
    assert [(job.attempts, job.error) for job in queue.jobs("delayed")] == [(0, "")]


def test_a_job_shows_the_start_of_its_last_error_and_the_oldest_wait_covers_ended_leases(engine):
    queue = engine.queue("q", backoff=0)
    id = queue.put("job")
    queue.take().fail(ValueError("x" * 1000))
    assert queue.find(id).error == "ValueError: " + "x" * 188
    queue.take()
    assert queue.counts().oldest_wait == 0
    end_leases(engine)
    assert queue.counts().oldest_wait > 0


def test_without_interruptions_every_take_uses_an_attempt(engine):
    queue = engine.queue("q", max_attempts=1, max_interruptions=0)
    queue.put_many(range(3))
    with pytest.raises(KeyboardInterrupt), queue.take():
        raise KeyboardInterrupt
    jobs = queue.take_many(2)
    assert [(job.payload, job.attempt) for job in jobs] == [(1, 1), (2, 1)]
    stored = [decode_job(*row) for row in engine.scan(prefix="queue:{q}:run:", with_version=True)]
    assert [job.header.attempts for job in stored] == [1, 1]
    end_leases(engine)
    assert (queue.take(), numbers(queue)) == (None, (0, 0, 0, 3))


TAKES = {
    "take": lambda queue: [queue.take()],
    "take_many": lambda queue: queue.take_many(2),
    "take_any": lambda queue: queue.take_any([queue], 2),
    "take and finish": lambda queue: queue.take_many(2, finish=[queue.take()]),
}


@pytest.mark.parametrize("take", TAKES.values(), ids=TAKES)
@pytest.mark.parametrize(("options", "runs_again"), [({}, False), ({"max_interruptions": 10}, True)])
def test_a_taken_job_with_one_attempt_runs_once_unless_interruptions_are_allowed(engine, take, options, runs_again):
    queue = engine.queue("q", max_attempts=1, **options)
    queue.put_many(range(3))
    jobs = take(queue)
    with pytest.raises(SystemExit), jobs[0]:
        raise SystemExit
    end_leases(engine)
    queue._workers().taker._poll_schedule.on_taken(0)  # as a new worker would, it sweeps first
    engine.queue("q", max_attempts=1, max_interruptions=10).take_many(9)  # it reclaims the rest of the batch
    dead = {letter.id for letter in queue.dead_letters()}
    assert dead == (set() if runs_again else {job.id for job in jobs})


async def test_a_cancelled_job_with_one_attempt_runs_once(shared_cluster, keyspace, connect):
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        queue = db.queue("q", max_attempts=1)
        await queue.put("job")
        with pytest.raises(asyncio.CancelledError):
            async with await queue.take():
                raise asyncio.CancelledError
        assert (await queue.take(), (await queue.counts()).dead) == (None, 1)


def test_only_the_job_that_kills_workers_dies(db):
    queue = db.queue("q", max_attempts=2)
    queue.put_many(range(12))
    done, sizes = [], []
    while jobs := queue.take_many(8):
        sizes.append(len(jobs))
        if any(job.payload == 3 for job in jobs):
            end_leases(db)
            queue._workers().taker._poll_schedule.on_taken(0)  # as a new worker would, it sweeps first
        else:
            done += [job.payload for job in jobs]
            queue.finish_many(jobs)
    assert [(dead.payload, dead.attempts) for dead in queue.dead_letters()] == [(3, 2)]
    assert done == [number for number in range(12) if number != 3]
    assert sizes == [8, 8, *[1] * 10, 3]


def test_the_death_of_a_worker_with_a_batch_leaves_its_jobs_all_their_attempts(engine):
    queue = engine.queue("q", max_attempts=2, backoff=0)
    queue.put("job")
    queue.take_many(2)
    end_leases(engine)
    for attempt in 2, 3:
        job = queue.take()
        assert (job.attempt, job.interruptions) == (attempt, 1)
        job.fail("no")
    assert [dead.attempts for dead in queue.dead_letters()] == [2]


def test_a_kept_job_keeps_the_jobs_that_wait_in_its_batch(engine):
    queue = engine.queue("q")
    ids = queue.put_many(range(4))
    jobs = queue.take_many(4, lease=0.1)
    jobs[0].extend(600)
    del jobs[3]
    with jobs[0]:
        before = lease_versions(engine)
        until(lambda: ids[3] not in lease_versions(engine))
        until(lambda: all(lease_versions(engine).get(id, 0) > before.get(id, 0) for id in ids[1:3]))
    until(lambda: not lease_versions(engine))


def test_a_worker_that_finishes_jobs_keeps_the_rest_of_its_batch(engine):
    queue = engine.queue("q")
    ids = queue.put_many(range(2))
    first, second = queue.take_many(2, lease=0.01)
    second._lease_s = 600
    until(lambda: not lease_versions(engine))
    first.finish()
    assert list(lease_versions(engine)) == ids[1:]


def test_a_take_skips_the_jobs_in_finish_that_have_failed(db):
    queue = db.queue("q", backoff=3000)
    queue.put_many(range(3))
    jobs = queue.take_many(2)
    jobs[0].fail("no")
    assert [job.payload for job in queue.take_many(2, finish=jobs)] == [2]
    assert numbers(queue) == (0, 1, 1, 0)


def test_a_take_with_an_unknown_outcome_gives_its_job_back(connect):
    db = connect()
    move = db._move

    def lose_answer(*arguments):
        del db._move
        move(*arguments)
        raise OutcomeUnknown("The answer is lost.")

    queue = db.queue("q", max_attempts=1)
    queue.put("job")
    db._move = lose_answer
    with pytest.raises(OutcomeUnknown):
        queue.take(lease=600)
    assert queue.take(wait=WAIT_S).attempt == 1


@pytest.mark.parametrize("step", ["apply_each", "jobs_at", "payloads_of"])
def test_a_take_that_fails_after_its_second_write_gives_its_job_back(connect, step):
    queue = connect().queue("q", max_attempts=1, max_interruptions=0)
    queue.put("job")
    store = queue._workers().taker.store

    def lose_answer(*arguments, **options):
        delattr(store, step)
        getattr(store, step)(*arguments, **options)
        raise OutcomeUnknown("The answer is lost.")

    setattr(store, step, lose_answer)
    with pytest.raises(OutcomeUnknown):
        queue.take(lease=600)
    assert queue.take(wait=WAIT_S).attempt == 1


async def test_a_cancelled_take_gives_its_job_back(shared_cluster, keyspace, connect):
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        move = db._move

        async def cancel_after(*arguments):
            del db._move
            await move(*arguments)
            raise asyncio.CancelledError

        queue = db.queue("q", max_attempts=1)
        await queue.put("job")
        db._move = cancel_after
        with pytest.raises(asyncio.CancelledError):
            await queue.take(lease=600)
        assert (await queue.take(wait=WAIT_S)).attempt == 1


def raised(error, *, cause=None, context=None):
    try:
        raise error
    except type(error):
        error.__context__ = context
        if cause is not None:
            error.__cause__ = cause
        return error


def test_an_error_text_has_causes_and_members_with_their_tracebacks():
    root = raised(OSError("expired"), context=raised(KeyError("earlier")))
    group = raised(ExceptionGroup("two", [raised(ValueError("a"), cause=root), raised(TypeError("b"))]))
    text = to_error_text(raised(RuntimeError("upload"), cause=group, context=raised(Exception("hidden"))))
    assert [line for line in text.splitlines() if not line.startswith(" ")] == [
        "RuntimeError: upload",
        "Caused by ExceptionGroup: two (2 sub-exceptions)",
        "Member 1 of 2: ValueError: a",
        "Caused by OSError: expired",
        "While handling KeyError: 'earlier'",
        "Member 2 of 2: TypeError: b",
    ]
    assert text.count("in raised") == 6


def test_long_and_circular_chains_stay_short_and_keep_their_root():
    error = root = raised(OSError("root"))
    for _ in range(90):
        error = raised(RuntimeError("x" * 10_000), cause=error)
    root.__cause__ = error
    text = to_error_text(error)
    assert len(text) <= CHAIN_LENGTH_MAX and "Caused by OSError: root" in text
    assert to_error_text(ExceptionGroup("many", [OSError(n) for n in range(10**4)])).endswith("are left out.")
