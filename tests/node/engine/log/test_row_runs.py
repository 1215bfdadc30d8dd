"""The rows of a log, read a window at once: the same as one by one, and damage found at the same place."""

import random
from collections.abc import Sequence

import msgspec
import pytest

from shardkv.errors import Corruption
from shardkv_node.engine.embedded.fast_path import FastPutPath
from shardkv_node.engine.log import reader as log_reader
from shardkv_node.engine.log.entries import (
    Entry,
    RowsEntry,
    WriteEntry,
    as_rows,
    join_rows,
    split_by_tablet,
    split_by_version,
)
from shardkv_node.engine.log.reader import ENTRY_DECODER, SegmentReader
from shardkv_node.engine.log.row_runs import clip, read_rows
from shardkv_node.engine.log.writer import LogWriter, join_payloads
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import read_current, read_manifest
from shardkv_node.engine.manifest.recovery import LogReplay, RecoveryReport
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, expand_kinds, expand_u64, pack_u64
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.store_driver import STORE, commit, open_store, scan

PATH = "/000002.wal"
QUIET = Options(workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0)

Row = tuple[int, int, bytes, int, int, bytes]
"""Tablet, version, key, kind, expiry, value."""


def write_log(groups: Sequence[Sequence[Entry]], *, mark_every: int = 0) -> CrashVfs:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=bytes(16), number=2)
    for number, entries in enumerate(groups, 1):
        log.append(entries, number)
        if mark_every and number % mark_every == 0:
            log.sync()
            log.note_synced(log.offset)
            log.mark(number)
    return vfs


def put(version: int, key: bytes = b"k", *, tablet: int = 1) -> RowsEntry:
    return RowsEntry(tablet, version, [key], PUT, 0, [b"v%d" % version])


def rows_of(entry: RowsEntry) -> list[Row]:
    """One by one, whatever its columns look like."""
    n, tablets = len(entry.keys), entry.tablets
    each = [tablets] * n if isinstance(tablets, int) else tablets
    kinds, versions, expiries = (
        expand_kinds(entry.kinds, n),
        expand_u64(entry.versions, n),
        expand_u64(entry.expiries, n),
    )
    return list(zip(each, versions, entry.keys, kinds, expiries, entry.values, strict=True))


def random_entry(chance: random.Random, version: int) -> tuple[RowsEntry, int]:
    """An entry whose columns have one value or many, and the last version in it."""
    n = chance.choice((1, 1, 2, 7))
    rising = chance.random() < 0.5
    versions = [version + 1 + place * rising for place in range(n)]
    kinds = [chance.choice((PUT, DELETE, PUT_EXPIRING)) for _ in range(n)]
    alike = chance.random() < 0.4
    entry = RowsEntry(
        chance.choice((1, 2)) if chance.random() < 0.5 else [chance.choice((1, 2, 3)) for _ in range(n)],
        versions[0] if versions[0] == versions[-1] and chance.random() < 0.5 else pack_u64(versions),
        [b"k%d" % chance.randrange(20) for _ in range(n)],
        PUT if alike else bytes(kinds),
        0 if alike else pack_u64([77 if kind == PUT_EXPIRING else 0 for kind in kinds]),
        [chance.randbytes(5) for _ in range(n)],
    )
    return entry, versions[-1]


def random_groups(chance: random.Random) -> list[list[Entry]]:
    """What a log may hold, also entries of the first form."""
    groups: list[list[Entry]] = []
    version = 1 << 40
    for _ in range(100):
        group: list[Entry] = []
        for _ in range(chance.choice((1, 1, 1, 3))):
            entry, version = random_entry(chance, version)
            group.append(entry)
        if chance.random() < 0.2:
            version += 1
            group.append(WriteEntry(1, 1, version & (1 << 40) - 1, None, [b"a", b"b"], b"\x01\x02", 0, [b"x", b""]))
        groups.append(group)
    return groups


@pytest.mark.parametrize("window_bytes", [200, 5000, 1 << 17])
def test_the_rows_of_each_tablet_come_in_order(window_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_reader, "_WINDOW_BYTES", window_bytes)
    for seed in range(10):
        chance = random.Random(seed)
        groups = random_groups(chance)
        expected: dict[int, list[Row]] = {}
        for entry in map(as_rows, [entry for group in groups for entry in group]):
            for row in rows_of(entry):
                expected.setdefault(row[0], []).append(row)
        found: dict[int, list[Row]] = {}
        for tablet, rows in read_rows(write_log(groups, mark_every=chance.choice((0, 1, 7))), PATH):
            assert rows.tablets == tablet
            found.setdefault(tablet, []).extend(rows_of(rows))
        assert found == expected


def test_entries_are_joined_and_split_without_losing_a_row() -> None:
    for seed in range(50):
        chance = random.Random(seed)
        entries = [random_entry(chance, 10 * number)[0] for number in range(chance.randrange(1, 9))]
        joined = join_rows(entries)
        assert rows_of(joined) == [row for entry in entries for row in rows_of(entry)]
        parts = split_by_tablet(joined)
        assert sorted(row for part in parts.values() for row in rows_of(part)) == sorted(rows_of(joined))
        for tablet, part in parts.items():
            assert {row[0] for row in rows_of(part)} == {tablet}
            writes = split_by_version(part)
            assert [row for write in writes for row in rows_of(write)] == rows_of(part)
            assert [write.versions for write in writes] == sorted({row[1] for row in rows_of(part)})


def test_a_log_of_single_puts_is_read_in_few_runs() -> None:
    found = list(read_rows(write_log([[put(n, b"%d" % n)] for n in range(1, 5001)]), PATH))
    assert len(found) < 10 and sum(len(rows.keys) for _, rows in found) == 5000


