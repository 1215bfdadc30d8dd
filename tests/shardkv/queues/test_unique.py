"""Unique keys that last until a take, dead letters that hold a key, and cancelling in a transaction."""

import dataclasses

import pydantic
import pytest

from shardkv import InvalidArgument, TypedCodec
from shardkv.queues.blocking.store import QueueStore
from tests.shardkv.queues.jobs import count_calls, numbers


def put(queue, payload, **options):
    return queue.put(payload, unique="ann", unique_while="waiting", **options)


@pytest.mark.parametrize("options", [{}, {"max_interruptions": 0}])
def test_a_key_is_free_once_its_job_was_taken_and_leaves_no_row(db, options):
    queue = db.queue("q", **options)
    first = put(queue, 1)
    assert put(queue, 2) == first == queue.id_of("ann") and queue.find(first).unique == "ann"
    job = queue.take()
    second = put(queue, 3, delay=3000)
    job.release()
    assert queue.cancel(first)
    assert first != second == put(queue, 4)
    assert second == db.transact(lambda tx: tx.queue("q").put_unique(5, unique="ann", unique_while="waiting"))
    assert queue.cancel(second) and list(db.scan()) == []
    put(queue, 6), queue.take().finish()
    assert list(db.scan()) == []


ENDINGS = {
    "finish": lambda queue, job: job.finish(),
    "finish_many": lambda queue, job: queue.finish_many([job]),
    "cancel": lambda queue, job: queue.cancel(job.id, running=True),
    "release and cancel": lambda queue, job: (job.release(), queue.cancel(job.id)),
    "fail and cancel": lambda queue, job: (job.fail("no"), queue.cancel(job.id)),
    "die and purge": lambda queue, job: (job.fail("no", retry=False), queue.purge_dead()),
    "die, retry and cancel": lambda queue, job: (job.fail("no", retry=False), queue.retry_dead(), queue.cancel(job.id)),
}


@pytest.mark.blocking_only
@pytest.mark.parametrize("options", [{}, {"max_interruptions": 0}])
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_end_of_a_taken_job_leaves_the_key_to_the_newer_job(engine, ending, options):
    queue = engine.queue("q", **options)
    put(queue, 1)
    job = queue.take()
    newer = put(queue, 2)
    ENDINGS[ending](queue, job)
    assert queue.id_of("ann") == put(queue, 3) == newer
    assert numbers(queue) == (1, 0, 0, 0)


@pytest.mark.blocking_only
def test_a_take_frees_the_keys_of_all_its_jobs_with_one_write(connect, monkeypatch):
    db, writes = connect(), []
    for number in range(20):
        db.queue("q").put(number, unique=str(number), unique_while="waiting")
    apply = QueueStore.apply
    monkeypatch.setattr(QueueStore, "apply", lambda store, changes: writes.append(changes) or apply(store, changes))
    assert len(db.queue("q").take_many(20)) == 20
    assert len(writes) == 1 and db.count(prefix="queue:{q}:unique:") == 0


@pytest.mark.blocking_only
def test_a_swallowed_put_takes_three_requests_unless_that_would_load_a_large_payload(connect):
    db = connect()
    calls = count_calls(db, "write", "get", "get_many", "ttl")
    for payload, lookups in ("small", {"get_many": 1}), ("x" * 20_000, {"ttl": 2}):
        id = db.queue("q").put(payload, unique=payload[0])
        calls.clear()
        assert (db.queue("q").put(payload, unique=payload[0]), calls) == (id, {"write": 1, "get": 1, **lookups})


PUTS = {
    "small": lambda db: db.queue("q").put("new", unique="ann"),
    "large": lambda db: db.queue("q").put("new" * 10_000, unique="ann"),
    "transaction": lambda db: db.transact(lambda tx: tx.queue("q").put_unique("new", unique="ann")),
}
LETTER_ENDINGS = {
    "purge": lambda queue, id: queue.purge_dead(),
    "cancel": lambda queue, id: queue.cancel(id),
    "retry and finish": lambda queue, id: (queue.retry_dead([id]), queue.take().finish()),
}


def dead_letter(queue):
    id = queue.put("old", unique="ann", priority=1)
    queue.take().fail("no", retry=False)
    return id


@pytest.mark.parametrize("ending", LETTER_ENDINGS)
@pytest.mark.parametrize("way", PUTS)
def test_a_put_takes_the_key_from_a_dead_letter_for_good(db, way, ending):
    old = dead_letter(queue := db.queue("q"))
    assert queue.id_of("ann") == old
    new = PUTS[way](db)
    assert old != new == PUTS[way](db) and numbers(queue) == (1, 0, 0, 1)
    letter = queue.find(old)
    assert (letter.payload, letter.error, letter.unique) == ("old", "no", None)
    LETTER_ENDINGS[ending](queue, old)
    assert queue.id_of("ann") == PUTS[way](db) == new and numbers(queue) == (1, 0, 0, 0)
    queue.take().finish()
    assert db.count() == 0


