"""What users see of transactions, alike on a client and an engine. tests/model compares their commands with a dict."""

import gc
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import (
    AsyncClient,
    BatchTooLarge,
    Client,
    ConditionFailed,
    InvalidArgument,
    InvalidKey,
    InvalidNumber,
    Limits,
    ShardKVError,
    TransactionConflict,
    WriteBatch,
)
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.blocking import drive
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.read_watermarks import MISSES_MAX
from shardkv.transactions.retries import Retries
from shardkv.wire.frames import WANT_UNCONFIRMED, Values, Written
from shardkv.wire.transactions import ClaimRequest
from shardkv_node.engine import Engine

KEYS = [f"key:{number}" for number in range(8)]


def disturbed_once(db, read, disturb):
    """Run a transaction that writes what it reads, with a plain write in its first attempt. Returns all it has read."""
    seen = []

    def function(tx):
        seen.append(read(tx))
        if len(seen) == 1:
            disturb()
        tx.put("result", seen[-1])

    db.transact(function, timeout=60)
    assert db.get("result") == seen[-1]
    return seen


def test_a_changed_key_repeats_the_function(db):
    db.put("a", 1)
    assert disturbed_once(db, lambda tx: tx.get("a"), lambda: db.put("a", 2)) == [1, 2]
    assert disturbed_once(db, lambda tx: tx.get("b"), lambda: db.put("b", 3)) == [None, 3]
    assert disturbed_once(db, lambda tx: tx.exists("a"), lambda: db.delete("a")) == [True, False]
    assert disturbed_once(db, lambda tx: tx.get("b"), lambda: db.put("c", 4)) == [3]


def test_a_range_has_no_phantoms_and_ends_at_its_limit(db):
    def first(tx):
        return [value for _, value in tx.scan(prefix="seat:", limit=1)]

    def last(tx):
        return [value for _, value in tx.scan(prefix="seat:", limit=1, reverse=True)]

    assert disturbed_once(db, lambda tx: tx.count(prefix="seat:"), lambda: db.put("seat:5", 5)) == [0, 1]
    assert disturbed_once(db, first, lambda: db.put("seat:6", 6)) == [[5]]
    assert disturbed_once(db, first, lambda: db.put("seat:4", 4)) == [[5], [4]]
    assert disturbed_once(db, last, lambda: db.put("seat:3", 3)) == [[6]]
    assert disturbed_once(db, last, lambda: db.put("seat:7", 7)) == [[6], [7]]
    assert disturbed_once(db, lambda tx: tx.count(prefix="res"), lambda: None) == [1]


def test_a_key_that_appears_in_a_range_conflicts_also_if_it_is_then_read_or_written(db):
    for touch in (lambda tx, key: tx.get(key), lambda tx, key: tx.put(key, 0)):
        counts = []
        for attempt in db.transaction(timeout=60):
            with attempt as tx:
                counts.append(tx.count(prefix="seat:"))
                if len(counts) == 1:
                    db.put("seat:1", 1)
                touch(tx, "seat:1")
                tx.put("result", 0)
                tx.commit()
        assert counts == [0, 1]
        db.delete("seat:1")


@pytest.mark.parametrize("before", [{"a": 1, "b": 0}, {"b": 1}])
def test_a_function_never_sees_two_moments(db, before):
    db.put_many(before)
    seen, runs = [], []

    def function(tx):
        first = tx.get("a", 0)
        if not runs:
            runs.append(db.transact(lambda other: other.put_many({"a": 5, "b": -4})))
        seen.append(first + tx.get("b"))

    db.transact(function, timeout=60)
    assert seen == [1]


def test_tasks_of_one_function_see_one_moment():
    """The answer to the earlier of two reads arrives last."""
    attempt = Attempt(ClusterBackend(bytes(24), Limits(), 1), Limits())
    early, late = attempt.get(b"a"), attempt.get(b"b")
    next(early), next(late)
    with pytest.raises(StopIteration):
        late.send(Values(0, 0, [b"new"], [2]))
    check, _ = early.send(Values(0, 0, [b"old"], [1]))
    with pytest.raises(TransactionConflict):
        early.send(Values(0, 0, [b""] * len(check.keys), [2] * len(check.keys)))


