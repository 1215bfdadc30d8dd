"""The table file, format version 2: sorted rows of one tablet, one row per key, immutable once written.

    table      = partition+ filter-block* top-index properties footer
    partition  = data-block+ partition-block
    data-block, partition-block, filter-block, top-index, properties = block        see block.py for the frame

Raw bodies, msgpack:
    data-block       see rows_body.py
    partition-block  [last_keys, offset, sizes, checksums, widths, extra]
                     one entry per data block of the partition: its last key; u32 each: its size, the crc32c of its
                     codec and body, its width (rows_body.py). The first block is at `offset`, the others follow
                     without gaps. extra = the heads of its large rows (large_rows.py); in a table without filter
                     blocks, a filter of format 1
    filter-block     the filter over the keys of one partition. Not msgpack, see filter.py
    top-index        [last_keys, offsets, sizes, filter_sizes, large_value_bytes, large_partitions]
                     the first four have one entry per partition. The last has the numbers of those with large rows
    properties       [tablet, first_key, last_key, min_version, max_version, count, tombstones, expiring,
                      raw_bytes, stored_bytes]                            stored_bytes: size of all partitions

    footer     = index_offset u64 | index_size u32 | properties_size u32 | check u32 | version u32 | magic 8 bytes
                 little-endian, 32 bytes; check = crc32c of the 16 bytes before it.
                 index_offset + index_size + properties_size + 32 = size of the file: there are no gaps.

Worked example: tablet 5, one put of "k" -> "v" with version 7, no compression, no filter (hex):

    00 94 dd 00 00 00 02 c4 01 6b c4 01 76 01 07 00 b6 21 75 6c            data block at 0
    00 96 91 c4 01 6b 00 c4 04 14 00 00 00 c4 04 b6 21 75 6c               partition block at 20
    c4 04 06 00 00 00 c4 00 de 2b 10 fa
    00 02 16 07 5a 10                                                      filter block at 51
    00 96 91 c4 01 6b 91 14 91 1f 91 06 cd 40 00 90 f9 20 c6 04            top index at 57
    00 9a 05 c4 01 6b c4 01 6b 07 07 01 00 00 02 33 8f 88 38 77            properties at 77
    39 00 00 00 00 00 00 00 14 00 00 00 14 00 00 00 e5 ca de 34            footer at 97
    02 00 00 00 73 6b 76 74 62 6c 0d 0a

Index and filter are divided by partition, so that they share the size-limited cache with the data. Only the
top index stays in memory: some 40 bytes per 256 data blocks.

Blocks are small, about 3 KB: a point read decompresses one, and finds its row without decoding the others. With
rows of 400 bytes or more they are up to twice as large, so that scans do not open a block for every few rows.
The checksum is in the partition block, so that this takes one read, one checksum and one search.

Releases up to 0.6.0 wrote neither filter blocks nor `filter_sizes`. The blocks follow the last partition.

Releases up to 0.11.0 wrote neither heads nor the last two fields of the top index, and let a large value share the
block of the rows before it. They ignore both additions, which only repeat what the data blocks hold. They expect
`extra` to be a multiple of 8 bytes, and take a body with five fields for a data block.

Format 1 can still be read. Its data blocks hold `Columns`, are about 6 KB, and are listed as [last_keys, offsets,
sizes, filter]. Compactions replace tables of format 1 with tables of format 2.

In every version, the last 16 bytes are check, version and magic, and the check covers the 16 bytes before it. This
distinguishes a damaged footer from a newer format. The magic ends in CR LF, so a copy in text mode breaks it. Never
renumber or reorder: a new layout is a new format version.
"""

import struct
import sys
from array import array
from collections.abc import Iterable
from itertools import accumulate

import google_crc32c
import msgspec

from shardkv.errors import Corruption, UnsupportedFormat

MAGIC = b"skvtbl\r\n"
FORMAT_VERSION = 2
"""Format version of new tables."""
READABLE_VERSIONS = (1, 2)

