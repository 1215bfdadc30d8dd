"""`scan_many` returns what a scan of each range does, with few requests."""

import random
from types import SimpleNamespace

import pytest

from shardkv import BatchTooLarge, InvalidArgument, InvalidRange, KeyTooLarge
from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from shardkv.client.core.scan_many import ManyScansPlan
from shardkv.wire.messages import Page, ScanRequest
from shardkv.wire.scan_many import ManyPages, ScanMany
from shardkv.wire.transactions import ClaimRequest
from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in

PREFIXES = [b"\x01", b"a{1}", b"a{2}", b"a", b"\x90", b"\xff"]


@pytest.fixture(params=["engine", "hash", "range"])
def db(request, tmp_path, shared_cluster):
    if request.param == "engine":
        opened = Engine.open(tmp_path, workers=0, durability="os")
    else:
        opened = shared_cluster.client(keyspace=shared_cluster.new_keyspace(request.param, shards=6), timeout=60)
    with opened:
        for _ in range(CALLS_BEFORE_DIRECT + 1):
            opened.get("a")
        yield opened


on_clusters = pytest.mark.parametrize("db", ["hash", "range"], indirect=True)


def is_in(given, key):
    return key.startswith(given) if isinstance(given, bytes) else given[0] <= key < (given[1] or b"\xff\xff")


def compare(reader, rows, rng):
    for _ in range(12):
        spans = [tuple(sorted(rng.choices([b"\0", *rows], k=2))) for _ in range(4)]
        choices = dict.fromkeys([*PREFIXES, *spans, b"", b"none", (b"a{2}", None)])
        ranges = rng.sample([*choices], rng.choice([0, 1, 2, 2, 9]))
        limits = [rng.choice([None, 0, 1, 3, 25]) for _ in ranges]
        reverse, keys_only = rng.random() < 0.5, rng.random() < 0.3
        found = reader.scan_many(iter(ranges), limit=limits, reverse=reverse, keys_only=keys_only)
        assert [*found] == ranges
        for given, limit in zip(ranges, limits, strict=True):
            keys = sorted((key for key in rows if is_in(given, key)), reverse=reverse)[:limit]
            assert found[given] == (keys if keys_only else [(key, rows[key]) for key in keys])


def test_clients_snapshots_and_transactions_return_the_rows_of_each_range(db):
    def change(tx):
        tx.delete(*rows.keys() - later.keys())
        tx.put(b"a{1}new", b"own")
        compare(tx, later, rng)

    rng = random.Random(0)
    rows = {prefix + b"%d" % number: rng.randbytes(3) for prefix in PREFIXES for number in range(12)}
    later = dict(rng.sample([*rows.items()], 40)) | {b"a{1}new": b"own"}
    db.put_many(rows)
    with db.snapshot() as snapshot:
        db.transact(change)
        compare(snapshot, rows, rng)
    compare(db, later, rng)


def test_the_asyncio_client_decodes_keys_and_values(shared_cluster):
    with clients_in("asyncio") as connect:
        keyspace = shared_cluster.new_keyspace(shards=3)
        db = connect(shared_cluster.address, keyspace=keyspace, codec="json", decode_responses=True, timeout=60)
        db.put_many({"a1": [1], "a2": [2]})
        assert db.scan_many(["a", "b", "a"], limit=1) == {"a": [("a1", [1])], "b": []}


def scans_by_node(part):
    if isinstance(part, dict) and "groups" in part:
        return [part["requests"]["scan"] + part["requests"]["scan_many"]]
    children = part.values() if isinstance(part, dict) else part if isinstance(part, list) else ()
    return [count for child in children for count in scans_by_node(child)]


@on_clusters
def test_the_latest_event_of_a_thousand_devices_takes_one_request_for_each_node(db):
    devices = [bytes([number % 256]) + b":%d:" % number for number in range(1000)]
    db.put_many({device + time: time for device in devices for time in (b"1", b"2")})
    before = scans_by_node(db.status())
    assert db.scan_many(devices, limit=1, reverse=True) == {device: [(device + b"2", b"2")] for device in devices}
    assert scans_by_node(db.status()) == [count + 1 for count in before] != []


