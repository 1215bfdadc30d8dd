"""Reads a table file from start to end and skips damage. The layout is in format.py.

An intact index and partition block give the positions of the data blocks. Without them, blocks are found by their
checksums: a block ends where the checksum of the bytes so far equals the next four bytes. The checksum covers the
position of the block, so a false match has a chance of one in four billion.

Invariant: blocks are returned in file order, with ascending keys. Everything unusable is reported.
"""

import re
from collections.abc import Iterator

import google_crc32c
import msgspec

from shardkv.errors import Corruption, UnsupportedFormat
from shardkv_node.engine.files.damage import Damage, SalvageFile, damage_of, text_of
from shardkv_node.engine.files.vfs import ReadableFile, Vfs
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.tables import filter as key_filter
from shardkv_node.engine.tables.block import OVERHEAD_BYTES, open_block
from shardkv_node.engine.tables.format import FOOTER_BYTES, Footer, Properties, TopIndex, decode_footer
from shardkv_node.engine.tables.large_rows import LargeRow
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.partition import Partition, decode_partition
from shardkv_node.engine.tables.rows_body import START, START_1, decode_rows

_READ_BYTES = 1 << 20
_decode_index = msgspec.msgpack.Decoder(TopIndex).decode
_decode_properties = msgspec.msgpack.Decoder(Properties).decode
_MALFORMED = (msgspec.MsgspecError, UnicodeDecodeError, ValueError)

_BLOCK_START = re.compile(
    rb"\x00(?:\x94\xdd|\x95[\x90-\x9f\xdc\xdd])"
    rb"|\x01[\s\S]{3}[\x00-\x0f](?:[\x00-\xef]|[\xf0-\xff]\xff*[\x00-\xfe])(?:\x94\xdd|\x95)"
    rb"|\x02\x28\xb5\x2f\xfd"
)
"""How a data block can start, by codec: with its body; with its length and that of the first literals; with a magic."""


class WalkedBlock(msgspec.Struct, frozen=True):
    """One readable data block."""

    offset: int
    size: int
    columns: Columns