@pytest.mark.parametrize("is_commit_first", [True, False])
def test_a_read_that_outlasts_the_commit_does_not_repeat_the_function(is_commit_first):
    """The function has left a task behind, whose check finds the write of the commit."""
    retries = Retries(ClusterBackend(bytes(24), Limits(), 1), Limits(), 60, time.monotonic)
    attempt = drive(retries.begin(), None)
    drive(attempt.incr(b"n", 1, 0), lambda *_: Values(0, 0, [b"1"], [1]))
    left_behind, commit = attempt.get(b"other"), attempt.commit()
    next(left_behind), left_behind.send(Values(0, 0, [b"x"], [1])), next(commit)
    answers = [(commit, Written(0, 0, 2), StopIteration), (left_behind, Values(0, 0, [b""], [2]), ShardKVError)]
    for steps, answer, ending in answers if is_commit_first else reversed(answers):
        with pytest.raises(ending):
            steps.send(answer)
    assert drive(retries.end(None), None) is False


def test_a_key_that_is_read_and_written_counts_twice_in_any_shard():
    """A PREPARE has it twice."""
    limits = Limits(frame_bytes_max=3500)
    attempt = Attempt(ClusterBackend(bytes(24), limits, 1), limits)
    drive(attempt.incr(b"a", 1, 0), lambda *_: Values(0, 0, [b"1"], [1]))
    drive(attempt.incr(b"k" * 2000, 1, 0), lambda *_: Values(0, 0, [b"1"], [1]))
    with pytest.raises(BatchTooLarge, match="frame_bytes_max"):
        next(attempt.commit())


def test_add_is_never_outdated_and_keeps_the_ttl(db):
    db.put("n", 1, ttl=10**6)
    assert disturbed_once(db, lambda tx: tx.add("n", 10), lambda: db.incr("n", 100)) == [None]
    assert db.get("n") == 111 and 10**5 < db.ttl("n") <= 10**6


def test_an_add_to_text_refuses_the_whole_commit(db):
    db.put("text", "x")
    with pytest.raises(InvalidNumber):
        db.transact(lambda tx: (tx.put_many(dict.fromkeys(KEYS, 1)), tx.add("text")))
    assert db.count() == 1


def test_an_error_of_the_function_passes_and_writes_nothing(db):
    with pytest.raises(ZeroDivisionError):
        db.transact(lambda tx: (tx.put("a", 1), 1 / 0))
    assert db.transact(lambda tx, value: (tx.put("a", 1), tx.abort(), value)[2], 7) == 7
    assert db.count() == 0


@pytest.mark.parametrize("reaction", [lambda: None, lambda: 1 / 0])
def test_a_caught_conflict_is_repeated(db, reaction):
    seen = []
    for attempt in db.transaction(timeout=60):
        with attempt as tx:
            seen.append(tx.incr("n"))
            if len(seen) == 1:
                db.put("n", 10)
            try:
                tx.commit()
            except TransactionConflict:
                with pytest.raises(TransactionConflict):
                    tx.get("other")
                reaction()
    assert seen == [1, 11] and db.get("n") == 11


def test_return_and_break_cannot_hide_a_missing_commit(db):
    def returns():
        for attempt in db.transaction():
            with attempt as tx:
                return tx.incr("n")
        return None

    def breaks():
        for attempt in db.transaction():
            with attempt as tx:
                tx.put("n", 1)
                break

    for leave in (returns, breaks):
        with pytest.raises(InvalidArgument, match="without a commit"):
            leave()
    assert db.count() == 0


def test_a_loop_that_is_left_after_a_conflict_warns(db):
    def leaves():
        for attempt in db.transaction(timeout=60):
            with attempt as tx:
                tx.incr("n")
                db.put("n", 10)
                tx.commit()
            return

    with pytest.warns(RuntimeWarning, match="nothing was written"):
        leaves(), gc.collect()