PARTITION_BLOCKS = 256
"""A partition ends after this many data blocks,"""
PARTITION_BYTES = 512 * 1024
"""or after this many stored bytes, so that one read of a whole partition stays small."""

_FOOTER = struct.Struct("<QIIII8s")
_CHECKED = struct.Struct("<QII")
FOOTER_BYTES = _FOOTER.size


class TopIndex(msgspec.Struct, array_like=True, frozen=True, gc=False):
    last_keys: list[bytes]
    offsets: list[int]
    sizes: list[int]
    filter_sizes: list[int] = []
    """Empty if the filters have format 1."""
    large_value_bytes: int = 0
    """Each row whose value has at least this size has a head. 0: the table is from before heads."""
    large_partitions: list[int] = []

    def filter_offsets(self) -> list[int]:
        """Return where each filter block starts, and where the last one ends."""
        start = self.offsets[-1] + self.sizes[-1] if self.offsets and self.sizes else 0
        return list(accumulate(self.filter_sizes, initial=start))


class PartitionBody(msgspec.Struct, array_like=True, frozen=True, gc=False):
    last_keys: list[bytes]
    offset: int
    sizes: bytes
    checksums: bytes
    widths: bytes
    extra: bytes


class PartitionBody1(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A partition block of format 1."""

    last_keys: list[bytes]
    offsets: list[int]
    sizes: list[int]
    filter: bytes


class Properties(msgspec.Struct, array_like=True, frozen=True):
    tablet: int
    first_key: bytes
    last_key: bytes
    min_version: int
    max_version: int
    count: int
    tombstones: int
    expiring: int
    raw_bytes: int
    stored_bytes: int


class Footer(msgspec.Struct, frozen=True):
    index_offset: int
    index_size: int
    properties_size: int
    version: int = FORMAT_VERSION

    @property
    def properties_offset(self) -> int:
        return self.index_offset + self.index_size


def encode_footer(footer: Footer) -> bytes:
    fields = (footer.index_offset, footer.index_size, footer.properties_size)
    check = google_crc32c.value(_CHECKED.pack(*fields))
    return _FOOTER.pack(*fields, check, footer.version, MAGIC)


def decode_footer(data: bytes, *, path: str, file_size: int) -> Footer:
    """Decode the footer, which is the last 32 bytes of the file.

    Raises `Corruption`, or `UnsupportedFormat` if a newer shardkv wrote the table.
    """
    offset = file_size - FOOTER_BYTES
    if len(data) != FOOTER_BYTES:
        raise Corruption(
            "A table is too short for its footer", path=path, offset=0, expected=FOOTER_BYTES, got=file_size
        )
    index_offset, index_size, properties_size, check, version, magic = _FOOTER.unpack(data)
    if magic != MAGIC:
        raise Corruption("Bad table magic", path=path, offset=file_size - 8, expected=MAGIC.hex(), got=magic.hex())
    got = google_crc32c.value(data[: _CHECKED.size])
    if got != check:
        raise Corruption("Bad footer checksum", path=path, offset=offset, expected=f"{check:08x}", got=f"{got:08x}")
    if version not in READABLE_VERSIONS:
        raise UnsupportedFormat(
            f"The table {path} has format version {version}; this program knows versions up to {FORMAT_VERSION}.",
            detail={"path": path, "found": version, "known": FORMAT_VERSION},
            hint="Open the store with the shardkv that wrote it, or a newer one.",
        )
    if index_offset + index_size + properties_size != offset:
        raise Corruption(
            "The parts of a table do not add up to its size",
            path=path,
            offset=offset,
            expected=offset,
            got=index_offset + index_size + properties_size,
        )
    return Footer(index_offset, index_size, properties_size, version)


def pack_u32(numbers: Iterable[int]) -> bytes:
    """Pack integers as little-endian u32."""
    packed = array("I", numbers)
    if sys.byteorder == "big":
        packed.byteswap()
    return packed.tobytes()


def unpack_u32(data: bytes) -> array[int]:
    """Undo `pack_u32`. Raises `ValueError` if the size is not a multiple of 4."""
    numbers = array("I")
    numbers.frombytes(data)
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers
