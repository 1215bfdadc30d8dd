"""Reads single blocks, and finds the row of a key in the tables of a tablet (lookup.py). A kernel.

Invariants:
  - whatever is unusual, such as damage or a file that is not open, goes to `OpenFiles` and `ScanBlocks`. They handle
    it, or raise the error;
  - another thread can run during any call, so each attribute is read once.
"""

from array import array
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64_intdigest

from shardkv.base.kernels import use_compiled
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.tables import fences, parsed_rows, raw, system_calls
from shardkv_node.engine.tables.block import CHECK_BYTES, DECOMPRESS, UNDECODABLE, crc32c
from shardkv_node.engine.tables.read_counts import BLOCKS_READ, BYTES_READ, FALSE_POSITIVES, REJECTIONS, ROWS_DECODED

if TYPE_CHECKING:
    from shardkv_node.engine.tables.clipped import ClippedTable
    from shardkv_node.engine.tables.lookup import TableLookup
    from shardkv_node.engine.tables.open_files import OpenFiles
    from shardkv_node.engine.tables.reader import Blocks, SSTable
    from shardkv_node.engine.tables.table_index import Slot

_LOW_HALF = 0xFFFFFFFF
_ONE = 1
"""An unsigned number of 64 bits also in C."""


def is_absent(file: Any, offset: int, size: int) -> bool:
    """Answer `CachedFile.is_absent`. Only the files of the operating system have the attributes that this needs."""
    absent = -1
    has_cachestat = getattr(file, "has_cachestat", None)
    if has_cachestat is not None and file.no_wait_flag:
        absent = system_calls.lacks_pages(file.descriptor, offset, size, has_cachestat)
    return bool(file.is_absent(offset, size) if absent < 0 else absent)


def is_cached(file: Any, offset: int, size: int) -> bool:
    """Return whether `CachedFile.pread_cached` finds these bytes."""
    descriptor = getattr(file, "descriptor", -1)
    if descriptor >= 0 and file.no_wait_flag:
        count = system_calls.count_cached(descriptor, offset, size, file.no_wait_flag)
        if count >= 0:
            return count == size
    return file.pread_cached(offset, size) is not None


def read(files: OpenFiles, path: str, offset: int, size: int) -> bytes:
    """Read a piece of a file, with the results and errors of `OpenFiles.read`."""
    file: Any = files.opened.get(path)
    descriptor = getattr(file, "descriptor", -1)
    if descriptor >= 0:
        flags = 0 if files.may_wait else file.no_wait_flag
        if flags and not files.free_slots and is_absent(file, offset, size):
            raise files.miss(file, offset, size)
        data = system_calls.pread(descriptor, offset, size, flags)
        if data is not None and len(data) == size:
            raw.add_count(files.counts, BYTES_READ, size)
            return data
        if data is not None and flags:
            raise files.miss(file, offset, size)
    return files.read(path, offset, size)


def find_in_body(body: bytes, key: bytes) -> bytes | None:
    """Return the cell of a key in a body of format 2, or None. Raises `ValueError`."""
    rows, wanted = parsed_rows.parse_body(body), raw.text_of(key)
    row = rows.count_below(wanted)
    if row == rows.count or raw.compare(rows.keys[row], wanted):
        return None
    header = bytearray(EXPIRING_HEADER_BYTES)
    raw.write_big_endian(header, 0, rows.kinds[row], 1)
    raw.write_big_endian(header, 1, rows.versions[row], 8)
    raw.write_big_endian(header, CELL_HEADER_BYTES, rows.expiries[row], 8)
    size = EXPIRING_HEADER_BYTES if rows.kinds[row] == PUT_EXPIRING else CELL_HEADER_BYTES
    return raw.joined(raw.text_in(header, size), rows.values[row], raw.part(wanted, 0, 0))


def _in_block(blocks: Blocks, offset: int, size: int, checksum: int | None, key: bytes) -> bytes | None:
    """Return the cell of a key, or None. See `BlockEntry`. The block is not cached: the row cache keeps rows."""
    files, end, expected = blocks.files, size - CHECK_BYTES, checksum
    framed = read(files, blocks.path, offset, size if checksum is None else end) if end > 0 else b""
    if checksum is None and len(framed) == size > CHECK_BYTES:
        expected = raw.little_endian(raw.text_of(framed), end, CHECK_BYTES) ^ (offset & _LOW_HALF)
        framed = framed[:end]
    if crc32c(framed) == expected:
        try:
            cell = find_in_body(DECOMPRESS[framed[0]](framed[1:]), key)
        except UNDECODABLE:
            pass
        else:
            raw.add_count(files.counts, BLOCKS_READ, 1)
            return cell
    return blocks.general.find(offset, size, checksum, key)


def _in_partition(table: SSTable | ClippedTable, slot: Slot, key: bytes, needs_value: bool) -> Any:
    """Requires: the key is at or below the last key of this partition, and above that of the previous one."""
    blocks = table.blocks
    clip = blocks.clip
    if clip is not None and not clip[0] <= key < clip[1]:
        return None
    index = slot.index or table.index.locate(slot, key)
    if isinstance(index, list):
        for offset, size, checksum, _ in index:
            cell = _in_block(blocks, offset, size, checksum, key)
            if cell is not None:
                return cell
        return None
    packed = index.fences
    if packed is None:
        if index.checksums is None:  # format 1
            offset, size, _, _ = index.block_of(key)
            return blocks.general.find(offset, size, None, key)
        packed = index.fences = fences.Fences(index)
    block = packed.find(raw.text_of(key))
    if packed.large and block in packed.large:
        if packed.last_keys[block] != key:
            return None
        if not needs_value:
            return packed.large[block]
    return _in_block(blocks, packed.offset(block), packed.size(block), packed.checksum(block), key)


def find(tables: TableLookup, key: bytes, counts: array[int], needs_value: bool) -> Any:
    """See `TableLookup.find`, and filter.py. Without `needs_value`, return a `LargeRow` instead of reading it."""
    number = fences.bisect(tables.ends, raw.text_of(key), 1)
    parts = tables.segments[number]
    if parts is None:
        parts = tables.parts(number)
    if not parts:
        return None
    h = xxh3_64_intdigest(key)
    mask = _ONE << (h & 63) | _ONE << (h >> 6 & 63) | _ONE << (h >> 12 & 63) | _ONE << (h >> 18 & 63)
    cell = None
    rejections = false_positives = 0
    for table, slot in parts:
        words, multiplier = slot.filter, slot.multiplier
        high = (h >> 32) * multiplier & _LOW_HALF
        word = table.index.filter_word(slot, high) if words is None else raw.item(words, high * len(words) >> 32)
        if word & mask != mask:
            rejections += 1
            continue
        cell = _in_partition(table, slot, key, needs_value)
        if cell is not None:
            raw.add_count(counts, ROWS_DECODED, 1)
            break
        false_positives += 1
    raw.add_count(counts, REJECTIONS, rejections)
    raw.add_count(counts, FALSE_POSITIVES, false_positives)
    return cell


use_compiled(__name__)
