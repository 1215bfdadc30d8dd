"""Single data blocks of one table, for scans: their bodies for the cursors of a page, and a way past the large ones.

Invariant: a read that may not wait opens about `LEARNED_BYTES_MAX` of large blocks to learn their keys, and then pauses
(see `NotInMemory`).
"""

import sys
from bisect import bisect_left

import msgspec

from shardkv.errors import Corruption
from shardkv_node.engine.memtable.cells import pack_cells
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.tables import point_reads
from shardkv_node.engine.tables.block import (
    CHECK_BYTES,
    DECOMPRESS,
    HUGE_BYTES,
    UNDECODABLE,
    bad_checksum,
    crc32c,
    malformed,
    open_block,
    undecodable,
)
from shardkv_node.engine.tables.block_cache import BlockCache, body_charge
from shardkv_node.engine.tables.large_blocks import LARGE_BLOCK_BYTES, LEARNED_BYTES_MAX, TooManyLargeBlocks
from shardkv_node.engine.tables.open_files import FilePiece, OpenFiles
from shardkv_node.engine.tables.packed_index import PackedIndex
from shardkv_node.engine.tables.partition import Partition
from shardkv_node.engine.tables.read_ahead import ReadAhead, ScanHints
from shardkv_node.engine.tables.read_counts import BLOCKS_READ, ROWS_DECODED
from shardkv_node.engine.tables.rows_body import EncodedRows, decode_rows

CACHED_BODY_BYTES_MAX = 256 * 1024
"""A larger body would evict too many others."""

_BODY = 1
"""Added to the offset of a block for its key in the cache. The offset itself stands for a decoded group."""