@pytest.mark.parametrize("way", PUTS)
def test_a_retried_letter_has_its_key_if_no_put_has_taken_it(db, way):
    old = dead_letter(db.queue("q"))
    db.queue("q").retry_dead()
    assert PUTS[way](db) == old


def before_the_next_call(monkeypatch, name, rival):
    def call(*arguments):
        monkeypatch.undo()
        rival()
        return getattr(QueueStore, name)(*arguments)

    monkeypatch.setattr(QueueStore, name, call)


@pytest.mark.blocking_only
def test_a_letter_that_is_retried_during_a_put_keeps_its_key(engine, monkeypatch):
    old = dead_letter(queue := engine.queue("q"))
    before_the_next_call(monkeypatch, "jobs_at", queue.retry_dead)
    assert queue.put("new", unique="ann") == old and numbers(queue) == (1, 0, 0, 0)


@pytest.mark.blocking_only
def test_a_letter_that_loses_its_key_during_a_purge_is_purged(engine, monkeypatch):
    dead_letter(queue := engine.queue("q"))
    before_the_next_call(monkeypatch, "apply_each", lambda: queue.put("new", unique="ann"))
    assert queue.purge_dead() == 1 and queue.find(queue.id_of("ann")).payload == "new"


def test_a_transaction_replaces_a_dead_letter(db):
    old = dead_letter(queue := db.queue("q"))
    new, _ = db.transact(lambda tx: (tx.queue("q").put_unique("new", unique="ann"), tx.queue("q").cancel(old)))
    assert queue.id_of("ann") == new and numbers(queue) == (1, 0, 0, 0)
    queue.take().finish()
    assert db.count() == 0


@pytest.mark.parametrize("options", [{"unique": "a", "unique_while": "running"}, {"unique_while": "waiting"}])
def test_a_bad_scope_is_refused(engine, options):
    with pytest.raises(InvalidArgument, match="unique_while"):
        engine.queue("q").put(1, **options)


@pytest.mark.blocking_only
def test_the_put_of_a_transaction_names_the_call_for_unique_jobs(db):
    with pytest.raises(TypeError, match="put_unique"):
        db.transact(lambda tx: tx.queue("mail").put("ann", unique="ann", unique_while="waiting"))


def test_a_transaction_cancels_jobs_only_if_it_commits(db):
    queue = db.queue("q")
    queue.put("running", unique="taken"), queue.take()
    plain, _ = queue.put(1), queue.put(2, unique="ann", delay=3000)

    def cancel(tx, fails):
        jobs = tx.queue("q")
        results = [jobs.cancel(plain), jobs.cancel(plain), jobs.cancel(unique="ann"), jobs.cancel(unique="taken")]
        results += [jobs.cancel(jobs.put(3)), jobs.cancel(unique="nobody")]
        assert results == [True, False, True, False, True, False]
        jobs.put_unique("replacement", unique="ann")
        if fails:
            raise KeyError

    with pytest.raises(KeyError):
        db.transact(cancel, True)
    assert numbers(queue) == (1, 1, 1, 0)
    db.transact(cancel, False)
    assert numbers(queue) == (1, 0, 1, 0) and queue.find(queue.id_of("ann")).payload == "replacement"


@pytest.mark.blocking_only
def test_a_job_that_is_taken_before_the_commit_is_not_cancelled(connect):
    db, worker = connect(), connect().queue("q")
    id, results = db.queue("q").put(1), []

    def cancel(tx):
        results.append(tx.queue("q").cancel(id))
        if len(results) == 1:
            worker.take()

    db.transact(cancel)
    assert results == [True, False] and numbers(worker) == (0, 0, 1, 0)


@dataclasses.dataclass
class Mail:
    to: str


class Report(pydantic.BaseModel):
    month: int = pydantic.Field(alias="Month")


def test_a_typed_codec_returns_the_class_that_was_put(engine):
    queue = engine.queue("q", codec=TypedCodec(mail=Mail, report=Report))
    queue.put_many([Mail("ann"), Report(Month=3)])
    with pytest.raises(InvalidArgument, match="only the classes Mail, Report"):
        queue.put({"to": "ann"})
    assert [job.payload for job in queue.take_many(9)] == [Mail("ann"), Report(Month=3)]
    assert TypedCodec(mail=Mail).encode(Mail("ann")) == b'["mail",{"to":"ann"}]'
    engine.queue("q", codec=TypedCodec(letter=Mail)).put(Mail("bob"))
    with pytest.raises(InvalidArgument, match="no class for the tag 'letter'"):
        _ = queue.take().payload


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr | None = None
    tries: int = pydantic.Field(0, validation_alias="Tries")


@pytest.mark.parametrize(
    ("payload", "problem"),
    [(Login(password="x"), "field password"), (Login(Tries=3), "field tries"), (Mail(5), "Expected `str`")],
)
def test_a_typed_codec_refuses_what_a_worker_would_not_get_back(engine, payload, problem):
    queue = engine.queue("q", codec=TypedCodec(mail=Mail, login=Login))
    with pytest.raises(InvalidArgument, match=problem):
        queue.put(payload)
    queue.put(Login())
    assert [job.payload for job in queue.take_many(9)] == [Login()]
