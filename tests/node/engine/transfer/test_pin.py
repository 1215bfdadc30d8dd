"""A pinned tablet: files, memory and tail together are all it was told, whatever goes on meanwhile."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from msgspec.msgpack import encode

from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import (
    DELETE,
    NO_EXPIRY,
    PUT,
    PUT_EXPIRING,
    SEQNO_MAX,
    expand_kinds,
    expand_u64,
    make_version,
)
from shardkv_node.engine.store import Store
from shardkv_node.engine.transfer import memtable_dump as memory_dump
from shardkv_node.engine.transfer.memtable_dump import DumpSlice, decode_slice
from shardkv_node.engine.transfer.outgoing import TabletPin
from shardkv_node.engine.transfer.tail import (
    Tail,
    TailBatch,
    TailDigest,
    TailWrite,
    decode_tail,
    item_hash,
)
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, commit_write, open_store, plain_writes

ROOMY = replace(TINY, memtable_bytes_max=1 << 20, frozen_memtables_max=3)
LANE = b"L" * 16

Cell = tuple[int, int, int, bytes]
"""Kind, version, expiry, value."""


def store_with_rows(options: Options = ROOMY) -> tuple[Store, int]:
    store = open_store(CrashVfs(), options)
    tablet = store.tablets.create(b"t")
    for n in range(40):
        commit(store, tablet, [(b"k%02d" % n, b"old%d" % n)])
    return store, tablet


def slices(pin: TabletPin) -> list[DumpSlice]:
    found: list[DumpSlice] = []
    while (one := pin.dump_slice(len(found))) is not None:
        assert pin.dump_slice(len(found)) == one == decode_slice(encode(one))
        found.append(one)
    return found


def dumped(pin: TabletPin, *, records: bool = False) -> dict[bytes, Cell]:
    cells: dict[bytes, Cell] = {}
    for one in slices(pin):
        rows, n = one.rows, len(one.rows)
        assert rows.keys == sorted(set(rows.keys))
        kinds, versions = expand_kinds(rows.kinds, n), expand_u64(rows.versions, n)
        columns = zip(kinds, versions, expand_u64(rows.expiries, n), rows.values, strict=True)
        if one.records == records:
            cells.update(zip(rows.keys, columns, strict=True))
    return cells


def all_of(tail: Tail, after: int = 0, bytes_max: int = 200) -> list[TailWrite]:
    """Takes each batch twice, as if the first answer had been lost."""
    writes: list[TailWrite] = []
    while True:
        batch = tail.batch(after, bytes_max=bytes_max)
        assert batch == tail.batch(after, bytes_max=bytes_max) == decode_tail(encode(batch))
        if not batch.writes:
            return writes
        writes += batch.writes
        after += len(batch.writes)


def number_of(version: int) -> int:
    """Its place among the writes of the term."""
    return version & SEQNO_MAX


def test_the_dump_is_what_was_in_memory_at_the_moment_whatever_is_written_flushed_or_dropped_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory_dump, "SLICE_ROWS", 7)
    store, tablet = store_with_rows()
    store.freezer.flush()
    files = set(store.catalog.state.table_names())
    expected: dict[bytes, Cell] = {}
    for n in range(30):
        version = commit(store, tablet, [(b"k%02d" % n, None if n % 3 else b"new")]).version
        expected[b"k%02d" % n] = (DELETE, version, 0, b"") if n % 3 else (PUT, version, 0, b"new")
    expiring = commit_write(store, WriteRequest(tablet, [b"ends"], PUT_EXPIRING, [b"v"], expiries=1 << 50))
    expected[b"ends"] = (PUT_EXPIRING, expiring.version, 1 << 50, b"v")
    pin = store.outgoing.pin_tablet(tablet)
    assert pin.dump_rows == 31 and number_of(pin.manifest.last_version) == 71
    assert {meta.file_name for _, meta in pin.manifest.tables} == files
    first = pin.dump_slice(0)
    for n in range(60):
        commit(store, tablet, [(b"k%02d" % n, b"later"), (b"more%02d" % n, b"later")])
    store.freezer.flush()
    store.request_compaction()
    assert pin.dump_slice(0) == first
    assert dumped(pin) == expected
    assert all(store.catalog._vfs.exists(pin.path(name)) for name in files)
    store.tablets.drop(tablet)
    commit(store, store.tablets.create(b"other"), [(b"k", b"v")])
    assert all(store.catalog._vfs.exists(pin.path(name)) for name in files)
    pin.close()
    pin.close()
    assert not any(store.catalog._vfs.exists(pin.path(name)) for name in files)


def test_frozen_memtables_are_dumped_before_the_active_one() -> None:
    store, tablet = store_with_rows()
    store.health.closing = True  # no flush is started
    store.freezer.freeze()
    newer = commit(store, tablet, [(b"k01", b"newer")]).version
    pin = store.outgoing.pin_tablet(tablet)
    cells = dumped(pin)
    assert len(cells) == 40 and cells[b"k01"] == (PUT, newer, 0, b"newer") and cells[b"k02"][3] == b"old2"


def test_the_tail_has_every_write_in_order_whatever_way_it_came() -> None:
    store, tablet = store_with_rows()
    other = store.tablets.create(b"other")
    pin = store.outgoing.pin_tablet(tablet)
    told: list[int] = []
    pin.tail.on_write = lambda: told.append(pin.tail.added)
    commit(store, tablet, [(b"a", b"1"), (b"b", None)])
    commit(store, other, [(b"not", b"mine")])
    commit_write(store, WriteRequest(tablet, [b"e"], PUT_EXPIRING, [b"v"], expiries=1 << 50))
    commit_write(store, WriteRequest(tablet, [b"c"], PUT, [b"2"], token=(LANE, 1)))
    commit_write(store, WriteRequest(tablet, [b"c"], PUT, [b"2"], token=(LANE, 1)))  # made before
    commit_write(store, WriteRequest(tablet, [b"c"], PUT, [b"2"], conditions=[(b"c", 1)]))  # refused
    with_id = plain_writes([(tablet, [b"p"], [b"3"]), (other, [b"not"], [b"mine"])], ids=[(LANE, 2), (LANE, 2)])
    store.writer.apply_group(store.writer.log_group([with_id, plain_writes([(tablet, [b"q"], [b"4"])])]))
    store.freezer.flush()
    writes = all_of(pin.tail)
    rows = [write for write in writes if not write.records]
    assert [store.get_versioned(tablet, write.keys[0]) for write in rows[2:]] == [
        (write.values[0], write.version) for write in rows[2:]
    ]
    assert [write.keys for write in rows] == [[b"a", b"b"], [b"e"], [b"c"], [b"p"], [b"q"]]
    assert [write.kinds for write in rows][:2] == [bytes((PUT, DELETE)), PUT_EXPIRING]
    assert [write.keys for write in writes if write.records] == [[LANE], [LANE]]
    assert told[-1] == pin.tail.added == len(writes) == pin.tail.given
    digest = TailDigest()
    for write in reversed(writes):
        digest.add(write.hash)
    for one in slices(pin):
        digest.add(one.hash)
    assert pin.digest.value == digest.value
    pin.close()
    commit(store, tablet, [(b"a", b"9")])
    assert pin.tail.added == len(writes)


def test_a_write_under_way_is_in_the_tail_and_a_pin_waits_for_the_moment_between_groups() -> None:
    store, tablet = store_with_rows()
    group = store.writer.log_group([WriteRequest(tablet, [b"under way"], PUT, [b"v"])])
    with pytest.raises(RuntimeError):
        store.outgoing.pin_tablet(tablet)
    pins: list[TabletPin] = []
    store.groups.between_groups(lambda: pins.append(store.outgoing.pin_tablet(tablet)))
    assert not pins
    store.writer.apply_group(group)
    assert b"under way" in dumped(pins[0]) and not pins[0].tail.added
    with pytest.raises(InvalidArgument, match="pinned already"):
        store.groups.between_groups(lambda: pins.append(store.outgoing.pin_tablet(tablet)))
    pins[0].close()
    assert not store.outgoing.pin_tablet(tablet).tail.added


def test_a_tail_over_its_bound_says_so_holds_nothing_and_a_new_pin_has_it_all() -> None:
    store, tablet = store_with_rows()
    pin = store.outgoing.pin_tablet(tablet, tail_bytes_max=3000)
    for _ in range(4):
        commit(store, tablet, [(b"k", b"v" * 300)])
    assert [write.seqno for write in all_of(pin.tail)] == [41, 42, 43, 44]
    assert pin.tail.batch(4).writes == [] and pin.tail.held_bytes == 0
    for _ in range(9):
        commit(store, tablet, [(b"k", b"v" * 300)])
    assert pin.tail.overflowed and pin.tail.held_bytes == 0
    with pytest.raises(ShardUnavailable):
        pin.tail.batch(4)
    pin.close()
    pin = store.outgoing.pin_tablet(tablet)
    assert number_of(pin.manifest.last_version) == 53 and dumped(pin)[b"k"][1] == make_version(
        store.catalog.state.term, 53
    )


def test_a_tail_is_asked_for_what_comes_next_only() -> None:
    tail = Tail(TailDigest(), {})
    for seqno in range(1, 6):
        tail.add(RowsEntry(1, make_version(1, seqno), [b"k"], PUT, NO_EXPIRY, [b"v"]))
    for after in (1, -1):
        with pytest.raises(InvalidArgument):
            tail.batch(after)
    assert len(tail.batch(0, bytes_max=1).writes) == 1
    assert len(tail.batch(1, bytes_max=1000).writes) == 2
    for after in (0, 4):
        with pytest.raises(InvalidArgument):
            tail.batch(after)


def test_what_is_no_batch_or_slice_is_refused() -> None:
    good = TailWrite(False, 1, 1, [b"a", b"b"], PUT, 0, [b"1"])
    for data in (b"", b"\xc0", encode(TailBatch(0, [good])), encode(DumpSlice(0, False, None))):  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument):
            decode_tail(data)
        with pytest.raises(InvalidArgument):
            decode_slice(data)


def test_a_digest_knows_every_field_and_no_order() -> None:
    rng = random.Random(3)
    base = (make_version(1, 2), [b"k", b"l"], PUT, 0, [b"v", b"w"])
    others = [
        (make_version(1, 3), *base[1:]),
        (base[0], [b"k", b"m"], *base[2:]),
        (*base[:2], bytes((PUT, DELETE)), *base[3:]),
        (*base[:3], 7, base[4]),
        (*base[:4], [b"v", b"x"]),
        (base[0], [b"kl", b""], *base[2:]),
    ]
    hashes = [item_hash(*item, records=records) for item in (base, *others) for records in (False, True)]  # type: ignore[arg-type]
    assert len(set(hashes)) == len(hashes)
    assert hashes[0] == 200705350879911251059487559050811234188  # written once: it must never change
    digests = []
    for _ in range(3):
        rng.shuffle(hashes)
        digest = TailDigest()
        for one in hashes:
            digest.add(one)
        digests.append(digest.value)
    assert len(set(digests)) == 1 and digests[0][0] == len(hashes)