@pytest.mark.long
@on_clusters
def test_calls_that_exceed_one_request(db):
    large = {prefix + b"large": bytes(1_200_000 // len(prefix)) for prefix in PREFIXES}
    small = {b"n%04d" % number: b"" for number in range(1100)}
    long = {b"long%d" % number + bytes(60_000): b"" for number in range(8)}
    for rows in (large, small, long):
        db.put_many(rows)
        assert db.scan_many(rows) == {key: [(key, value)] for key, value in rows.items()}
    assert db.transact(lambda tx: tx.scan_many(large)) == db.scan_many(large)
    assert db.scan_many([b"n", b"n0"], limit=1050, keys_only=True) == {b"n": [*small][:1050], b"n0": [*small][:1000]}


def test_wrong_arguments(db):
    for ranges in ("a", None, [1], [["a", "b"]], [("a", "b", 1)], [(None, "b")], [(bytearray(b"a"), None)]):
        with pytest.raises(InvalidArgument):
            db.scan_many(ranges)
    for limit in (-1, "11", 1.5, [1], [1, 1, 1], [1, 2], [True, True]):
        with pytest.raises(InvalidArgument):
            db.scan_many(["a", "a"], limit=limit)
    with pytest.raises(InvalidRange):
        db.scan_many(["a", ("c", "b")])
    with pytest.raises(KeyTooLarge):
        db.scan_many(["a" * 70_000])
    with pytest.raises(BatchTooLarge, match="100 separate ranges"):
        db.transact(lambda tx: tx.scan_many(f"{number}:" for number in range(101)))


@on_clusters
def test_a_snapshot_keeps_to_its_range(db):
    db.put_many({"a": "", "b1": "", "b2": "", "c": ""})
    with db.snapshot(prefix="b") as snapshot:
        assert snapshot.scan_many(["", ("b2", None)], keys_only=True) == {"": [b"b1", b"b2"], ("b2", None): [b"b2"]}
        with pytest.raises(InvalidArgument, match="outside this snapshot"):
            snapshot.scan_many(["b", "c"])


def test_a_transaction_protects_each_range_up_to_its_last_row(db):
    def function(tx, inserted, runs):
        runs.append(tx.scan_many(["a", "c", "e"], limit=1))
        if len(runs) == 1:
            db.put(inserted, "")
        tx.put("z", "")
        return len(runs)

    db.put_many({"a5": "", "c5": ""})
    assert [db.transact(function, key, []) for key in ("a6", "b", "c4", "e1")] == [1, 1, 2, 2]


@on_clusters
def test_a_transaction_keeps_its_moment(db):
    def function(tx, moves):
        first = tx.scan_many([b"\x01", b"a"])
        if moves:
            db.transact(lambda other: (other.delete(moves.pop()), other.put(b"\x01token", "")))
        rows = first | tx.scan_many([b"\x90", b"\xff"])
        seen.append(sum(map(len, rows.values())))

    seen, sent, send = [], [], db._send
    db.put(b"\xfftoken", "")
    db.transact(function, [])
    db._send = lambda request, timeout_s: sent.append(type(request)) or send(request, timeout_s)
    db.transact(function, [])
    assert sent == [ScanMany, ScanMany]  # and no check
    db.transact(function, [b"\xfftoken"])
    assert seen == [1, 1, 1]


@pytest.mark.parametrize("db", ["hash"], indirect=True)
def test_pages_that_come_one_by_one_share_a_check(db):
    def send_as_to_earlier_release(request, timeout_s):
        sent.append(type(request))
        answer = None if isinstance(request, ScanMany) else send(request, timeout_s)
        if isinstance(answer, Page):
            answer.marks = None
        return answer

    sent, send = [], db._send
    db.put_many(dict.fromkeys("aceg", ""))
    db._send = send_as_to_earlier_release
    found = db.transact(lambda tx: tx.scan_many([*"aceg"], keys_only=True))
    assert found == {key: [key.encode()] for key in "aceg"}
    assert sent == [ScanMany, *[ScanRequest] * 4, ClaimRequest]


def test_ranges_that_fill_an_answer_each_are_not_sent_over_and_over():
    def many_pages(request):
        sent.append(len(request.ranges))
        return SimpleNamespace(result=ManyPages([page, *[None] * (sent[-1] - 1)]))

    sent, page = [], Page([b"key"], None, None, None)
    plan = ManyScansPlan(dict.fromkeys(map(str, range(200)), (b"", None, 1)), reverse=False, keys_only=True)
    assert len([*plan.rounds(many_pages, lambda scan: SimpleNamespace(result=page))]) == 200
    assert [*plan.result(bytes, bytes).values()] == [[b"key"]] * 200
    assert sum(sent) <= 10 * 200