@pytest.mark.parametrize("above,upto,left", [(0, 99, [3, 4, 5]), (3, 4, [4]), (5, 9, []), (0, 2, []), (4, 5, [5])])
def test_rows_are_clipped_to_the_versions_of_a_flush(above: int, upto: int, left: list[int]) -> None:
    whole = join_rows([put(version) for version in (3, 4, 5)])
    assert rows_of(clip(whole, above, upto)) == [row for version in left for row in rows_of(put(version))]
    one = RowsEntry(1, 4, [b"a", b"b"], PUT, 0, [b"", b""])
    assert rows_of(clip(one, above, upto)) == (rows_of(one) if above < 4 <= upto else [])


@pytest.mark.parametrize(
    "bad", [[[9, 1, 1, [b"a"], 1, 0, []]], [[1, 1, 9, 1, None, [b"a"], 1, 0, []]], [[99, 1]], b"no list"]
)
def test_a_payload_among_good_ones_that_makes_no_sense_is_named(bad: object) -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=bytes(16), number=2)
    for n in range(1, 9):
        log.append([put(n)], n)
    offset = log.offset
    log.append_payload(msgspec.msgpack.encode(bad), 9)
    log.append([put(10)], 10)
    with pytest.raises(Corruption) as caught:
        list(read_rows(vfs, PATH))
    assert caught.value.offset == offset


@pytest.mark.parametrize("numbers", [(1, 9), (4, 3)])
def test_a_log_that_does_not_follow_itself_is_refused_at_the_group_where_it_does_not(numbers: tuple[int, int]) -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    last = 0
    for n in range(2):
        last = commit(store, tablet, [(b"%d" % n, b"v")]).version
    offsets = []
    for number in numbers:
        offsets.append(store.log.segment.offset)
        store.log.segment.append([put(last - 2 + number, tablet=tablet)], store.log.segment.hlc + 1)
    with pytest.raises(Corruption, match="does not follow") as caught:
        open_store(vfs.crash(keep_everything))
    assert caught.value.offset == offsets[numbers[0] == 4]


@pytest.mark.parametrize(("tablet", "term", "problem"), [(9, 1, "tablet 9"), (1, 99, "term 99")])
def test_rows_of_an_unknown_tablet_or_term_are_refused(tablet: int, term: int, problem: str) -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    store.tablets.create(b"t")
    for n in range(1, 5):
        store.log.segment.append([put(term << 40 | n, tablet=tablet)], store.log.segment.hlc + 1)
    with pytest.raises(Corruption, match=problem):
        open_store(vfs.crash(keep_everything))


@pytest.mark.parametrize("flushed", [0, 1, 7, 9, 10])
def test_what_tables_have_is_not_replayed(flushed: int) -> None:
    vfs = CrashVfs()
    store = open_store(vfs, Options(durability="os", workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0))
    tablet = store.tablets.create(b"t")
    lane = FastPutPath(store, tablet)
    lane.grant()
    versions = [0]
    for n in range(10):
        versions.append(lane.put(b"%d" % n, b"v%d" % n))
    store.close()
    identity = read_identity(vfs, STORE)
    assert identity is not None
    state, _ = read_manifest(vfs, STORE, read_current(vfs, STORE), identity)
    state.tablets[tablet].flushed_version = versions[flushed]
    report = RecoveryReport()
    replay = LogReplay(vfs, STORE, state, report)
    replay.run()
    assert report.rows_replayed == 10 - flushed
    assert sorted(replay.memtables[tablet].keys()) == [b"%d" % n for n in range(flushed, 10)]
    assert replay.last_versions[tablet] == versions[10]


def test_an_unsynced_log_survives_one_crash_after_another() -> None:
    vfs, expected = CrashVfs(), {}
    for turn in range(4):
        store = open_store(vfs, Options(durability="os", workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0))
        tablet = next(iter(store.tablets.labels), 0) or store.tablets.create(b"t")
        assert scan(store, tablet) == dict(sorted(expected.items()))
        for n in range(0, 100, 3):
            operations = [(b"%d" % (n + i), b"%d" % turn) for i in range(1 + n % 20)]
            expected.update(operations)
            commit(store, tablet, list(operations))
        vfs = vfs.crash(keep_everything)
    assert scan(open_store(vfs), tablet) == dict(sorted(expected.items()))


def test_joined_payloads_hold_the_same_entries() -> None:
    chance = random.Random(3)
    for sizes, count in (((1, 1, 2, 15), 1500), ((1, 15, 16), 150), ((1, 15, 300), 150), ((1, 2, 2000), 30)):
        groups = [[put(n + i) for i in range(chance.choice(sizes))] for n in range(count)]
        encoded = [msgspec.msgpack.encode(group) for group in groups]
        joined = join_payloads([payload for one in encoded for payload in (one, b"")])
        entries = [entry for group in groups for entry in group]
        assert [entry for payload in joined for entry in ENTRY_DECODER.decode(payload)] == entries
        assert len(joined) == (2 if sizes[-1] == 15 else count)
    assert join_payloads([]) == join_payloads([b""]) == []


def test_groups_say_the_same_as_runs() -> None:
    vfs = write_log([[put(n)] for n in range(1, 50)], mark_every=5)
    reader: SegmentReader[Entry] = SegmentReader(vfs, PATH, decoder=ENTRY_DECODER)
    groups = list(reader.groups())
    assert [group.end for group in groups] == [group.offset for group in groups[1:]] + [reader.valid_end]
    assert groups[-1].synced_offset == reader.synced_end
