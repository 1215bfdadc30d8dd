"""What a queue does on both a client and an engine."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from shardkv import InvalidArgument, LeaseLost, Queue, ValueTooLarge
from shardkv.queues import job_changes
from tests.shardkv.queues.jobs import LARGE, WAIT_S, end_leases, numbers
from tests.worlds.waiting import until


def test_jobs_come_in_order_and_leave_no_keys(db):
    queue = db.queue("mail")
    ids = [queue.put("first"), *queue.put_many(range(100)), queue.put(LARGE)]
    first = queue.take()
    assert (first.id, first.payload, first.attempt, first.queue) == (ids[0], "first", 1, "mail")
    assert numbers(queue) == (101, 0, 1, 0)
    rest = queue.take_many(60) + queue.take_many(60)
    assert [job.id for job in rest] == ids[1:]
    assert [job.payload for job in rest] == [*range(100), LARGE]
    assert queue.take() is None
    assert db.queue_names() == ["mail"]
    first.finish()
    queue.finish_many(rest)
    assert (db.count(), db.queue_names()) == (0, [])


def test_payloads_come_back_as_they_were_put(db):
    payloads = [b"", "", b"\xff\n\0", "é\n{}", None, 0, 2**70, 1.5, False, [], {"a": [1, None]}, "ü" * 5000, [1] * 5000]
    db.queue("any").put_many(payloads)
    found = [job.payload for job in db.queue("any").take_many(100)]
    assert [(type(each), each) for each in found] == [(type(each), each) for each in payloads]


def test_names_do_not_meet(db):
    names = ["a", "a}", "a}:wait:", "{a}", "{", "a%7D", "a:b", "a b", "é/😀", "\0\n", "x" * 255]
    for name in names:
        db.queue(name).put(name)
    db.put_many({"queue:{a}:mine": "", "queue:{%41}:dead:": "", "queue:{z": ""})
    assert db.queue_names() == sorted(names)
    assert [[job.payload for job in db.queue(name).take_many(9)] for name in names] == [[name] for name in names]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda db: db.queue(""), "name of a queue"),
        (lambda db: db.queue(b"q"), "name of a queue"),
        (lambda db: db.queue("x" * 256), "name of a queue"),
        (lambda db: db.queue("\ud800"), "queue name"),
        (lambda db: db.queue("q", max_attempts=0), "max_attempts"),
        (lambda db: db.queue("q", backoff=-1), "backoff"),
        (lambda db: db.queue("q").put({1}), "pass a codec"),
        (lambda db: db.queue("q").put(math.nan), "pass a codec"),
        (lambda db: db.queue("q").put("\ud800"), "payload is not valid text"),
        (lambda db: db.queue("q").put_many([1, object()]), "this object"),
        (lambda db: db.queue("q").put_many("ab"), "list of payloads"),
        (lambda db: db.queue("q").put(1, delay=math.inf), "delay"),
        (lambda db: db.queue("q").put(1, delay=math.nan), "delay"),
        (lambda db: db.queue("q").put(1, priority=256), "priority"),
        (lambda db: db.queue("q").take(lease=0), "lease"),
        (lambda db: db.queue("q").take(lease=math.inf), "lease"),
        (lambda db: db.queue("q").take(wait=-1), "wait"),
        (lambda db: db.queue("q").take_many(1001), "count"),
        (lambda db: db.queue("q").finish_many(["id"]), "Expected a job"),
        (lambda db: db.queue("q").retry_dead(["7"]), "not the id"),
        (lambda db: db.queue("q", max_interruptions=-1), "max_interruptions"),
        (lambda db: db.queue("q").put(1, unique=""), "unique key"),
        (lambda db: db.queue("q").put(1, unique=7), "unique key"),
        (lambda db: db.queue("q").cancel("7"), "not the id"),
        (lambda db: db.queue("q").jobs("waiting"), "ready, delayed"),
        (lambda db: db.queue("q").jobs("dead", after="7"), "cursor"),
        (lambda db: Queue.take_any(["q"]), "db.queue"),
    ],
)
def test_a_bad_argument_is_named_and_writes_nothing(connect, call, message):
    with pytest.raises(InvalidArgument, match=message):
        call(db := connect())
    assert db.count() == 0


def test_a_failed_put_many_names_the_jobs_that_it_has_added(db):
    queue = db.queue("q")
    with pytest.raises(ValueTooLarge) as caught:
        queue.put_many([1, 2, bytes(17 << 20)])
    assert [job.id for job in queue.take_many(9)] == caught.value.detail["ids"] != []


def test_higher_priorities_come_first(db):
    queue = db.queue("q")
    queue.put_many(["low"] * 3)
    assert queue.take().payload == "low"
    queue.put("high", priority=9)
    queue.put("highest", priority=255, delay=1e-6)
    assert [(job.payload, job.priority) for job in queue.take_many(3)] == [("highest", 255), ("high", 9), ("low", 0)]


def test_a_delayed_job_waits_for_its_time(db):
    queue = db.queue("q")
    queue.put("later", delay=timedelta(hours=1))
    queue.put("past", delay=-5)
    assert [job.payload for job in queue.take_many(9)] == ["past"]
    queue.put("soon", delay=0.05)
    assert queue.take(wait=WAIT_S).payload == "soon"
    assert numbers(queue) == (0, 1, 2, 0)


def test_a_backlog_does_not_hide_a_delayed_job(db):
    queue = db.queue("q")
    queue.put("due", delay=1e-6)
    queue.put_many(range(100))
    assert queue.take().payload == "due"


def test_due_jobs_compete_by_priority_however_many_were_due_before(db, monkeypatch):
    monkeypatch.setattr(job_changes, "JOBS_PER_WRITE_MAX", 4)
    queue = db.queue("q")
    queue.put_many(["digest"] * 10, delay=1e-6)
    queue.put_many(["newsletter"] * 3, priority=5)
    queue.put("reset", delay=1e-6, priority=255)
    assert [queue.take().payload for _ in range(5)] == ["reset", *["newsletter"] * 3, "digest"]


def test_a_late_worker_can_do_nothing_with_its_job(db):
    queue = db.queue("q")
    calls = [
        lambda job: job.finish(),
        lambda job: job.extend(),
        lambda job: job.fail("late"),
        lambda job: job.release(),
        lambda job: db.transact(lambda tx: tx.queue("q").finish(job)),
    ]
    queue.put_many([LARGE] * len(calls))
    late = queue.take_many(9, lease=0.02)
    until(lambda: queue.counts().running == 0)
    assert numbers(queue) == (5, 0, 0, 0)
    with pytest.raises(LeaseLost, match="not renewed in time"):
        late[0].check()
    again = queue.take_many(9)
    assert [(job.id, job.attempt, job.payload) for job in again] == [(job.id, 2, LARGE) for job in late]
    before = list(db.scan(with_version=True))
    for call, job in zip(calls, late, strict=True):
        with pytest.raises(LeaseLost, match=job.id):
            call(job)
    assert list(db.scan(with_version=True)) == before
    again[0].check()


def test_finish_many_finishes_the_jobs_that_are_still_held(db):
    queue = db.queue("q")
    queue.put_many(range(3))
    lost = queue.take()
    end_leases(db)
    held = queue.take_many(2)
    assert queue.take().id == lost.id
    with pytest.raises(LeaseLost) as caught:
        queue.finish_many([held[0], lost, held[1]])
    assert (caught.value.detail["ids"], numbers(queue)) == ([lost.id], (0, 0, 1, 0))


def test_a_block_renews_its_lease_and_never_rewrites_a_large_payload(db):
    queue = db.queue("q", backoff=0)
    queue.put(LARGE)

    def versions(part):
        return [version for _, _, version in db.scan(prefix=f"queue:{{q}}:{part}:", with_version=True)]

    written = versions("payload")
    queue.take().fail("once")
    with queue.take(lease=0.1):
        seen = set()
        until(lambda: seen.update(versions("lease")) or len(seen) >= 3)
        assert versions("payload") == written
        assert sum(len(value) for _, value in db.scan()) < len(LARGE) + 100
    assert db.count() == 0


def test_a_kept_job_returns_once_the_program_has_dropped_it(db):
    queue = db.queue("q")
    queue.put("job")
    queue.take(lease=0.05).keep()
    assert queue.take(wait=WAIT_S).attempt == 2


def test_a_block_does_not_start_or_finish_a_job_that_is_lost(db):
    queue = db.queue("q")
    queue.put("job")
    late = queue.take(lease=0.01)
    second = queue.take(wait=WAIT_S)
    with pytest.raises(LeaseLost), late:
        pytest.fail("The block has started.")
    with pytest.raises(LeaseLost), second:
        end_leases(db)
        assert queue.take().attempt == 3


def test_a_job_that_keeps_failing_becomes_a_dead_letter(db):
    queue = db.queue("q", max_attempts=3, backoff=0.01)
    id = queue.put({"large": "x" * 5000})
    for attempt in 1, 2, 3:
        with pytest.raises(ValueError, match="broken"), queue.take(wait=WAIT_S) as job:
            raise ValueError(f"broken {job.attempt} \ud800")
        assert job.attempt == attempt
    (dead,) = queue.dead_letters()
    assert (dead.id, dead.attempts, dead.payload) == (id, 3, {"large": "x" * 5000})
    assert dead.error.startswith("ValueError: broken 3 \\ud800\n  File")
    assert (queue.take(), numbers(queue)) == (None, (0, 0, 0, 1))
    assert queue.retry_dead([id, id]) == 1
    job = queue.take()
    assert job.attempt == 1
    job.fail("hopeless", retry=False)
    assert [dead.error for dead in queue.dead_letters([id])] == ["hopeless"]
    assert (queue.purge_dead(), db.count()) == (1, 0)


def test_a_failed_job_waits_for_its_backoff(db):
    queue = db.queue("q", backoff=3000)
    queue.put("job")
    queue.take().fail("once")
    assert (queue.take(), numbers(queue)) == (None, (0, 1, 0, 0))


def test_a_job_that_kills_its_workers_becomes_a_dead_letter(db):
    queue = db.queue("q", max_attempts=2)
    queue.put("poison")
    for _ in range(2):
        assert queue.take()
        end_leases(db)
    assert queue.take() is None
    assert [dead.error for dead in queue.dead_letters()] == [job_changes.LEASE_ENDED]


def test_without_a_limit_a_job_never_dies(db):
    queue = db.queue("q", max_attempts=None, backoff=0)
    queue.put("job")
    for _ in range(7):
        queue.take().fail("again")
    assert queue.take().attempt == 8


def test_a_released_job_keeps_its_place_and_its_attempt(db):
    queue = db.queue("q")
    queue.put_many(["first", "second"])
    with queue.take() as job:
        job.release()
    job = queue.take()
    assert (job.payload, job.attempt) == ("first", 1)
    job.release(delay=3000)
    assert numbers(queue) == (1, 1, 0, 0)
    with pytest.raises(LeaseLost, match="already"):
        job.finish()


def test_a_payload_that_cannot_be_read_fails_only_its_own_job(db):
    db.queue("q").put_many([b"\xc1", LARGE])
    db.delete_range(prefix="queue:{q}:payload:")
    queue = db.queue("q", codec="msgpack", max_attempts=1)
    queue.put({"bytes": b"\0"})
    for message in "cannot decode", "was deleted":
        with pytest.raises(InvalidArgument, match=message), queue.take() as job:
            _ = job.payload
    assert (queue.take().payload, queue.counts().dead) == ({"bytes": b"\0"}, 2)


def test_purge_and_the_pages_of_dead_letters(db):
    queue, steps = db.queue("q", max_attempts=1), []
    ids = queue.put_many(range(1010))
    queue.put(LARGE, delay=3000)
    for job in queue.take_many(5):
        job.fail("no")
    running = queue.take()
    assert (queue.purge_waiting(on_progress=steps.append), steps) == (1005, [1000, 1005])
    assert [dead.id for dead in queue.dead_letters(limit=2, after=ids[1])] == ids[2:4]
    assert (queue.purge_dead(ids[4:6]), queue.retry_dead(), queue.purge_waiting()) == (1, 4, 4)
    running.finish()
    assert db.count() == 0


def test_a_transaction_puts_and_finishes_jobs_only_if_it_commits(db):
    queue = db.queue("q")
    queue.put(LARGE)
    job = queue.take()

    def work(tx, error):
        tx.queue("q").finish(job)
        tx.queue("next").put_many([{"n": 1}, LARGE])
        tx.add("effects")
        if error:
            raise error

    with pytest.raises(KeyError):
        db.transact(work, KeyError())
    assert (db.queue_names(), numbers(queue)) == (["q"], (0, 0, 1, 0))
    with job:
        db.transact(work, None)
    with pytest.raises(LeaseLost):
        db.transact(work, None)
    assert (db.get("effects"), db.queue_names()) == (b"1", ["next"])
    assert [job.payload for job in db.queue("next").take_many(9)] == [{"n": 1}, LARGE]


def test_a_renewal_is_no_conflict_and_a_loss_before_the_commit_is(db):
    queue, runs = db.queue("q"), []
    queue.put_many([1, 2])

    def work(tx, job, meanwhile):
        tx.queue("q").finish(job)
        tx.add("effects")
        runs.append(job.payload)
        with ThreadPoolExecutor() as other:
            other.submit(meanwhile).result()

    job = queue.take()
    db.transact(work, job, job.extend)
    with pytest.raises(LeaseLost):
        db.transact(work, queue.take(), lambda: (end_leases(db), queue.take()))
    assert (runs, db.get("effects")) == ([1, 2], b"1")


def test_a_transaction_refuses_the_job_of_another_queue(db):
    db.queue("q").put("job")
    job = db.queue("q").take()
    with pytest.raises(InvalidArgument, match="belongs to the queue 'q'"):
        db.transact(lambda tx: tx.queue("other").finish(job))


@pytest.mark.both_forms
def test_one_wait_serves_several_queues(db):
    queues = [db.queue("urgent"), db.queue("other")]
    queues[1].put("other")
    queues[0].put("urgent")
    assert [queues[0].take_any(queues, 9)[0].queue for _ in range(2)] == ["urgent", "other"]
    assert queues[0].take_any(queues, wait=0.01) == []
    threading.Timer(0.02, db.transact, [lambda tx: tx.queue("other").put("late")]).start()
    assert [job.payload for job in queues[0].take_any(queues, wait=WAIT_S)] == ["late"]


def test_idle_threads_each_get_one_job(db):
    with ThreadPoolExecutor(12) as pool:
        takes = [pool.submit(lambda: db.queue("q").take(wait=WAIT_S)) for _ in range(12)]
        db.transact(lambda tx: tx.queue("q").put_many(range(12)))
        assert sorted(take.result().payload for take in takes) == [*range(12)]