def test_a_conflict_after_the_timeout_is_raised_with_its_key(db):
    def slow(tx):
        tx.incr("n")
        db.put("n", 10)
        time.sleep(0.02)

    loop = db.transaction(timeout=60)
    loop._retries._timeout_s = 0.01  # only that of the attempts: a request may take longer on a busy machine
    with pytest.raises(TransactionConflict, match="1 attempt ") as raised:
        loop.run(slow)
    assert raised.value.detail == {"key": b"n", "attempts": 1} and db.get("n") == 10


@pytest.mark.parametrize("keys", ["a", "aa", "ab", "abc"])
@pytest.mark.parametrize("stale", [Values(0, 0, [b"old"], [1]), Values(0, 0, [None], [0])])
def test_a_function_never_sees_the_unconfirmed_answer_of_a_deposed_primary(shared_cluster, keys, stale):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), timeout=60) as db:
        db.put_many(dict.fromkeys("abc", "new"))
        db._watermarks.misses = MISSES_MAX
        send, lies = db._send, [stale]

        def send_to_deposed(request, timeout_s):
            if lies and getattr(request, "want", 0) & WANT_UNCONFIRMED:
                return Values(0, 0, lies.pop().values * len(request.keys), stale.versions * len(request.keys))
            return send(request, timeout_s)

        db._send, seen = send_to_deposed, []
        db.transact(lambda tx: seen.append(tx.get_many([*keys])))
        assert seen == [dict.fromkeys(keys, b"new")] and bool(lies) == (len({*keys}) == 1)


@pytest.mark.parametrize("change", [lambda tx: tx.incr("b"), lambda tx: tx.pop("b"), lambda tx: tx.expire("b", 99)])
def test_a_call_reserves_the_key_that_it_was_about_to_change_and_passes_its_age(shared_cluster, change):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), timeout=60, codec="json") as db:
        db.put_many({"a": 1, "b": 1})
        send, claims = db._send, []

        def send_and_note(request, timeout_s):
            claims.extend([request] if isinstance(request, ClaimRequest) else [])
            return send(request, timeout_s)

        def function(tx):
            if tx.get("a") == 1:
                db.put("a", 2), time.sleep(0.01)
            change(tx)

        db._send = send_and_note
        db.transact(function)
        assert [(each.keys, each.exclusive, each.age_ms >= 10) for each in claims[:1]] == [([b"a"], [b"b"], True)]


async def coroutine(tx):
    tx.put("late", "1")


def generator(tx):
    yield tx.put("late", "1")


async def async_generator(tx):
    yield tx.put("late", "1")


def expression(tx):
    return (tx.put(key, "1") for key in ["late"])


UNRUN = [coroutine, generator, async_generator, expression]


@pytest.mark.parametrize("unrun", UNRUN)
def test_a_function_that_has_not_run_is_refused(db, unrun):
    def wrapper(tx):
        tx.put("early", "1")
        return unrun(tx)

    for function in (unrun, wrapper):
        with pytest.raises(InvalidArgument, match="returned a " + ("coroutine" if unrun is coroutine else "generator")):
            db.transact(function)
    assert db.count() == 0


@pytest.mark.parametrize("unrun", UNRUN)
async def test_the_asyncio_client_refuses_it_too(shared_cluster, unrun):
    async def wrapper(tx):
        tx.put("early", "1")
        return unrun(tx)

    async with AsyncClient(shared_cluster.address, timeout=60) as db:
        for function in [wrapper] if unrun is coroutine else [wrapper, unrun]:
            with pytest.raises(
                InvalidArgument, match="returned a " + ("coroutine" if unrun is coroutine else "generator")
            ):
                await db.transact(function)
        assert not await db.exists("early")


def test_misuse_is_named(db):
    with pytest.raises(InvalidArgument, match="has ended"):
        db.transact(lambda tx: tx).get("a")
    with pytest.raises(InvalidArgument, match="entered once"):
        list(db.transaction())
    with pytest.raises(InvalidArgument, match="timeout"):
        db.transaction(timeout=0)
    with pytest.raises(InvalidArgument, match="list of keys"):
        db.transact(lambda tx: tx.get_many("abc"))
    with pytest.raises(InvalidKey):
        db.transact(lambda tx: tx.put("", 1))
    with pytest.raises(InvalidArgument, match="only one of"):
        db.transact(lambda tx: tx.scan(keys_only=True, with_ttl=True))