class ScanBlocks:
    """The data blocks of the table at `path`. `cache_base`: see `BlockCache.new_base`."""

    __slots__ = (
        "_cache_base",
        "_files",
        "_path",
        "_stored_row_bytes",
        "ahead",
        "body_base",
        "cache",
        "counts",
        "has_large",
    )

    def __init__(
        self,
        path: str,
        files: OpenFiles,
        cache: BlockCache | None,
        cache_base: int,
        stored_row_bytes: float,
        ahead: ReadAhead,
    ) -> None:
        self._path = path
        self._files = files
        self.cache = cache
        self._cache_base = cache_base
        self.body_base = cache_base + _BODY
        self._stored_row_bytes = stored_row_bytes
        self.ahead = ahead
        self.counts = files.counts
        self.has_large = False
        """Whether a scan has met a large block without a head here. If not, `skip_large` skips nothing."""

    @property
    def open_bytes_max(self) -> int:
        return sys.maxsize if self.cache is None else self.cache.large_blocks.open_bytes_max

    def body(self, index: Partition | PackedIndex, block: int, offset: int, hints: ScanHints) -> bytes:
        """Return the body of a block, in format 2. Raises `Corruption`, `NotInMemory`, `TooManyLargeBlocks`.

        A full cache keeps it if short scans read it repeatedly. It then also stays among the `ScanPositionCache`, since
        the other blocks of the same page may evict it. So does that of a longer scan, whose next pages need its other
        rows.
        """
        cache = self.cache
        if cache is None:
            return self._open(index, block, offset)
        key = self.body_base + offset
        body: bytes | None = cache.get(key) or cache.positions.get(key)
        if body is not None:
            return body
        if cache.large_blocks.learned_bytes >= LEARNED_BYTES_MAX:
            self.pause_if_due()
        body = self._open(index, block, offset)
        is_short = not hints.window_bytes
        if not is_short:
            self.ahead.passed(index, offset, offset + index.sizes[block], hints)
        if len(body) >= LARGE_BLOCK_BYTES:
            self.learn(offset, body)
            if len(body) > CACHED_BODY_BYTES_MAX:
                if hints.large_bytes >= cache.large_blocks.open_bytes_max:
                    raise TooManyLargeBlocks
                hints.large_bytes += len(body)
                return body
        self._keep(cache, key, body, hints)
        return body

    def _keep(self, cache: BlockCache, key: int, body: bytes, hints: ScanHints) -> None:
        has_room, is_short = cache.has_room(), not hints.window_bytes
        is_admitted = has_room or cache.admits(key, again=is_short)
        if is_admitted:
            cache.put(key, body, body_charge(len(body)))
        if not has_room and (is_admitted or not is_short or hints.continues):
            cache.positions.keep(key, body, body_charge(len(body)))

    def large_value(self, partition: Partition, block: int, hints: ScanHints) -> bytes:
        """Return the value of a large row. Raises `Corruption`, `NotInMemory`."""
        cache, offset = self.cache, partition.offsets[block]
        key, end = self.body_base + offset, offset + partition.sizes[block]
        body: bytes | None = None if cache is None else cache.get(key) or cache.positions.get(key)
        if body is None:
            try:
                body = self._open(partition, block, offset)
            except NotInMemory as miss:
                miss.pieces = [self.ahead.piece(partition, offset, end, hints)]
                raise
            if hints.window_bytes:
                self.ahead.passed(partition, offset, end, hints)
            if cache is not None and len(body) <= CACHED_BODY_BYTES_MAX:
                self._keep(cache, key, body, hints)
        return self.decode([body], offset).values[-1]

    def absent_piece(self, offset: int, size: int) -> FilePiece | None:
        """Return a block's piece if `body` would surely miss it. That is faster than its exception.

        None also while the disk has room, since `body` then starts the read.
        """
        files, cache, key = self._files, self.cache, self.body_base + offset
        if files.free_slots or files.may_wait or cache is None or key in cache.blocks or cache.positions.get(key):
            return None
        file = files.get(self._path)
        return files.missing_piece(file, offset, size) if point_reads.is_absent(file, offset, size) else None

    def piece(
        self, index: Partition | PackedIndex, block: int, offset: int, hints: ScanHints, rows: int, bytes_max: int
    ) -> FilePiece:
        """Return what to fetch from the disk for a block. A short scan needs `rows` more, of at most `bytes_max`."""
        ahead_bytes = min(int(rows * self._stored_row_bytes), bytes_max)
        return self.ahead.piece(index, offset, offset + index.sizes[block], hints, ahead_bytes)

    def malformed(self, offset: int, error: Exception) -> Corruption:
        """Return the error for a block whose checksum is correct, but whose body is not one."""
        return malformed(self._path, offset, error)

    def decode(self, bodies: list[bytes], offset: int, start: bytes = b"", rows: int = sys.maxsize) -> Columns:
        """Decode the rows of the blocks from this offset on. Raises `Corruption`."""
        try:
            columns = decode_rows(bodies, start, rows)
        except (msgspec.MsgspecError, ValueError) as error:
            raise self.malformed(offset, error) from error
        self.counts[ROWS_DECODED] += len(columns.keys)
        return columns

    def find(self, offset: int, size: int, checksum: int | None, key: bytes) -> bytes | None:
        """Return the cell of a key in a block of either format, or None. Raises `Corruption`."""
        rows = self.decode([self.read(offset, size, checksum)], offset)
        row = bisect_left(rows.keys, key)
        if row == len(rows.keys) or rows.keys[row] != key:
            return None
        return pack_cells(rows.kind(row), rows.version(row), rows.expiry(row), [rows.values[row]])[0]

    def learn(self, offset: int, body: bytes) -> None:
        """Keep the keys of a large block."""
        if self.cache is not None and self._keys_of(offset) is None:
            self.cache.large_blocks.add(self._cache_base + offset, self.decode([body], offset).keys, len(body))
            self.has_large = True

    def pause_if_due(self) -> None:
        """Raise `NotInMemory` without pieces if scans have learned much since the last pause."""
        if self.cache is not None and self.cache.large_blocks.learned_bytes >= LEARNED_BYTES_MAX:
            self.cache.large_blocks.learned_bytes = 0
            if not self._files.may_wait:
                raise NotInMemory([])

    def skip_large(self, partition: Partition, block: int, edge: bytes, *, reverse: bool) -> bytes | None:
        """Return where a scan that has reached `edge` finds its next row in this block; `edge` itself if the block's
        keys are not known. In reverse, edges are exclusive. None: the block has no further row."""
        keys = self._keys_of(partition.offsets[block])
        if keys is None:
            return edge
        place = bisect_left(keys, edge)
        if reverse:
            return keys[place - 1] + b"\0" if place else None
        return keys[place]

    def count_small(self, partition: Partition, blocks: range) -> int:
        """Return how many of these blocks come before the first one that is known to be large."""
        if self.has_large:
            for count, block in enumerate(blocks):
                if self._keys_of(partition.offsets[block]) is not None:
                    return count
        return len(blocks)

    def _keys_of(self, offset: int) -> list[bytes] | None:
        return None if self.cache is None else self.cache.large_blocks.keys.get(self._cache_base + offset)

    def _open(self, index: Partition | PackedIndex, block: int, offset: int) -> bytes:
        size = index.sizes[block]
        if isinstance(index, PackedIndex):
            return self.read(offset, size, None)
        if index.checksums is not None:
            return self.read(offset, size, index.checksums[block])
        rows = self.decode([self.read(offset, size, None)], offset)
        return EncodedRows(rows).body(0, len(rows))[0]

    def read(self, offset: int, size: int, checksum: int | None) -> bytes:
        """Read the body of a block from the file. Without the checksum from the index, use the block's own."""
        framed = point_reads.read(self._files, self._path, offset, size if checksum is None else size - CHECK_BYTES)
        self.counts[BLOCKS_READ] += 1
        if checksum is None:
            return open_block(framed, path=self._path, offset=offset)
        if crc32c(framed) != checksum:
            raise bad_checksum(self._path, offset, checksum, crc32c(framed))
        try:
            return DECOMPRESS[framed[0]](framed[1:] if size < HUGE_BYTES else memoryview(framed)[1:])
        except UNDECODABLE as error:
            raise undecodable(self._path, offset, error) from error
