"""The log's bytes: the worked example, round trips, and the line between a torn tail and damage."""

import google_crc32c
import msgspec
import pytest

from shardkv.errors import Corruption, StoreMismatch, UnsupportedFormat
from shardkv_node.engine.log import format as log_format
from shardkv_node.engine.log.entries import Entry, RowsEntry, WriteEntry
from shardkv_node.engine.log.format import GROUP_BYTES, HEADER_BYTES
from shardkv_node.engine.log.reader import ENTRY_DECODER, FileHeader, SegmentReader, check_identity
from shardkv_node.engine.log.row_runs import read_rows
from shardkv_node.engine.log.writer import LogWriter, file_header
from tests.node.engine.crash_vfs import CrashVfs

STORE_ID = bytes(range(16))
PATH = "/000002.wal"


def put(version: int, key: bytes = b"k", value: bytes = b"v") -> RowsEntry:
    return RowsEntry(1, version, [key], 1, 0, [value])


def make_log(vfs: CrashVfs, groups: int, *, synced: int = 0) -> list[int]:
    """A segment with one write per group; the first `synced` groups are known to be on disk. Returns group offsets."""
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2, previous=(1, 56), hlc=5)
    offsets = []
    for number in range(groups):
        offsets.append(log.offset)
        log.append([put(number + 1)], 10 + number)
        if number < synced:
            log.sync()
            log.note_synced(log.offset)
    log.close()
    return offsets


def open_reader(vfs: CrashVfs, end: int | None = None) -> SegmentReader[Entry]:
    return SegmentReader(vfs, PATH, decoder=ENTRY_DECODER, end=end)


def example_bytes() -> bytes:
    lines = (log_format.__doc__ or "").split("Worked example")[1].splitlines()
    words = [line.split() for line in lines if line.startswith("    0")]
    return b"".join(bytes.fromhex("".join(w for w in row[1:] if len(w) == 2)) for row in words)


def test_the_worked_example_reads_as_it_says() -> None:
    vfs = CrashVfs()
    vfs.replace(PATH, example_bytes())
    reader = open_reader(vfs)
    assert reader.header == FileHeader(STORE_ID, 2, 1, 56)
    group, mark = reader.groups()
    assert reader.decode(group) == [put(1 << 40 | 7)]
    assert (group.hlc, group.synced_offset) == (1 << 32, HEADER_BYTES)
    assert (mark.payload, mark.synced_offset) == (b"", group.end)
    assert reader.torn_tail is None and reader.valid_end == len(example_bytes())


def test_the_writer_writes_the_worked_example() -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2, previous=(1, 56), hlc=0)
    log.append([put(1 << 40 | 7)], 1 << 32)
    log.note_synced(log.offset)
    log.mark((1 << 32) + 1)
    assert bytes(vfs.files[PATH].data) == example_bytes()


def test_a_single_put_is_logged_like_any_group() -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2, previous=(1, 56), hlc=0)
    log.append_put(tablet=1, version=7, key=b"k", value=b"v", hlc=10)
    log.append_put(tablet=1, version=8, key=b"l", value=b"", hlc=11)
    reader = open_reader(vfs)
    groups = list(reader.groups())
    assert list(map(reader.decode, groups)) == [[put(7)], [put(8, b"l", b"")]]
    assert [(group.hlc, group.synced_offset) for group in groups] == [(10, HEADER_BYTES), (11, HEADER_BYTES)]
    assert (log.hlc, log.offset) == (11, groups[-1].end)


def test_entries_of_both_forms_are_read_back() -> None:
    everything: list[Entry] = [
        WriteEntry(1, 2, 3, (b"client", 9), [b"a", b"b"], b"\x01\x02", bytes(16), [b"x", b""]),
        RowsEntry([1, 2], bytes(16), [b"a", b"b"], b"\x01\x02", bytes(16), [b"x", b""]),
    ]
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    log.append(everything, 1)
    reader: SegmentReader[Entry] = SegmentReader(vfs, PATH, decoder=ENTRY_DECODER)
    assert [reader.decode(group) for group in reader.groups()] == [everything]
    types = [msgspec.msgpack.decode(msgspec.msgpack.encode(entry))[0] for entry in everything]
    assert types == [1, 9]


@pytest.mark.parametrize("length", [0, 1, 4095, 70_000, 3 << 20])
def test_groups_of_any_size_are_read_back(length: int) -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    for seqno in range(1, 4):
        log.append([put(seqno, value=b"v" * length)], seqno)
    assert [len(value) for _, rows in read_rows(vfs, PATH) for value in rows.values] == [length] * 3


