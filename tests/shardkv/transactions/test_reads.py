"""Where an attempt gets its rows: a reservation, a snapshot, or the shards. The simulation adds expiry and faults."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from msgspec.structs import replace

from shardkv import BatchTooLarge, InvalidArgument, Limits, Overloaded
from shardkv.transactions import reads
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.buffered_write import BufferedWrite
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.footprint import Footprint, contains, span_of
from shardkv.transactions.pinned_rows import PinnedRequest
from shardkv.transactions.read_watermarks import OldKeys
from shardkv.transactions.reserved_rows import ReservedRows
from shardkv.wire.checks import PUT
from shardkv.wire.frames import WANT_NO_VALUES, WANT_UNCONFIRMED, encode
from shardkv.wire.messages import ScanRequest
from shardkv.wire.snapshot import OpenSnapshot
from shardkv.wire.transactions import ClaimedRows, ClaimKind, ClaimRequest, fit_into_frame
from tests.cases import seeds

LETTERS = [bytes([letter]) for letter in b"abcdefghijkl"]


def random_range(rng):
    start, stop = sorted(rng.sample([b"", *LETTERS], 2))
    return start, rng.choice([stop, stop, None])


@pytest.mark.parametrize("seed", seeds(3))
def test_a_page_of_reserved_rows_has_all_rows_of_the_range_that_it_claims(seed):
    rng, pages = random.Random(seed), 0
    for _ in range(300):
        stored, reserved = sorted(rng.sample(LETTERS, 8)), Footprint(100)
        for _ in range(2):
            reserved.add_reads({}, random_range(rng))
        keys = rng.sample(found := [*filter(reserved.in_ranges, stored)], len(found))
        values = [key * 2 if rng.random() < 0.8 else None for key in keys]
        rows = ReservedRows(reserved, ClaimedRows(True, keys, values, [1] * len(keys), [0] * len(keys)))
        scan = ScanRequest(*random_range(rng), rng.random() < 0.5, rng.random() < 0.5, rng.choice([1, 3, 99]), 99, None)
        if (page := rows.page(scan)) is None:
            continue
        pages += 1
        span = span_of(scan, page)
        assert span[1] is None or span[0] < span[1]
        assert page.keys == sorted((key for key in stored if contains(span, key)), reverse=scan.reverse)
        assert scan.keys_only or page.values == [key * 2 for key in page.keys]
    assert pages > 50


def test_values_beyond_a_frame_are_left_out():
    limits = Limits(frame_bytes_max=3000)
    rows = fit_into_frame(ClaimedRows(True, LETTERS[:3], [bytes(2000), bytes(2000), b"x"], [1] * 3, [0] * 3), limits)
    assert rows.values == [bytes(2000), None, b"x"] and len(encode(rows)) < 3000
    assert not fit_into_frame(ClaimedRows(True, [bytes(3000)], [b""], [1], [0]), limits).is_held


def test_the_write_that_passes_the_limit_in_bytes_is_refused_and_not_buffered():
    limits = Limits(frame_bytes_max=3000)
    attempt = Attempt(ClusterBackend(bytes(24), limits, 1), limits)
    for _ in range(3):  # only the last value of a key counts
        attempt.write({b"a": BufferedWrite(PUT, bytes(2000), 0)})
    with pytest.raises(BatchTooLarge, match="frame_bytes_max"):
        attempt.write({b"b": BufferedWrite(PUT, bytes(1000), 0)})
    assert [*attempt.footprint.writes] == [b"a"]


@pytest.fixture
def db(shared_cluster):
    """A client that notes its requests in `sent`, and fails those of the types in `refused`."""
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), timeout=60, codec="json") as db:
        send, db.sent, db.refused = db._send, [], ()

        def send_and_note(request, timeout_s):
            db.sent.append(request)
            if isinstance(request, db.refused):
                raise Overloaded("Too many snapshots.")
            return send(request, timeout_s)

        db._send = send_and_note
        yield db


@pytest.fixture
def busy_keys(monkeypatch):
    """No read is old, so each needs a check."""
    monkeypatch.setattr(OldKeys, "cover", lambda self, footprint: False)


def test_a_row_beside_a_read_is_not_protected_but_that_read_is(db, shared_cluster):
    db.put_many({"key": 1, "other": 1})
    seen = []

    def read_both(tx):
        other, _ = tx._read_beside(b"key", b"other")
        seen.append((tx.get("key"), other))
        assert tx._read_beside(b"key", b"other") is None
        with shared_cluster.client(keyspace=db.keyspace, codec="json") as rival, ThreadPoolExecutor(1) as outside:
            outside.submit(rival.put, "key" if len(seen) == 1 else "other", 2).result()
        tx.put("result", 0)

    db.transact(read_both)
    assert seen == [(1, b"1"), (2, b"1")]


def test_a_read_with_a_row_beside_it_is_confirmed_and_checks_the_earlier_ones(db, busy_keys, monkeypatch):
    monkeypatch.setattr(OldKeys, "are_likely", False)
    db.put_many({"first": 1, "key": 1, "other": 1})
    db.transact(lambda tx: (tx.get("first"), tx._read_beside(b"key", b"other")))
    assert [each.keys for each in db.sent] == [[b"first"], [b"key", b"other"], [b"first"]]
    assert not any(each.want & WANT_UNCONFIRMED for each in db.sent)


def checked_keys(requests):
    is_check = lambda each: isinstance(each, ClaimRequest) or getattr(each, "want", 0) & WANT_NO_VALUES  # noqa: E731
    return sum(len(each.keys) for each in requests if is_check(each))


@pytest.mark.parametrize("refused", [(), (OpenSnapshot,), (PinnedRequest,)])
def test_a_long_function_continues_on_a_snapshot_or_without_one(db, busy_keys, monkeypatch, refused):
    monkeypatch.setattr(reads, "PIN_AFTER_CHECKED_KEYS", 20)
    db.put_many({f"row:{number}": 1 for number in range(0, 30, 2)})
    db.refused = refused

    def add_up(tx):
        total = tx.count(prefix="row:2") + sum(tx.get(f"row:{number}", 0) for number in range(30))
        tx.put("total", total + tx.get("outside", 0))

    db.transact(add_up)
    assert db.get("total") == 6 + 15
    assert (checked_keys(db.sent) < 100) == (not refused)
    opened = [each for each in db.sent if isinstance(each, OpenSnapshot)]
    closed = [each for each in db.sent if isinstance(each, PinnedRequest) and each.request is None]
    assert opened[0].start == b"row:" and len(closed) == (0 if OpenSnapshot in refused else len(opened))


@pytest.mark.parametrize("failing", [None, 4, 8], ids=["no_error", "a_page_fails", "the_check_fails"])
def test_the_short_pages_of_a_scan_of_keys_share_a_check(db, busy_keys, failing):
    keys, send = [b"row:%02d" % number for number in range(11)], db._send
    db.put_many(dict.fromkeys(keys, 1))

    def send_for_short_pages(request, timeout_s):  # as over large values
        answer = send(replace(request, limit=2) if isinstance(request, ScanRequest) else request, timeout_s)
        if len(db.sent) == failing:
            raise Overloaded("Too many requests.")
        return answer

    def list_keys(tx):
        scan, found = tx.scan(prefix="row:", keys_only=True), []
        with suppress(Overloaded):
            found += scan
        return [*found, *scan]

    db._send = send_for_short_pages
    assert db.transact(list_keys) == keys
    assert isinstance(db.sent[-1], ClaimRequest)
    assert sum(isinstance(each, ClaimRequest) for each in db.sent) == 2 + (failing == 8)


def test_an_addition_may_name_the_home(db):
    def ship(tx, *, home):
        tx.put("order", "sent")
        tx.add("shipped", home=home)
        if home:
            tx.add("shipped", home=True)
            with pytest.raises(InvalidArgument, match="one home"):
                tx.add("weight", home=True)

    db.transact(lambda tx: ship(tx, home=False))
    db.transact(lambda tx: ship(tx, home=True))
    assert [commit.keys[0] for commit in db.sent] == [b"order", b"shipped"]
    assert db.get_many(["shipped", "weight"]) == {"shipped": 3, "weight": None}


@pytest.mark.long
def test_a_function_reads_as_many_keys_one_by_one_as_it_may(db):
    db.put_many({f"row:{number}": 1 for number in range(10_000)})
    assert db.transact(lambda tx: sum(tx.get(f"row:{number}") for number in range(10_000))) == 10_000
    assert len(db.sent) < 10_300 and checked_keys(db.sent) < 10_000


def test_a_reserved_attempt_reads_in_one_request_and_fetches_only_a_value_that_has_grown(db):
    db.put_many({"a": 1, "b": 1, "large": ""})
    seen = []

    def function(tx):
        seen.append([tx.get("a"), tx.get("b"), tx.get("absent"), tx.count(prefix="l"), len(tx.get("large"))])
        if len(seen) == 1:
            db.put_many({"a": 2, "large": "x" * 100_000})
        tx.put("done", 1)

    db.transact(function)
    assert seen == [[1, 1, None, 1, 0], [2, 1, None, 1, 100_000]]
    kinds = [getattr(each, "kind", type(each).__name__) for each in db.sent]
    assert kinds[kinds.index(ClaimKind.RESERVATION) :][1:5] == [ClaimKind.READ, "Read", ClaimKind.CHECK, "Write"]


def test_a_reserved_row_is_checked_when_it_follows_a_later_read(db, shared_cluster):
    db.put_many({"a": 10, "b": 0})
    totals, attempts = [], []

    def transfer():  # in the second attempt, it waits until the reservation of "a" has run out
        other.transact(lambda tx: tx.put_many({"a": 10 - len(attempts), "b": len(attempts)}))

    def audit(tx):
        attempts.append(tx)
        if len(attempts) == 1:
            tx.put("audited", tx.get("a"))
        if len(attempts) <= 2:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(transfer).result()
        if len(attempts) >= 2:
            totals.append(tx.get("b") + tx.get("a"))

    with shared_cluster.client(keyspace=db.keyspace, timeout=60, codec="json") as other:
        db.transact(audit)
    assert totals == [10]
