"""`db.log` and `tx.log`. The simulation has them under faults."""

import json
import pickle
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from shardkv import (
    Admin,
    Client,
    DiskFull,
    EntriesTrimmed,
    InvalidArgument,
    KeyspaceFull,
    OutOfBounds,
    ShardUnavailable,
)
from shardkv.client.blocking.watch import Watch
from shardkv.logs.format import LogKeys
from shardkv_node.engine import Engine
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

AHEAD = "00000000" + "7" * 16 + "0000"
"""A position from a cluster whose versions are higher."""


def values(entries):
    return [entry.value for entry in entries]


def import_entry(db, name, position=AHEAD):
    db.put(LogKeys(name).entry(position), "imported")


def append_in_a_block(db, name, value):
    with db.transaction() as tx:
        tx.put(f"order:{name}", tx.get(f"order:{name}", 0) + 1)
        entries = [tx.log(name).append(value), tx.log(name).append(value)]
    assert entries[0].position < entries[1].position
    return entries[1].position


WAYS = {
    "call": lambda db, name, value: db.log(name).append(value),
    "function": lambda db, name, value: db.transact(lambda tx: tx.log(name).append(value)).position,
    "block": append_in_a_block,
}


@pytest.mark.both_forms
def test_a_reader_continues_after_its_position(log):
    assert log.read() == []
    positions = [log.append({"number": number}) for number in range(3)]
    assert positions == sorted({*positions}) and re.fullmatch("[0-9a-f]{28}", positions[0])
    assert [(each.position, each.value["number"]) for each in log.read()] == [*zip(positions, range(3), strict=True)]
    assert values(log.read(after=positions[0].encode(), limit=1)) == [{"number": 1}]
    assert log.read(after=positions[2]) == log.read(limit=0, wait=None) == []


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_names_do_not_interfere(shared_cluster, connect, partition):
    db = connect(keyspace=shared_cluster.new_keyspace(partition, shards=2), decode_responses=True)
    names = ["room:1", "room:12", "", "%", "a}", "a%7D", "a}:entry:", "{a}", "a"]
    for name in names * 2:
        db.log(name).append(name)
    assert {name: values(db.log(name).read()) for name in names} == {name: [name, name] for name in names}


def test_a_sale_and_its_entry_commit_together(db, log):
    def sell(tx):
        tx.add(f"tickets:{log.name}", at_most=1)
        entry = tx.log(log.name).append("sold")
        with pytest.raises(InvalidArgument, match="no other log"):
            tx.log("another").append("refused")
        with pytest.raises(InvalidArgument, match="only after"):
            entry.position
        return entry

    position = db.transact(sell).position
    with pytest.raises(OutOfBounds):
        db.transact(sell)
    assert [entry.position for entry in log.read()] == [position]


def test_a_second_commit_appends_nothing(db, log):
    with db.transaction() as tx:
        tx.log(log.name).append(1)
        tx.commit()
        with pytest.raises(InvalidArgument, match="has ended"):
            tx.commit()
    assert values(log.read()) == [1]


def test_a_trim_stops_only_readers_that_have_missed_entries(db, log):
    positions = [log.append(number) for number in range(5)]
    log.trim(positions[2])
    log.trim(positions[0])
    assert values(log.read()) == values(log.read(after=positions[2])) == [3, 4]
    assert values(log.read(limit=1)) == [3] and db.count(prefix=LogKeys(log.name).entries) == 3
    with pytest.raises(EntriesTrimmed) as raised:
        log.read(after=positions[1], limit=1)
    assert raised.value.detail["trimmed"] == positions[2]


@pytest.mark.parametrize("trimmed", [0, 2])
@pytest.mark.parametrize("start", [lambda log: log.read().position, lambda log: log.last()], ids=["read", "last"])
def test_the_reader_of_an_empty_log_has_a_position(log, trimmed, start):
    for number in range(trimmed):
        log.trim(log.append(number))
    position = start(log)
    assert log.read(after=position, wait=0.01).position == position
    first, second = log.append("first"), log.append("second")
    assert [log.read(after=position, limit=limit).position for limit in range(4)] == [position, first, second, second]
    log.trim(first)
    with pytest.raises(EntriesTrimmed, match=f"Read with after='{first}'"):
        log.read(after=position)
    assert log.last() == second


def test_the_result_of_a_read_is_a_list_for_other_libraries(log):
    position = log.append("one")
    copy = pickle.loads(pickle.dumps(entries := log.read()))
    assert (copy, copy.position) == (entries, position)
    assert msgspec.json.decode(msgspec.json.encode(entries)) == [{"position": position, "value": "one"}]


@pytest.mark.parametrize("count", [0, 1, 3])
@pytest.mark.parametrize("is_imported", [False, True])
def test_a_drop_leaves_no_key_and_stops_the_readers(db, log, count, is_imported):
    if is_imported:
        import_entry(db, log.name)
        log.trim(AHEAD)
    positions = [log.append(number) for number in range(count)]
    neighbor = db.log(log.name + "2")
    neighbor.append("stays")
    log.drop()
    assert db.count(prefix=LogKeys(log.name).root) == 0 and values(neighbor.read()) == ["stays"]
    log.append("new")
    for position in positions:
        with pytest.raises(EntriesTrimmed, match="dropped") as raised:
            log.read(after=position)
        assert "every reader" not in raised.value.hint, "no trim is to blame"
        assert values(log.read(after=raised.value.detail["trimmed"])) == ["new"]


