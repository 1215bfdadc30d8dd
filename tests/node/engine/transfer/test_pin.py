"""A pinned tablet: files and dump together have all its rows at that moment, whatever happens later."""

from dataclasses import replace

import pytest
from msgspec.msgpack import encode

from shardkv.errors import InvalidArgument
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import (
    DELETE,
    PUT,
    PUT_EXPIRING,
    SEQNO_MAX,
    expand_kinds,
    expand_u64,
)
from shardkv_node.engine.store import Store
from shardkv_node.engine.transfer import memtable_dump as memory_dump
from shardkv_node.engine.transfer.memtable_dump import DumpSlice, decode_slice
from shardkv_node.engine.transfer.outgoing import TabletPin
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, commit_write, open_store

ROOMY = replace(TINY, memtable_bytes_max=1 << 20, frozen_memtables_max=3)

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
    assert number_of(pin.manifest.last_version) == 71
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


def test_a_pin_waits_for_the_moment_between_groups() -> None:
    store, tablet = store_with_rows()
    group = store.writer.log_group([WriteRequest(tablet, [b"under way"], PUT, [b"v"])])
    with pytest.raises(RuntimeError):
        store.outgoing.pin_tablet(tablet)
    pins: list[TabletPin] = []
    store.groups.between_groups(lambda: pins.append(store.outgoing.pin_tablet(tablet)))
    assert not pins
    store.writer.apply_group(group)
    assert b"under way" in dumped(pins[0])


def test_what_is_no_slice_is_refused() -> None:
    for data in (b"", b"\xc0", encode(DumpSlice(0, False, None))):  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument):
            decode_slice(data)
