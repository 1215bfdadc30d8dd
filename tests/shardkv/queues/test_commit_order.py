"""The jobs of a transaction are queued behind those of earlier commits."""

import time
from itertools import count

import pytest

from shardkv import DeadlineExceeded
from tests.shardkv.queues.jobs import LARGE


def set_limit(monkeypatch, name, value):
    for twin in "aio", "blocking":
        monkeypatch.setattr(f"shardkv.queues.{twin}.{name}", value)


@pytest.fixture
def slow_commits(monkeypatch):
    set_limit(monkeypatch, "commit_order.FRESH_US", 0)
    set_limit(monkeypatch, "commit_order.LOOKUP_TIMEOUT_S", 60)


@pytest.fixture
def quick_commits(monkeypatch):
    set_limit(monkeypatch, "commit_order.FRESH_US", 10**12)


def payloads(queue):
    return [job.payload for job in queue.take_many(100)]


def has_time_of_id(db, id):
    return any(key.endswith(f":{id[:14]}:{id}".encode()) for key in db.scan(keys_only=True))


def test_jobs_go_behind_those_that_were_committed_since_their_put(db, slow_commits):
    queue, started = db.queue("q"), time.time()
    with db.transaction() as tx:
        own = tx.queue("q")
        ids = [*own.put_many(["second", LARGE]), own.put_unique("fourth", unique="a")]
        assert own.cancel(own.put("cancelled"))
        others = [own.put("urgent", priority=1), tx.queue("other").put("other")]
        delayed = own.put("delayed", delay=600)
        queue.put("first")
        ids.append(own.put("fifth"))
    assert [queue.find(id).payload for id in ids] == ["second", LARGE, "fourth", "fifth"]
    assert all(has_time_of_id(db, id) for id in others)
    assert queue.find(delayed).state == "delayed" and queue.counts().oldest_wait <= time.time() - started
    assert payloads(queue) == ["urgent", "first", "second", LARGE, "fourth", "fifth"]


def test_a_quick_transaction_goes_behind_a_commit_that_it_has_read_from(db, quick_commits):
    def set_price(tx):
        tx.put("price", "450")
        tx.queue("q").put(450)

    with db.transaction() as tx:
        tx.queue("q").put(500)
        db.transact(set_price)
        assert tx.get("price") == b"450"
    assert payloads(db.queue("q")) == [450, 500]


@pytest.mark.parametrize("unique_while", ["exists", "waiting"])
def test_a_job_with_a_new_time_keeps_its_unique_key(db, slow_commits, unique_while):
    queue = db.queue("q")
    with db.transaction() as tx:
        id = tx.queue("q").put_unique("second", unique="a", unique_while=unique_while)
        first = queue.put("first")
    assert not has_time_of_id(db, id)
    assert queue.put("again", unique="a", unique_while=unique_while) == id
    assert db.transact(lambda tx: tx.queue("q").cancel(unique="a")) and queue.cancel(first) and not db.count()


@pytest.mark.parametrize("step_us", [0, -1000], ids=["stands", "goes back"])
def test_jobs_keep_the_order_of_their_puts_whatever_the_clock_does(db, monkeypatch, step_us):
    with db.transaction() as tx, monkeypatch.context() as patches:
        set_limit(patches, "store.wall_us", count(time.time_ns() // 1000, step_us).__next__)
        tx.queue("q").put_many(range(3))
        tx.queue("q").put_unique(3, unique="a")
        tx.queue("q").put(4)
    assert payloads(db.queue("q")) == [*range(5)]


def test_a_job_that_nothing_has_overtaken_keeps_its_time(db, slow_commits):
    db.queue("q").put("earlier")
    assert has_time_of_id(db, db.transact(lambda tx: tx.queue("q").put("later")))


@pytest.mark.blocking_only
def test_only_a_slow_commit_looks_for_later_jobs_and_needs_no_answer(connect, quick_commits, monkeypatch):
    def scan(*arguments, **options):
        scans.append(options["timeout"])
        raise DeadlineExceeded("Locked.")

    db, scans = connect(), []
    monkeypatch.setattr(type(db), "scan_many", scan)
    with db.transaction() as tx:
        tx.get("price")
        quick = tx.queue("q").put_unique("quick", unique="a")
    assert not scans
    set_limit(monkeypatch, "commit_order.FRESH_US", 0)
    slow = db.transact(lambda tx: tx.queue("q").put("slow"))
    monkeypatch.undo()
    assert len(scans) == 1 and has_time_of_id(db, quick) and not has_time_of_id(db, slow)


@pytest.mark.blocking_only
def test_one_lookup_serves_all_queues_of_a_transaction(connect, slow_commits, monkeypatch):
    def counting(method):
        return lambda *arguments, **options: lookups.append(method) or method(*arguments, **options)

    db, lookups = connect(), []
    with db.transaction() as tx:
        ids = [tx.queue(f"q{number}").put("second") for number in range(30)]
        db.queue("q7").put("first")
        for name in "scan", "scan_many":
            monkeypatch.setattr(type(db), name, counting(getattr(type(db), name)))
    assert len(lookups) == 1
    assert [id for id in ids if not has_time_of_id(db, id)] == [ids[7]]


@pytest.mark.blocking_only
def test_a_job_with_a_new_time_is_found_without_reading_the_queue(db, slow_commits, monkeypatch):
    def scan(*arguments, **options):
        for key in whole_scan(*arguments, **options):
            read.append(key)
            yield key

    set_limit(monkeypatch, "lookups.NEARBY_JOBS", 5)
    queue, read, whole_scan = db.queue("q"), [], type(db).scan
    queue.put_many(range(30), priority=1), queue.put_many(range(30), delay=600), queue.put_many(range(30))
    with db.transaction() as tx:
        id = tx.queue("q").put("second")
        queue.put("first")
    monkeypatch.setattr(type(db), "scan", scan)
    assert queue.find(id).payload == "second" and len(read) < 15


@pytest.mark.blocking_only
def test_new_times_count_toward_no_limit(db, slow_commits):
    with db.transaction() as tx:
        tx.queue("q").put("second")
        tx.delete(*map(str, range(9_999)))
        db.queue("q").put("first")
    assert payloads(db.queue("q")) == ["first", "second"]