class TableWalk:
    """Salvaging reader of one table. `footer`, `index` and `properties` are None if they are damaged.

    `meta`, the table's metadata in the manifest, helps to tell a newer format from a damaged version number. Raises
    `UnsupportedFormat` for a table of a newer format, and `StorageError` if the file cannot be read at all.
    """

    def __init__(self, vfs: Vfs, path: str, meta: TableMeta | None = None) -> None:
        self.path = path
        self._meta = meta
        self.footer: Footer | None = None
        self.index: TopIndex | None = None
        self.properties: Properties | None = None
        self.damages: list[Damage] = []
        """Damage at the end of the file: footer, index, properties."""
        self._last_key: bytes | None = None
        self._large_partitions: set[int] = set()
        """By their offsets."""
        self._large_value_bytes = 0
        self._file: ReadableFile = SalvageFile(vfs, path)
        try:
            self.size = self._file.size()
            self._read_tail()
        except BaseException:
            self._file.close()
            raise

    def close(self) -> None:
        self._file.close()

    def steps(self) -> Iterator[WalkedBlock | Damage]:
        """Yield data blocks and damage in file order, then close the file."""
        try:
            yield from self.damages
            if self.index is None:
                end = self.size - FOOTER_BYTES if self.footer is None else self.footer.index_offset
                yield from self._scanned_blocks(0, max(0, end))
                return
            base = 0
            for offset, size in zip(self.index.offsets, self.index.sizes, strict=False):
                yield from self._partition_blocks(base, offset, size)
                base = offset + size
            for offset, size in zip(self.index.filter_offsets(), self.index.filter_sizes, strict=False):
                try:
                    key_filter.from_body(self._body(offset, size))
                except (Corruption, ValueError) as error:
                    yield self._damage(error, offset, size, "a filter block")
        finally:
            self._file.close()

    def partitions(self) -> Iterator[tuple[int, int, Partition | Damage]]:
        """Yield (offset, size, contents) of each partition block in the index."""
        if self.index is not None:
            for offset, size in zip(self.index.offsets, self.index.sizes, strict=False):
                yield offset, size, self._partition(offset, size)

    # --- the end of the file ---

    def _read_tail(self) -> None:
        try:
            tail = self._file.pread(max(0, self.size - FOOTER_BYTES), FOOTER_BYTES)
            footer = decode_footer(tail, path=self.path, file_size=self.size)
        except Corruption as error:
            self.damages.append(damage_of(error, self.path))
            return
        except UnsupportedFormat as error:
            if self._meta is None or self._whole_crc() == self._meta.crc32c:
                raise
            self.damages.append(damage_of(error, self.path))
            return
        self.footer = footer
        try:
            index = _decode_index(self._body(footer.index_offset, footer.index_size))
            if not len(index.offsets) == len(index.sizes) == len(index.last_keys):
                raise ValueError("its columns differ in length")
            if not all(0 <= number < len(index.offsets) for number in index.large_partitions):
                raise ValueError("it names a partition that does not exist")
            self.index, self._large_value_bytes = index, index.large_value_bytes
            self._large_partitions = {index.offsets[number] for number in index.large_partitions}
        except (Corruption, *_MALFORMED) as error:
            self.damages.append(self._damage(error, footer.index_offset, footer.index_size, "the index"))
        try:
            self.properties = _decode_properties(self._body(footer.properties_offset, footer.properties_size))
        except (Corruption, *_MALFORMED) as error:
            self.damages.append(self._damage(error, footer.properties_offset, footer.properties_size, "the properties"))

    def _whole_crc(self) -> int:
        crc = 0
        for offset in range(0, self.size, _READ_BYTES):
            crc = google_crc32c.extend(crc, self._file.pread(offset, _READ_BYTES))
        return crc

    # --- blocks ---

    def _partition(self, offset: int, size: int) -> Partition | Damage:
        try:
            body = decode_partition(self._body(offset, size), has_large=offset in self._large_partitions)
        except (Corruption, *_MALFORMED) as error:
            return self._damage(error, offset, size, "a partition block")
        return body

    def _partition_blocks(self, base: int, offset: int, size: int) -> Iterator[WalkedBlock | Damage]:
        """Yield the data blocks of one partition, which are in [base, offset), before its partition block."""
        partition = self._partition(offset, size)
        if isinstance(partition, Damage):
            yield partition
            yield from self._scanned_blocks(base, offset)
            return
        after = self._last_key
        entries = zip(partition.offsets, partition.sizes, partition.last_keys, strict=True)
        for block, (at, length, last_key) in enumerate(entries):
            try:
                body, head = self._body(at, length), partition.large.get(block)
                has_wrong_head = head is not None and head != LargeRow.of_body(body, self._large_value_bytes)
                walked = self._data_block(at, length, body)
                del body  # it can be huge
                if has_wrong_head:
                    yield Damage(self.path, offset, size, f"a partition block has a wrong head of {text_of(last_key)}")
                yield walked
                del walked
            except (Corruption, *_MALFORMED) as error:
                since = "the first key" if after is None else f"after {text_of(after)}"
                yield self._damage(error, at, length, "a data block", f"rows from {since} up to {text_of(last_key)}")
            after = last_key

    def _data_block(self, offset: int, size: int, body: bytes) -> WalkedBlock:
        """Decode a data block, and check that its keys ascend. Raises an error if not."""
        columns = decode_rows([body])
        keys = columns.keys
        if (self._last_key is not None and keys[0] <= self._last_key) or any(
            map(bytes.__ge__, keys, keys[1:], strict=False)
        ):
            raise ValueError("its keys do not ascend")
        self._last_key = keys[-1]
        return WalkedBlock(offset, size, columns)

    def _scanned_blocks(self, base: int, end: int) -> Iterator[WalkedBlock | Damage]:
        """Yield the data blocks that are found in [base, end) without an index."""
        data = self._file.pread(base, end - base)
        at = 0
        while at < len(data):
            size = _block_size(data, at, base + at)
            if size is None:
                match = _BLOCK_START.search(data, at + 1)
                while match is not None and _block_size(data, match.start(), base + match.start()) is None:
                    match = _BLOCK_START.search(data, match.start() + 1)
                next_start = len(data) if match is None else match.start()
                since = "the first key" if self._last_key is None else f"after {text_of(self._last_key)}"
                yield Damage(self.path, base + at, next_start - at, "no readable block", f"rows from {since} on")
                at = next_start
                continue
            try:
                body = open_block(data[at : at + size], path=self.path, offset=base + at)
                if _holds_rows(body):
                    yield self._data_block(base + at, size, body)
            except (Corruption, *_MALFORMED) as error:
                yield self._damage(error, base + at, size, "a data block")
            at += size

    def _body(self, offset: int, size: int) -> bytes:
        return open_block(self._file.pread(offset, size), path=self.path, offset=offset)

    def _damage(self, error: Exception, offset: int, size: int, what: str, lost: str = "") -> Damage:
        if isinstance(error, Corruption):
            found = damage_of(error, self.path, size=size, lost=lost)
            return Damage(found.path, found.offset, size, f"{what}: {found.problem}", lost)
        return Damage(self.path, offset, size, f"{what} does not decode ({error})", lost)


def _holds_rows(body: bytes) -> bool:
    """Return whether this is the body of a data block. Others start differently."""
    return body.startswith((START, START_1))


def _block_size(data: bytes, at: int, offset: int) -> int | None:
    """Return the size of the block that starts at `data[at]`, which is at `offset` of the file, or None."""
    if data[at] > 2:
        return None
    extend, mask = google_crc32c.extend, offset & 0xFFFFFFFF
    crc = google_crc32c.value(data[at : at + 1])
    for end in range(at + 1, len(data) - OVERHEAD_BYTES + 2):
        if crc ^ mask == int.from_bytes(data[end : end + 4], "little") and end > at + 1:
            return end + 4 - at
        crc = extend(crc, data[end : end + 1])
    return None
