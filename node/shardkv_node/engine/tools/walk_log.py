"""Reads a log segment or manifest from start to end and skips damage. The format is in log/format.py.

`SegmentReader` has to stop at the first error. This reader continues after it: the checksum of a group header covers
the position of the group, so bytes that pass as a header are one. Invariant: groups are returned in file order. Every
byte after the file header is in a group, in a `Damage` or in the `TornTail`.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import google_crc32c
import msgspec

from shardkv.errors import Corruption
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage, SalvageFile, damage_of
from shardkv_node.engine.files.vfs import ReadableFile, Vfs
from shardkv_node.engine.log.entries import Entry, shape_error, tablets_of
from shardkv_node.engine.log.format import (
    GROUP,
    GROUP_BYTES,
    GROUP_CRC,
    GROUP_MAGIC,
    GROUP_MAGIC_BYTES,
    HEADER_BYTES,
    LOG_MAGIC,
    MANIFEST_MAGIC,
    PLACE,
)
from shardkv_node.engine.log.reader import ENTRY_DECODER, FileHeader, TornTail, parse_file_header, without_reserve
from shardkv_node.engine.manifest.manifest import Edit, Position

_WINDOW_BYTES = 1 << 20

EDIT_DECODER: msgspec.msgpack.Decoder[list[Edit]] = msgspec.msgpack.Decoder(list[Edit])
"""The decoder for manifests; `log.reader.ENTRY_DECODER` is the one for segments."""


@dataclass(frozen=True, slots=True)
class WalkedGroup[E]:
    """One readable group and its entries. A sync mark has no entries."""

    offset: int
    end: int
    hlc: int
    synced_offset: int
    entries: list[E]


class LogWalk[E]:
    """Salvaging reader of one file. If the header is damaged, `header` is None and `header_damage` is set.

    `end`: end of the valid data, as recorded by the next segment; None: this is the last segment, which may have a torn
    tail. Raises `UnsupportedFormat` for a file of a newer format.
    """

    def __init__(
        self, vfs: Vfs, path: str, *, decoder: msgspec.msgpack.Decoder[list[E]], end: int | None = None
    ) -> None:
        self.path = path
        self.header: FileHeader | None = None
        self.header_damage: Damage | None = None
        self._decoder = decoder
        self._end = end
        self._file: ReadableFile = SalvageFile(vfs, path)
        try:
            self.size = self._file.size()
            try:
                magic = MANIFEST_MAGIC if decoder is EDIT_DECODER else LOG_MAGIC
                self.header = parse_file_header(self._file, path, magic)
            except Corruption as error:
                self.header_damage = damage_of(error, path, size=min(HEADER_BYTES, self.size))
        except BaseException:
            self._file.close()
            raise
        self._limit = self.size if end is None else min(end, self.size)
        self._number = self.header.number if self.header is not None else _number_in_name(path)

    def close(self) -> None:
        self._file.close()

    def steps(self) -> Iterator[WalkedGroup[E] | Damage | TornTail]:
        """Yield the contents of the file in order, then close it."""
        try:
            if self.header_damage is not None:
                yield self.header_damage
            at = HEADER_BYTES
            while at < self._limit:
                found = self._group_at(at)
                if not isinstance(found, str):
                    yield found
                    at = found.end
                    continue
                if self._end is None and not self._was_synced(at):
                    torn_bytes = len(without_reserve(self._file.pread(at, self._limit - at)))
                    if torn_bytes:
                        yield TornTail(self.path, at, torn_bytes, found)
                    return
                next_offset = next((offset for offset, _ in self._headers_after(at)), self._limit)
                yield Damage(self.path, at, next_offset - at, found)
                at = next_offset
            if self._end is not None and self.size < self._end:
                yield Damage(
                    self.path, self.size, self._end - self.size, f"the file ends before {self._end}, where it should"
                )
        finally:
            self._file.close()

    def _group_at(self, offset: int) -> WalkedGroup[E] | str:
        head = self._file.pread(offset, min(GROUP_BYTES, self._limit - offset))
        if not self._header_ok(head, offset):
            return "a group header fails its checksum"
        _, payload_bytes, hlc, synced_offset, payload_crc = GROUP.unpack_from(head)
        end = offset + GROUP_BYTES + payload_bytes
        if end > self._limit:
            return f"a group of {payload_bytes} bytes is cut off"
        payload = self._file.pread(offset + GROUP_BYTES, payload_bytes) if payload_bytes else b""
        if payload and google_crc32c.value(payload) != payload_crc:
            return "the payload of a group fails its checksum"
        try:
            found = self._decoder.decode(payload) if payload else []
        except msgspec.DecodeError as error:
            return f"a group holds no known entries ({error})"
        for entry in found:
            problem = shape_error(entry) if isinstance(entry, Entry) else None
            if problem is not None:
                return f"an entry contradicts itself: {problem}"
        return WalkedGroup(offset, end, hlc, synced_offset, found)

    def _header_ok(self, head: bytes, offset: int) -> bool:
        if len(head) < GROUP_BYTES or GROUP.unpack_from(head)[0] != GROUP_MAGIC:
            return False
        crc = google_crc32c.extend(google_crc32c.value(PLACE.pack(self._number, offset)), head[: GROUP.size])
        return bool(crc == GROUP_CRC.unpack_from(head, GROUP.size)[0])

    def _headers_after(self, bad: int) -> Iterator[tuple[int, int]]:
        """Yield (offset, synced offset) of every readable group header after `bad`."""
        start = bad + 1
        while start < self._limit:
            window = self._file.pread(start, min(_WINDOW_BYTES + GROUP_BYTES, self._limit - start))
            at = window.find(GROUP_MAGIC_BYTES)
            while 0 <= at < _WINDOW_BYTES:
                head = window[at : at + GROUP_BYTES]
                if self._header_ok(head, start + at):
                    yield start + at, GROUP.unpack_from(head)[3]
                at = window.find(GROUP_MAGIC_BYTES, at + 1)
            start += _WINDOW_BYTES

    def _was_synced(self, bad: int) -> bool:
        """Return whether a later group says that the bytes at `bad` were synced: then they are damaged, not torn."""
        return any(bad < synced_offset <= offset for offset, synced_offset in self._headers_after(bad))


def walk_segments(
    vfs: Vfs, store: str, numbers: Sequence[int], closed: Position | None = None
) -> Iterator[LogWalk[Entry]]:
    """Yield a reader of each of these log segments, which are ascending.

    The end of a segment is what its successor recorded, or `closed`, the end of the log when the store was closed.
    """
    ends: dict[int, int] = {}
    for number in numbers[1:]:
        walk = LogWalk(vfs, filenames.segment_path(store, number), decoder=ENTRY_DECODER)
        walk.close()
        if walk.header is not None and walk.header.previous_number == number - 1:
            ends[number - 1] = walk.header.previous_end
    if closed is not None:
        ends.setdefault(*closed)
    for number in numbers:
        yield LogWalk(vfs, filenames.segment_path(store, number), decoder=ENTRY_DECODER, end=ends.get(number))


def tablets_in_log(vfs: Vfs, store: str, numbers: Sequence[int]) -> Iterator[int]:
    """Yield the tablet of each readable write in these log segments."""
    for walk in walk_segments(vfs, store, numbers):
        for step in walk.steps():
            for entry in step.entries if isinstance(step, WalkedGroup) else ():
                yield from tablets_of(entry)


def _number_in_name(path: str) -> int:
    name = os.path.basename(path)
    return filenames.parse_segment_name(name) or filenames.parse_manifest_name(name) or 0
