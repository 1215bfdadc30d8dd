"""`append`, on a client and an engine. The simulation has logs under faults."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Client, InvalidArgument, KeyTooLarge, OutOfBounds
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.appends import stand_in
from shardkv.wire.checks import PUT, check_write
from shardkv.wire.frames import KEEP_TTL, Write
from shardkv.wire.transactions import APPEND, check_commit, commit_frame
from shardkv_node.engine import Engine

LOG = b"log:{a}:"


def test_entries_are_in_the_order_of_their_commits(db):
    with db.transaction() as slow:
        entries = [slow.append(LOG, "second"), slow.append(LOG, {"third": 3}, ttl=600)]
        slow.put_many({f"order:{number}": number for number in range(5)})
        first = db.append(LOG, "first")
        with pytest.raises(InvalidArgument, match="only after"):
            entries[0].key
    assert list(db.scan(prefix=LOG)) == [(first, "first"), (entries[0].key, "second"), (entries[1].key, {"third": 3})]
    assert re.fullmatch(re.escape(LOG) + rb"[0-9a-f]{20}", first)
    assert db.ttl(entries[1].key) <= 600 < db.ttl(entries[0].key)


def test_the_stored_key_of_an_entry_has_the_version_of_its_commit_and_its_number(db):
    entries = db.transact(lambda tx: [tx.append(LOG, number) for number in range(11)])
    _, version = db.get(entries[10].key, with_version=True)
    assert entries[10].key == b"log:{a}:%016x000a" % version


def test_a_transaction_that_fails_appends_nothing(db):
    with pytest.raises(OutOfBounds), db.transaction() as tx:
        entry = tx.append(LOG, "sold")
        tx.add("stock", -1, at_least=0)
    with pytest.raises(InvalidArgument, match="only after"):
        entry.key
    assert not list(db.scan())


def test_a_reader_gets_each_entry_of_concurrent_writers_once(db):
    seen = [(b"", None)]
    with ThreadPoolExecutor(4) as pool:
        appending = [pool.submit(db.append, LOG, number) for number in range(40)]
        while True:
            is_done = all(each.done() for each in appending)
            seen += db.scan(seen[-1][0] + b"\0", prefix=LOG)
            if is_done:
                break
    assert seen[1:] == sorted((each.result(), number) for number, each in enumerate(appending))


def test_threads_may_append_through_one_transaction(db):
    with db.transaction() as tx, ThreadPoolExecutor(4) as pool:
        entries = list(pool.map(tx.append, [LOG] * 50, range(50)))
    assert dict(db.scan()) == {entry.key: number for number, entry in enumerate(entries)}


def test_a_transaction_may_read_and_trim_the_log_before_it_appends(db):
    def replace_all(tx):
        return tx.append(LOG, tx.delete_range(prefix=LOG))

    db.append(LOG, "old")
    assert [(db.transact(replace_all).key, 1)] == list(db.scan())


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda tx: tx.append("other:{a}:", 1), "no other log"),
        (lambda tx: tx.add("counter", home=True), "no other log"),
        (lambda tx: list(tx.scan(prefix=LOG)), "cannot read or change"),
        (lambda tx: tx.count(), "cannot read or change"),
        (lambda tx: tx.delete_range(prefix=LOG), "cannot read or change"),
    ],
)
def test_a_call_that_is_refused_after_an_append_has_no_effect(db, mistake, message):
    with db.transaction() as tx:
        entry = tx.append(LOG, "kept")
        with pytest.raises(InvalidArgument, match=message):
            mistake(tx)
    assert list(db.scan()) == [(entry.key, "kept")]


def test_an_append_that_is_refused_has_no_effect(db):
    with db.transaction() as tx:
        with pytest.raises(KeyTooLarge):
            tx.append(LOG * 10_000, "long")
        tx.add("counter", home=True)
        with pytest.raises(InvalidArgument, match="no other log"):
            tx.append(LOG, "late")
    assert dict(db.scan()) == {b"counter": 1}


@pytest.mark.parametrize("ending", [b"meta", b"7" * 16 + b"0000"], ids=["another key", "an imported entry"])
def test_a_key_after_the_end_of_a_log_stops_it(db, ending):
    db.put(LOG + ending, "in the way")
    with pytest.raises(InvalidArgument, match="sorts after the next entry") as raised:
        db.append(LOG, "refused")
    assert db.count() == 1 and db.append(b"log2:{a}:", "continued")
    db.delete(raised.value.detail["key"])
    assert db.get(db.append(LOG, "taken")) == "taken"


def test_only_a_hash_keyspace_needs_a_tag(shared_cluster):
    with Client(shared_cluster.address, keyspace=shared_cluster.new_keyspace("hash", shards=3), timeout=60) as db:
        with pytest.raises(InvalidArgument, match=r"needs a \{tag\}"), db.transaction() as tx:
            for _ in range(9):
                tx.append("log:", "refused")
        assert not db.count()
    with Client(shared_cluster.address, keyspace=shared_cluster.new_keyspace("range", shards=3), timeout=60) as db:
        assert db.get(db.append("log:", "taken")) == b"taken"


def test_positions_rise_after_an_engine_was_emptied_and_reopened(tmp_path):
    keys = []
    for _ in range(3):
        with Engine.open(tmp_path, workers=0, durability="os") as db:
            keys.append(db.append("log:", ""))
            db.delete(keys[-1])
            db.compact()
    assert keys == sorted({*keys})


@pytest.mark.parametrize(
    "changes",
    [
        {b"log:short": (APPEND, b"", 0)},
        {stand_in(b"a", 0): (APPEND, b"", 0), stand_in(b"b", 0): (APPEND, b"", 0)},
        {b"a": (PUT, b"", 0), stand_in(b"b", 0): (APPEND, b"", 0)},
        {stand_in(b"a", 0): (APPEND, b"", KEEP_TTL)},
    ],
    ids=["no stand-in", "two logs", "another home", "kept TTL"],
)
def test_a_server_refuses_a_malformed_append(changes):
    with pytest.raises(InvalidArgument, match="append"):
        check_commit(commit_frame(changes, {}), DEFAULT_LIMITS)


def test_a_plain_write_cannot_append():
    with pytest.raises(InvalidArgument):
        check_write(Write(0, 0, 0, None, None, 0, APPEND, [stand_in(b"a", 0)], [b""]), DEFAULT_LIMITS)