def test_a_log_cut_at_any_byte_gives_the_whole_groups_before_and_reports_the_rest() -> None:
    vfs = CrashVfs()
    offsets = make_log(vfs, 4)
    data = bytes(vfs.files[PATH].data)
    for length in range(HEADER_BYTES, len(data)):
        vfs.replace(PATH, data[:length])
        reader = open_reader(vfs)
        whole = [group.offset for group in reader.groups()]
        assert whole == [
            offset for offset, end in zip(offsets, [*offsets[1:], len(data)], strict=True) if end <= length
        ]
        torn = reader.torn_tail
        if length in offsets:
            assert torn is None
        else:
            assert torn is not None and torn.offset + torn.bytes == length and torn.offset == reader.valid_end


def test_a_flipped_bit_before_the_synced_end_is_corruption_and_behind_it_a_torn_tail() -> None:
    vfs = CrashVfs()
    offsets = make_log(vfs, 4, synced=2)  # the third group says that two are on disk
    data = bytes(vfs.files[PATH].data)
    for offset in range(HEADER_BYTES, len(data)):
        for bit in (0, 5):
            flipped = bytearray(data)
            flipped[offset] ^= 1 << bit
            vfs.replace(PATH, bytes(flipped))
            reader = open_reader(vfs)
            if offset < offsets[2]:
                with pytest.raises(Corruption) as caught:
                    list(reader.groups())
                assert caught.value.path == PATH and caught.value.offset in offsets[:2]
            else:
                assert len(list(reader.groups())) in (2, 3)
                assert reader.torn_tail is not None and reader.torn_tail.offset in offsets[2:]


def test_a_closed_segment_must_be_valid_to_the_end_its_successor_names() -> None:
    vfs = CrashVfs()
    offsets = make_log(vfs, 3)
    data = bytes(vfs.files[PATH].data)
    assert len(list(open_reader(vfs, end=len(data)).groups())) == 3
    assert len(list(open_reader(vfs, end=offsets[2]).groups())) == 2  # what is behind is void, and not looked at
    vfs.replace(PATH, data[:-1])
    with pytest.raises(Corruption, match="shorter than it was"):
        open_reader(vfs, end=len(data))
    flipped = bytearray(data)
    flipped[offsets[2] + 3] ^= 1
    vfs.replace(PATH, bytes(flipped))
    with pytest.raises(Corruption, match="as the next segment"):
        list(open_reader(vfs, end=len(data)).groups())


def test_a_group_where_it_was_not_written_is_not_a_group() -> None:
    vfs = CrashVfs()
    offsets = make_log(vfs, 3)
    data = bytes(vfs.files[PATH].data)
    doubled = data + data[offsets[2] :]  # a disk block twice
    vfs.replace(PATH, doubled)
    reader = open_reader(vfs)
    assert len(list(reader.groups())) == 3
    assert reader.torn_tail is not None
    other = file_header(log_format.LOG_MAGIC, STORE_ID, 3, (2, 56)) + data[HEADER_BYTES:]
    vfs.replace(PATH, other)
    assert list(open_reader(vfs).groups()) == []


def test_headers_of_other_stores_numbers_and_formats_are_told_apart() -> None:
    vfs = CrashVfs()
    make_log(vfs, 1)
    header = open_reader(vfs).header
    with pytest.raises(StoreMismatch, match="belongs to store 000102"):
        check_identity(header, PATH, bytes(16), 2)
    with pytest.raises(Corruption, match="under another's name"):
        check_identity(header, PATH, STORE_ID, 7)
    head = log_format.HEADER.pack(log_format.LOG_MAGIC, 2, STORE_ID, 2, 1, 56)
    vfs.replace(PATH, head + log_format.HEADER_CRC.pack(google_crc32c.value(head)))
    with pytest.raises(UnsupportedFormat, match="log format 2; this program knows format 1"):
        open_reader(vfs)
    for damaged in (b"", b"shkvlog\n", bytes(HEADER_BYTES)):
        vfs.replace(PATH, damaged)
        with pytest.raises(Corruption):
            open_reader(vfs)


@pytest.mark.parametrize("payload", [b"\x91\x92\x63\x01", b"\x93\x01", b"\xc1", b"\x91\x92\x07\xa1a"])
def test_a_payload_with_a_right_checksum_and_wrong_content_is_corruption(payload: bytes) -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    log.append_payload(payload, 1)
    with pytest.raises(Corruption, match="no known entries"):
        list(read_rows(vfs, PATH))
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    log.append_payload(msgspec.msgpack.encode([[1, 1, 1, 1, None, [b"a"], 1, 0, []]]), 1)
    with pytest.raises(Corruption, match="contradicts itself"):
        list(read_rows(vfs, PATH))


