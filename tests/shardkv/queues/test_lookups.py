"""Jobs by their id, by their state, and by a unique key."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import InvalidArgument, LeaseLost
from tests.shardkv.queues.jobs import LARGE, count_calls, end_leases, numbers


def one_of_each(db):
    """Return a queue, and the id and state of its jobs by their payloads."""
    queue = db.queue("q", backoff=3000)
    ids = queue.put_many(["abandoned", "running", "retry", "dead"])
    queue.take()
    end_leases(db)
    _, retry, dead = queue.take_many(3, lease=600)
    retry.fail("later")
    dead.fail("never", retry=False)
    ids += [queue.put("urgent", priority=7), queue.put(LARGE), queue.put("due", delay=1e-6), queue.put(1, delay=9000)]
    payloads = ["abandoned", "running", "retry", "dead", "urgent", LARGE, "due", 1]
    states = ["ready", "running", "delayed", "dead", "ready", "ready", "ready", "delayed"]
    return queue, dict(zip(payloads, zip(ids, states, strict=True), strict=True))


@pytest.fixture(autouse=True)
def no_regular_sweeps(monkeypatch):
    monkeypatch.setattr("shardkv.queues.poll_schedule.SWEEP_INTERVAL_S", 600)


def test_a_job_is_found_and_cancelled_in_every_state(db):
    queue, jobs = one_of_each(db)
    for payload, (id, state) in jobs.items():
        found = queue.find(id)
        assert (found.id, found.state, found.payload) == (id, state, payload)
        assert found.attempts == (payload in ("abandoned", "running", "retry", "dead"))
        assert queue.cancel(id) == (state != "running")
        assert queue.cancel(id, running=True) == (state == "running")
        assert queue.find(id) is None
    assert db.count() == 0


def test_a_new_job_that_is_ready_or_unique_is_found_without_a_scan(connect):
    db = connect()
    queue = db.queue("q")
    ids = [queue.put("ready", priority=200), queue.put("delayed", delay=3000, priority=3, unique="reminder")]
    calls = count_calls(db, "scan")
    assert ([queue.cancel(id) for id in ids], calls) == ([True, True], {})


@pytest.mark.blocking_only
def test_dead_letters_are_in_the_order_of_their_puts_despite_a_delay(db, monkeypatch):
    queue = db.queue("q")
    with monkeypatch.context() as earlier:
        earlier.setattr("shardkv.queues.blocking.store.wall_us", lambda: 1_000_000)
        queue.put("first", delay=60)
        earlier.setattr("shardkv.queues.blocking.store.wall_us", lambda: 2_000_000)
        queue.put("second")
    for job in queue.take_many(2):
        job.fail("never", retry=False)
    assert [dead.payload for dead in queue.dead_letters()] == ["first", "second"]


def test_the_worker_of_a_cancelled_job_cannot_commit(db):
    queue = db.queue("q")
    queue.put("job")
    job = queue.take()
    assert queue.cancel(job.id, running=True)
    with pytest.raises(LeaseLost):
        db.transact(lambda tx: tx.queue("q").finish(job))


def test_pages_list_each_job_of_a_state_once_without_its_payload(db):
    queue, jobs = one_of_each(db)
    for state, count in zip(["ready", "delayed", "running", "dead"], numbers(queue), strict=True):
        listed, after = [], None
        while page := queue.jobs(state, limit=1, after=after):
            listed += page
            after = page[-1].cursor
        assert [job.id for job in listed] == [id for id, its_state in jobs.values() if its_state == state]
        assert [job.id for job in queue.jobs(state)] == [job.id for job in listed] and len(listed) == count
    assert listed[0].error == "never"
    with pytest.raises(InvalidArgument, match="find"):
        _ = listed[0].payload


def test_a_unique_key_adds_no_second_job_while_the_first_exists(db):
    queue = db.queue("q", max_attempts=1)
    id = queue.put("first", unique="order 7")
    assert queue.put("other", unique="order 8", delay=3000) != id

    def put_again():
        in_transaction = db.transact(lambda tx: tx.queue("q").put_unique("again", unique="order 7"))
        return {in_transaction, queue.put("again", unique="order 7")}

    assert put_again() == {id} == {queue.id_of("order 7")}
    job = queue.take()
    assert (job.payload, put_again(), queue.find(id).unique) == ("first", {id}, "order 7")
    job.fail("no")
    assert (queue.id_of("order 7"), queue.purge_dead()) == (id, 1)
    assert queue.id_of("order 7") is None
    (second,) = put_again()
    with queue.take() as job:
        assert job.id == second != id
    assert (queue.purge_waiting(), db.count()) == (1, 0)


def test_rivals_with_one_unique_key_add_one_job(connect):
    queues = [connect().queue("q") for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        for key in map(str, range(10)):
            assert len(set(pool.map(lambda queue, key=key: queue.put("job", unique=key), queues))) == 1
    assert numbers(queues[0]) == (10, 0, 0, 0)
