"""Checks of the sizes that the files of a backup claim, before anything of that size is built.

The checksums of a backup prove only that it is as its maker wrote it. The engine trusts its tables, so these checks
come before it sees them.
"""

from contextlib import closing

import msgspec
import zstandard

from shardkv.errors import Corruption, InvalidArgument
from shardkv.limits import KIB, MIB, Limits
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.tables.block import CODEC_LZ4, CODEC_ZSTD, UNDECODABLE, open_block
from shardkv_node.engine.tables.format import FOOTER_BYTES, PARTITION_BLOCKS, PARTITION_BYTES, TopIndex, decode_footer
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.partition import decode_partition

ITEMS_MAX = 1 << 20
"""The most items of one list. An item of a few bytes takes 40 once it is decoded."""
FIELDS_MAX = 16
SMALL_BLOCK_BYTES = 64 * KIB
"""A data block up to this size is not opened."""
ROW_OVERHEAD_BYTES = 64
"""More than a row adds to its key and value, even if it has a block to itself."""
HINT = "The backup is damaged, or was taken with higher [limits] than this cluster has."

_decode_fields = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def unit_bytes_max(limits: Limits) -> int:
    """Return the maximum size of a slice of a dump or a block of a table, packed or not."""
    return max(limits.frame_bytes_max, limits.key_bytes_max + limits.value_bytes_max, 32 * MIB) + MIB


def check_size(size: int, bytes_max: int) -> None:
    """Raises ValueError."""
    if not 0 <= size <= bytes_max:
        raise ValueError(f"a part of it claims {size:,} bytes, but the limit is {bytes_max:,}")


def check_lists(data: bytes | msgspec.Raw, depth: int = 2) -> None:
    """Check the lengths of the lists in the first levels of a msgpack value. Raises ValueError."""
    head = bytes(memoryview(data)[:5]) or b"\0"
    if head[0] in (0xDC, 0xDD):
        count = int.from_bytes(head[1:3] if head[0] == 0xDC else head[1:5], "big")
    elif 0x90 <= head[0] <= 0x9F:
        count = head[0] - 0x90
    else:
        return
    if count > ITEMS_MAX:
        raise ValueError(f"a list in it has {count:,} items, but the limit is {ITEMS_MAX:,}")
    if depth:
        if count > FIELDS_MAX:
            raise ValueError(f"a structure in it has {count:,} fields")
        try:
            fields = _decode_fields(data)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise ValueError(str(error)) from error
        for field in fields:
            check_lists(field, depth - 1)


def check_table_sizes(vfs: Vfs, path: str, meta: TableMeta, bytes_max: int) -> None:
    """Check each block of a table, and that together they have no more than `meta` says. Raises InvalidArgument."""
    with closing(vfs.open_read(path)) as file:

        def read(offset: int, size: int, limit: int) -> bytes:
            check_size(size, limit)
            check_size(offset, meta.size - size)
            return file.pread(offset, size)

        def opened(block: bytes, offset: int) -> bytes:
            check_size(_raw_size(block, 0, len(block)), bytes_max)
            body = open_block(block, path=meta.file_name, offset=offset)
            check_lists(body, 1)
            return body

        def body_at(offset: int, size: int) -> bytes:
            return opened(read(offset, size, bytes_max), offset)

        try:
            if file.size() != meta.size or not 0 < meta.count <= meta.raw_bytes + 1:
                raise ValueError("its size or its number of rows is wrong")
            tail = read(meta.size - FOOTER_BYTES, FOOTER_BYTES, FOOTER_BYTES)
            footer = decode_footer(tail, path=meta.file_name, file_size=meta.size)
            body_at(footer.properties_offset, footer.properties_size)
            index = msgspec.msgpack.decode(body_at(footer.index_offset, footer.index_size), type=TopIndex)
            total = end = 0
            for offset, size in zip(index.offsets, index.sizes, strict=True):
                partition = decode_partition(body_at(offset, size))
                starts = [each - end for each in partition.offsets]
                if len(starts) > 2 * PARTITION_BLOCKS or starts[0] or starts[-1] + partition.sizes[-1] != offset - end:
                    raise ValueError("its blocks do not follow each other")
                data = read(end, offset - end, PARTITION_BYTES + 2 * bytes_max)
                for start, length in zip(starts, partition.sizes, strict=True):
                    check_size(start, len(data) - length)
                    total += (raw_size := _raw_size(data, start, length))
                    if not 0 <= raw_size <= SMALL_BLOCK_BYTES:
                        check_size(total, meta.raw_bytes + ROW_OVERHEAD_BYTES * meta.count)
                        opened(data[start : start + length], end + start)
                end = offset + size
            check_size(total, meta.raw_bytes + ROW_OVERHEAD_BYTES * meta.count)
            for offset, size in zip(index.filter_offsets(), index.filter_sizes, strict=False):
                check_size(len(body_at(offset, size)), size)  # a filter is never compressed
        except (*UNDECODABLE, msgspec.MsgspecError, OverflowError, Corruption) as error:
            reason = error.message if isinstance(error, Corruption) else str(error)
            raise InvalidArgument(f"Invalid table {meta.file_name}: {reason.rstrip('.')}.", hint=HINT) from error


def _raw_size(data: bytes, start: int, length: int) -> int:
    """Return the size that the block at `start` claims for its body; -1 if it names none."""
    codec = data[start]
    if codec == CODEC_LZ4:
        return int.from_bytes(data[start + 1 : start + 5], "little")
    return zstandard.frame_content_size(data[start + 1 : start + 19]) if codec == CODEC_ZSTD else length
