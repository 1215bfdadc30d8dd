"""The directory of a partition block: enough to use a small piece of the block without decoding the rest.

Decoding a whole partition block costs several times as much as a get. Its directory takes a fiftieth of the memory, and
has the positions and checksums of its pieces: the index, and the pages of a filter of format 1. It is computed
from a block of table format 2 that passed its check, and is never stored.

Invariant: only bytes with a correct checksum are used.
"""

import struct
from array import array
from bisect import bisect_left

import msgspec

from shardkv_node.engine.tables import filter as key_filter
from shardkv_node.engine.tables.block import CODEC_NONE, bad_checksum, crc32c, open_block
from shardkv_node.engine.tables.open_files import OpenFiles
from shardkv_node.engine.tables.partition import BlockEntry, Partition

SECTION_BLOCKS = 32
"""A search of the index decodes the entries of this many data blocks."""
PAGE_BYTES = 1024
"""A test of the filter reads this much of it."""
DIRECTORY_BYTES = 900
"""Memory of a directory."""

_encode = msgspec.msgpack.Encoder().encode
_decode_keys = msgspec.msgpack.Decoder(list[bytes]).decode
_u32_at = struct.Struct("<I").unpack_from
_u64_at = struct.Struct("<Q").unpack_from
_U32S = [struct.Struct(f"<{count}I") for count in range(SECTION_BLOCKS + 1)]
_ARRAY_HEADS = [b"\xdc" + count.to_bytes(2, "big") for count in range(SECTION_BLOCKS + 1)]


class PartitionDirectory:
    """The directory of the partition block at `offset` of `path`. Positions are counted from the start of its body."""

    __slots__ = (
        "_blocks",
        "_column_bytes",
        "_compressed_size",
        "_edges",
        "_filter_at",
        "_filter_bytes",
        "_filter_crc",
        "_index_crc",
        "_last_keys_at",
        "_offset",
        "_offsets",
        "_page_crcs",
        "_path",
        "_sizes_at",
    )

    def __init__(self, path: str, offset: int, block: bytes, body: bytes, partition: Partition) -> None:
        self._path, self._offset = path, offset
        self._compressed_size = 0 if block[0] == CODEC_NONE else len(block)
        keys = partition.last_keys
        self._blocks = len(keys)
        self._offsets = partition.offsets[::SECTION_BLOCKS]
        """By section: the offset of its first data block."""
        self._edges = array("I", [1 + _array_head_bytes(len(keys))])
        """The keys of section n lie between edges n and n + 1."""
        self._last_keys_at = array("I")
        for low in range(0, len(keys), SECTION_BLOCKS):
            section = keys[low : low + SECTION_BLOCKS]
            self._edges.append(self._edges[-1] + len(_encode(section)) - _array_head_bytes(len(section)))
            self._last_keys_at.append(self._edges[-1] - len(section[-1]))
        self._column_bytes = len(_encode(bytes(4 * len(keys))))
        columns_at = self._edges[-1] + len(_encode(partition.offsets[0]))
        self._sizes_at = columns_at + self._column_bytes - 4 * len(keys)
        words = msgspec.msgpack.decode(body[columns_at + 3 * self._column_bytes :], type=bytes)
        self._filter_at, self._filter_bytes = len(body) - len(words), len(words)
        self._index_crc, self._filter_crc = crc32c(body[: self._filter_at]), crc32c(words)
        self._page_crcs = array("I", [crc32c(words[at : at + PAGE_BYTES]) for at in range(0, len(words), PAGE_BYTES)])

    def filter_word(self, files: OpenFiles, high: int) -> int:
        """Read the word of the filter for a hash with these upper 32 bits."""
        size = self._filter_bytes
        if not size:
            return key_filter.EVERY_KEY[0]
        number, at = divmod((high * size >> 35) * 8, PAGE_BYTES)
        start = number * PAGE_BYTES
        page = self._read(files, self._filter_at + start, min(PAGE_BYTES, size - start), self._page_crcs[number])
        word: int = _u64_at(page, at)[0]
        return word

    def filter(self, files: OpenFiles) -> array[int]:
        """Read the whole filter."""
        if not self._filter_bytes:
            return key_filter.EVERY_KEY
        return key_filter.from_bytes(self._read(files, self._filter_at, self._filter_bytes, self._filter_crc))

    def block_of(self, files: OpenFiles, key: bytes) -> BlockEntry:
        """Read the entry of the data block that may have the key. Requires: it is at or below the last key."""
        index = self._read(files, 0, self._filter_at, self._index_crc)
        edges, starts = self._edges, self._last_keys_at
        section, high = 0, len(starts) - 1
        while section < high:
            middle = (section + high) // 2
            if index[starts[middle] : edges[middle + 1]] < key:
                section = middle + 1
            else:
                high = middle
        first = section * SECTION_BLOCKS
        head = _ARRAY_HEADS[min(SECTION_BLOCKS, self._blocks - first)]
        place = bisect_left(_decode_keys(head + index[edges[section] : edges[section + 1]]), key)
        at = self._sizes_at + 4 * first
        sizes = _U32S[place + 1].unpack_from(index, at)
        at += 4 * place + self._column_bytes
        offset = self._offsets[section] + sum(sizes) - sizes[place]
        return offset, sizes[place], _u32_at(index, at)[0], _u32_at(index, at + self._column_bytes)[0]

    def _read(self, files: OpenFiles, start: int, size: int, checksum: int) -> bytes:
        if self._compressed_size:
            block = files.read(self._path, self._offset, self._compressed_size)
            return open_block(block, path=self._path, offset=self._offset)[start : start + size]
        piece = files.read(self._path, self._offset + 1 + start, size)
        if crc32c(piece) != checksum:
            raise bad_checksum(self._path, self._offset, checksum, crc32c(piece))
        return piece


def _array_head_bytes(count: int) -> int:
    return 1 if count < 16 else 3