def test_the_limits_are_refused_by_name(db):
    def many_keys(tx):
        tx.put_many(dict.fromkeys(map(str, range(10_000)), 1))
        tx.get("one more")

    with pytest.raises(BatchTooLarge, match="operations_max"):
        db.transact(many_keys)
    if isinstance(db, Engine):  # each range takes a cluster several round trips
        with pytest.raises(BatchTooLarge, match="ranges_max"):
            db.transact(lambda tx: [(tx.put("a", 1), tx.count(prefix=f"{number}:")) for number in range(101)])
    else:
        with pytest.raises(BatchTooLarge, match="frame_bytes_max"):
            db.transact(lambda tx: [tx.put(key, "x" * 4_200_000) for key in KEYS])
    assert db.count() == 0


@pytest.mark.long
def test_a_transaction_at_the_limits_commits(db):
    keys = [f"{number % 100}:{number}" for number in range(10_000)]
    db.put_many(dict.fromkeys(keys[:5000], 1))

    def function(tx):
        tx.put("0:0", sum(tx.count(prefix=f"{number}:") for number in range(100)))
        tx.put_many(dict.fromkeys(keys[5000:], 2))

    db.transact(function, timeout=60)
    assert db.count() == 10_000 and db.get("0:0") == 5000


def test_a_scan_of_several_pages_is_one_range_with_the_earlier_writes(db):
    db.put_many({f"k{number:03}": "x" * 1000 for number in range(0, 400, 2)})

    def function(tx):
        tx.put("k301", "own"), tx.delete("k302")
        keys = []
        for key, _ in tx.scan(prefix="k"):
            keys.append(int(key[1:]))
            tx.put("k399", "later")
        assert len(tx._attempt.footprint.ranges) == 1
        assert [int(key[1:]) for key, _ in tx.scan(stop="k399", reverse=True)] == keys[::-1]
        return keys

    assert db.transact(function) == sorted({*range(0, 400, 2), 301} - {302})


def test_an_atomic_batch_fails_as_a_whole_on_any_condition(db):
    versions = {key: db.put(key, 0) for key in KEYS}
    batch = WriteBatch(codec="json")
    batch.put_many(KEYS[:4], [1] * 4)
    for key in KEYS:
        with pytest.raises(ConditionFailed) as raised:
            db.write(batch, atomic=True, if_versions=versions | {key: 0})
        assert raised.value.detail["key"] == key.encode()
    assert {*db.get_many(KEYS).values()} == {0}
    db.write(batch, atomic=True, if_versions=versions)
    assert [*db.get_many(KEYS).values()] == [1] * 4 + [0] * 4
    if isinstance(db, Client):
        with pytest.raises(InvalidArgument, match="atomic=True"):
            db.write(batch, if_versions=versions, atomic=False)


def test_concurrent_transfers_and_inserts_keep_their_invariants(db):
    db.put_many(dict.fromkeys(KEYS[:3], 10))

    def transfer(tx, number):
        assert sum(tx.get(key) for key in KEYS[:3]) == 30
        tx.add(KEYS[number % 3], -number), tx.add(KEYS[(number + 1) % 3], number)

    def take_seat(tx, number):
        if tx.count(prefix="seat:") < 5:
            tx.put(f"seat:{number}", 1)

    def work(number):
        db.transact(transfer, number, timeout=60), db.transact(take_seat, number, timeout=60)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(12)))
    assert sum(db.get_many(KEYS[:3]).values()) == 30 and db.count(prefix="seat:") == 5


def test_delete_many_takes_any_collection_but_no_lone_key(db):
    db.put_many(dict.fromkeys("abc", 1))
    with pytest.raises(InvalidArgument):
        db.transact(lambda tx: tx.delete_many("abc"))
    db.transact(lambda tx: (tx.delete_many([]), tx.delete_many(iter(["a", b"b", "absent"]))))
    assert db.count() == db.get("c") == 1