def test_a_group_header_is_32_bytes() -> None:
    assert (HEADER_BYTES, GROUP_BYTES) == (56, 32)  # on disk: never change


RESERVED = 500


def reserved_log(vfs: CrashVfs, groups: int) -> tuple[bytes, int, int]:
    """The bytes of a log with a reserve, its groups synced but not the last; where that begins, and where it ends."""
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2, previous=(1, 56), hlc=5)
    log.reserve_ahead(RESERVED)
    last = log.offset
    for number in range(groups):
        last = log.offset
        log.note_synced(last)
        log.append([put(number + 1)], 10 + number)
    return bytes(vfs.files[PATH].data), last, log.offset


def test_a_reserve_is_the_end_of_the_log_and_no_torn_tail() -> None:
    vfs = CrashVfs()
    for groups in (0, 1, 3, 40):  # the last of them is longer than one reserve
        data, _, end = reserved_log(vfs, groups)
        assert end + RESERVED // 5 < len(data) <= end + RESERVED
        reader = open_reader(vfs)
        assert len(list(reader.groups())) == groups
        assert reader.torn_tail is None and reader.valid_end == end
        vfs = CrashVfs()


def test_a_log_with_a_reserve_that_was_torn_or_damaged_is_judged_as_any_other() -> None:
    vfs = CrashVfs()
    data, last, end = reserved_log(vfs, 3)
    for cut in range(last + 1, end):  # the last group reached the disk in part
        vfs.replace(PATH, data[:cut] + bytes(len(data) - cut))
        reader = open_reader(vfs)
        assert len(list(reader.groups())) in (2, 3)  # 3: what is missing is zeros
        if reader.torn_tail is not None:
            assert reader.torn_tail.offset == last and 0 < reader.torn_tail.bytes <= cut - last
    for bad in range(HEADER_BYTES, len(data)):
        flipped = bytearray(data)
        flipped[bad] ^= 1
        vfs.replace(PATH, bytes(flipped))
        reader = open_reader(vfs)
        if bad < last:
            with pytest.raises(Corruption):
                list(reader.groups())
        else:
            assert len(list(reader.groups())) == (2 if bad < end else 3)
            assert reader.torn_tail is not None and reader.torn_tail.offset == (last if bad < end else end)


def test_without_space_for_a_reserve_the_log_grows_as_it_is_written() -> None:
    vfs = CrashVfs()
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    vfs.fail_at(vfs.operations + 1, errno=28)
    log.reserve_ahead(RESERVED)
    for number in range(20):
        log.append([put(number + 1)], 10 + number)
    assert vfs.size(PATH) == log.offset
    assert len(list(open_reader(vfs).groups())) == 20


def synced_log(vfs, groups: int, size: int) -> LogWriter:
    log = LogWriter.create(vfs, PATH, store_id=STORE_ID, number=2)
    log.reserve_ahead(1 << 20)
    for number in range(groups):
        log.append_payload(b"x" * size, number)
        log.sync()
        log.note_synced(log.offset)
    return log


@pytest.mark.parametrize(("groups", "size", "times"), [(400, 5000, range(8, 11)), (20, 100_000, [0]), (9, 100, [0])])
def test_zeros_are_written_only_ahead_of_many_small_syncs(groups, size, times) -> None:
    vfs = CrashVfs()
    log = synced_log(vfs, groups, size)
    assert vfs.journal.count(f"write zeros to {PATH}.tmp") in times
    assert vfs.read_all(PATH).count(b"x" * size) == groups
    log.trim()
    assert vfs.size(PATH) == log.offset


def test_no_zeros_are_written_if_most_bytes_are_in_large_syncs() -> None:
    vfs = CrashVfs()
    log = synced_log(vfs, 0, 0)
    for size in ([100] * 9 + [100_000]) * 20:
        log.append_payload(b"x" * size, 1)
        log.sync()
        log.note_synced(log.offset)
    assert f"write zeros to {PATH}.tmp" not in vfs.journal


def test_a_disk_too_full_for_the_zeros_still_takes_the_groups() -> None:
    clean, vfs = CrashVfs(), CrashVfs()
    synced_log(clean, 100, 5000)
    vfs.fail_at(1 + clean.journal.index(f"write zeros to {PATH}.tmp"), errno=28)
    synced_log(vfs, 100, 5000)
    assert vfs.journal.count(f"write zeros to {PATH}.tmp") == 1
    assert vfs.crash().read_all(PATH).count(b"x" * 5000) == 100