def after_the_next_scan(monkeypatch, rival):
    def scan(*args, **options):
        monkeypatch.undo()
        rows = [*Client.scan(*args, **options)]
        rival()
        return iter(rows)

    monkeypatch.setattr(Client, "scan", scan)


@pytest.mark.blocking_only
def test_an_entry_that_is_appended_during_a_drop_keeps_its_place(db, log, monkeypatch):
    import_entry(db, log.name)
    after_the_next_scan(monkeypatch, lambda: log.append("during"))
    log.drop()
    log.append("after")
    assert values(log.read(after=AHEAD)) == values(log.read()) == ["during", "after"]


@pytest.mark.blocking_only
def test_a_trim_that_a_drop_overtakes_stores_no_mark(db, log, monkeypatch):
    position = log.append("old")
    after_the_next_scan(monkeypatch, log.drop)
    log.trim(position)
    assert db.count(prefix=LogKeys(log.name).root) == 0


@pytest.mark.blocking_only
def test_a_read_during_a_drop_returns_no_emptied_entry(db, log, monkeypatch):
    db.put(LogKeys(log.name).entry(log.append("old")), "emptied by the trim")
    after_the_next_scan(monkeypatch, log.drop)
    assert log.read() == []


@pytest.mark.blocking_only
def test_a_log_whose_entries_a_restore_may_bring_back_is_not_dropped(log, monkeypatch):
    monkeypatch.setattr(Client, "_has_loss", lambda *args: True)
    with pytest.raises(InvalidArgument, match="restore or forget"):
        log.drop()


def test_a_trim_beyond_the_end_hides_no_later_entry(log):
    log.trim("f" * 28)
    last = log.append("old")
    log.trim("f" * 28)
    assert log.read() == []
    log.append("new")
    assert values(log.read()) == values(log.read(after=last)) == ["new"]


def test_a_log_that_has_filled_its_keyspace_can_be_trimmed(shared_cluster, connect, form):
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace(f"full-log-{form}", shards=1, max_bytes=10_000)
    log, positions = connect(keyspace=f"full-log-{form}").log("long name " * 10), []
    with pytest.raises(KeyspaceFull):
        positions.extend(log.append("x") for _ in range(100))
    with pytest.raises(KeyspaceFull, match="Trim at least two entries"):
        log.trim(positions[0])
    log.trim(positions[1])
    log.trim(positions[-2])
    assert [entry.position for entry in log.read()] == positions[-1:]
    assert log.append("x") > positions[-1]
    with pytest.raises(KeyspaceFull):
        positions.extend(log.append("x") for _ in range(100))
    log.drop()
    assert log.read() == []


@pytest.mark.long
@pytest.mark.blocking_only
def test_a_trim_on_a_full_disk_names_a_step_that_works(tmp_path, form):
    def restart(reserve_bytes):
        (tmp_path / "config.toml").write_text(f"[engine]\ndisk_reserve_bytes = {reserve_bytes}\n")
        world.run("cluster", "restart", "node-1", "--data-dir", str(world.data_dir))

    with cluster_world(tmp_path, "--nodes", "1", config="[engine]\n") as world, world.client() as db:
        log = db.log("outbox")
        position = log.append("x")
        restart(2 * shutil.disk_usage(tmp_path).free)
        with pytest.raises(DiskFull, match=r"stores a mark.*lower disk_reserve_bytes"):
            log.trim(position, timeout=2)
        assert len(log.read()) == 1
        restart(2**20)
        log.trim(position)
        assert log.read() == []


def test_an_entry_that_cannot_be_decoded_can_be_skipped(connect, log):
    log.append("before")
    connect().log(log.name).append(b"{")
    log.append("after")
    with pytest.raises(InvalidArgument, match="limit=1") as raised:
        log.read()
    assert values(log.read(limit=raised.value.detail["readable"])) == ["before"]
    assert values(log.read(after=raised.value.detail["position"])) == ["after"]


@pytest.mark.blocking_only
def test_a_trim_that_fails_has_hidden_its_entries_and_can_be_repeated(db, log, monkeypatch):
    def fail(*args, **options):
        raise ShardUnavailable("It is unavailable.")

    positions = [log.append(number) for number in range(4)]
    with monkeypatch.context() as patch, pytest.raises(ShardUnavailable):
        patch.setattr(Client, "delete_range", fail)
        log.trim(positions[2])
    assert values(log.read()) == [3]
    log.trim(positions[2])
    assert db.count(prefix=LogKeys(log.name).entries) == 2


@pytest.mark.blocking_only
@pytest.mark.parametrize("has_position", [True, False])
def test_a_trim_just_before_the_scan_is_noticed(log, monkeypatch, has_position):
    def trim_first(*args, **options):
        monkeypatch.undo()
        log.trim(positions[2])
        return Client.scan(*args, **options)

    positions = [log.append(number) for number in range(4)]
    monkeypatch.setattr(Client, "scan", trim_first)
    if has_position:
        with pytest.raises(EntriesTrimmed):
            log.read(after=positions[0])
    else:
        assert values(log.read(limit=1)) == [3]


@pytest.mark.both_forms
def test_a_reader_waits_for_each_entry_of_concurrent_writers(log):
    assert log.read(wait=0.01) == []
    seen = []
    with ThreadPoolExecutor(3) as pool:
        appending = [pool.submit(log.append, number) for number in range(20)]
        while len(seen) < 20:
            seen += log.read(after=seen[-1].position if seen else None, wait=None)
    assert [(each.position, each.value) for each in seen] == sorted((f.result(), n) for n, f in enumerate(appending))


@pytest.mark.blocking_only
def test_an_append_wakes_a_reader(log, monkeypatch):
    polls, poll = [], Watch.poll
    monkeypatch.setattr(Watch, "poll", lambda *args: polls.append(True) or poll(*args))
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(log.read, wait=100)
        until(lambda: polls)
        log.append("awaited")
        assert values(reading.result(60)) == ["awaited"]


@pytest.mark.both_forms
@pytest.mark.parametrize("is_trimmed", [False, True], ids=["entry", "trimmed"])
@pytest.mark.parametrize("way", WAYS)
def test_positions_rise_after_an_import(connect, db, log, way, is_trimmed):
    import_entry(db, log.name)
    if is_trimmed:
        log.trim(AHEAD)
    # The second client has not seen the new generation.
    positions = [WAYS[way](client, log.name, "new") for client in (db, connect(codec="json"), db)]
    assert [AHEAD, *positions] == sorted({AHEAD, *positions})
    assert {*positions} <= {entry.position for entry in log.read(after=AHEAD)}
    assert len(log.read(after=AHEAD)) == (6 if way == "block" else 3) and positions[-1].startswith("00000001")
    assert db.get(f"order:{log.name}") == (3 if way == "block" else None)


@pytest.mark.parametrize("way", WAYS)
def test_a_client_with_another_generation_appends_at_the_end(connect, db, log, way):
    """First its generation is behind, with nothing in the way. Then the log goes back, as in a restore."""
    keys = LogKeys(log.name)
    WAYS[way](db, log.name, "first")
    db.put(keys.generation(1), "")
    assert WAYS[way](db, log.name, "second").startswith("00000001")
    db.delete_range(prefix=keys.entries.removesuffix(b"entry:"))
    assert WAYS[way](db, log.name, "third") < connect(codec="json").log(log.name).append("fourth")


def test_an_imported_log_continues_if_its_entries_are_in_two_shards(shared_cluster, connect):
    with Admin(shared_cluster.address) as admin:
        name = shared_cluster.new_keyspace("range", shards=1)
        db = connect(keyspace=name, codec="json")
        import_entry(db, "split")
        [shard] = admin.shards(keyspace=name)
        admin.split_shard(shard.id, at=LogKeys("split").entry(AHEAD))
    assert db.log("split").append("new") > AHEAD


@pytest.mark.blocking_only
def test_an_append_takes_one_request(db, log, monkeypatch):
    import_entry(db, log.name)
    log.append("starts a generation")
    requests, send = [], Client._run_one
    monkeypatch.setattr(Client, "_run_one", lambda *args: requests.append(True) or send(*args))
    monkeypatch.setattr(Client, "scan", None)
    db.log(log.name).append(1)
    WAYS["function"](db, log.name, 2)
    assert len(requests) == 2


def test_a_log_of_format_1_continues(shared_cluster, connect):
    db = connect(keyspace=shared_cluster.new_keyspace(shards=1), decode_responses=True)
    db.put_many(json.loads(Path(__file__).with_name("golden_v1.json").read_text()))
    log = db.log("100% {a}")
    assert log.append("fourth").startswith("00000002")
    assert values(log.read()) == ["second", "third", "fourth"]


@pytest.mark.parametrize("position", [7, "", "7", "log.1:{a}:entry:" + AHEAD, AHEAD.upper() + "A", b"\xff" * 28])
def test_anything_but_a_position_is_refused(log, position):
    with pytest.raises(InvalidArgument, match="28 hex digits"):
        log.read(after=position)
    with pytest.raises(InvalidArgument, match="28 hex digits"):
        log.trim(position)


def test_a_key_that_the_client_cannot_decode_is_not_appended(connect):
    with pytest.raises(InvalidArgument):
        connect(decode_responses=True).append(b"\xff{a}", "value")
    assert connect().count(prefix=b"\xff{a}") == 0


def test_an_engine_has_no_named_logs(tmp_path):
    with Engine.open(tmp_path, workers=0) as engine, pytest.raises(InvalidArgument, match="engine"):
        engine.transact(lambda tx: tx.log("a"))
