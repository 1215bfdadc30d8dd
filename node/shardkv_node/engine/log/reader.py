"""Reads log segments and manifests, and distinguishes a torn tail from damage. The format is in format.py.

An unreadable group is a *torn tail* only if it may never have been on disk: nothing in the file says that it was
synced, and the file is the last one. Anything else is `Corruption` with file and offset; no group is ever skipped. If
the first bad byte is at B:
  - in a segment with a known end, which its successor records, any bad byte before that end is corruption;
  - in the last segment, it is corruption if a readable group header after B says that bytes after B were synced;
  - if there are only zeros from B to the end of the file, they are reserved space, and the log ends at B;
  - otherwise, the bytes from B on are a torn tail.

Memory: one window of the file, or one group if that is larger. All groups in a window are checked together. A group
that fails is examined separately.
"""

from collections.abc import Iterator

import google_crc32c
import msgspec

from shardkv.errors import Corruption, StoreMismatch, UnsupportedFormat
from shardkv_node.engine.files.vfs import ReadableFile, Vfs
from shardkv_node.engine.log.entries import Entry
from shardkv_node.engine.log.format import (
    FORMAT_VERSION,
    GROUP,
    GROUP_BYTES,
    GROUP_CRC,
    GROUP_MAGIC,
    GROUP_MAGIC_BYTES,
    HEADER,
    HEADER_BYTES,
    HEADER_CRC,
    LOG_MAGIC,
    PLACE,
    PLACED_GROUP,
    WHOLE_GROUP,
)

_WINDOW_BYTES = 1 << 17
"""Bytes read at once. With more, decoded data leaves the processor caches before it is used."""
_END_SOURCE = "the next segment, or the manifest of the closed store,"
"""Source of the expected end of a segment, for error messages."""
_crc = google_crc32c.value
_extend_crc = google_crc32c.extend
_unpack_group = WHOLE_GROUP.unpack_from
_pack_placed = PLACED_GROUP.pack

ENTRY_DECODER: msgspec.msgpack.Decoder[list[Entry]] = msgspec.msgpack.Decoder(list[Entry])


class FileHeader(msgspec.Struct, frozen=True, gc=False):
    """The header of a segment or manifest."""

    store_id: bytes
    number: int
    previous_number: int
    previous_end: int


class LogGroup(msgspec.Struct, frozen=True, gc=False):
    """A readable group: its place in the file, and its undecoded payload (b"" for a sync mark)."""

    offset: int
    end: int
    hlc: int
    synced_offset: int
    payload: bytes


class GroupRun(msgspec.Struct, gc=False):
    """Consecutive readable groups, with one list per field of `LogGroup`."""

    offsets: list[int]
    hlcs: list[int]
    synced_offsets: list[int]
    payloads: list[bytes]
    end: int
    """End offset of the last group."""

    def ends(self) -> list[int]:
        return [*self.offsets[1:], self.end]


class TornTail(msgspec.Struct, frozen=True, gc=False):
    """Bytes at the end of the last segment that were never known to be on disk. They are dropped."""

    path: str
    offset: int
    bytes: int
    problem: str


class SegmentReader[E]:
    """Reads one file. After `groups()`, see `valid_end`, `synced_end` and `torn_tail`.

    `end`: the file must be valid up to this offset and is not read further. None: it is the last segment.
    """

    def __init__(
        self,
        vfs: Vfs,
        path: str,
        *,
        decoder: msgspec.msgpack.Decoder[list[E]],
        end: int | None = None,
        magic: bytes = LOG_MAGIC,
    ) -> None:
        self._file = vfs.open_read(path)
        self.path = path
        self.torn_tail: TornTail | None = None
        self._decoder = decoder
        self._end = end
        try:
            self._size = self._file.size()
            self.header = parse_file_header(self._file, path, magic)
        except BaseException:
            self._file.close()
            raise
        if end is not None and not HEADER_BYTES <= end <= self._size:
            self._file.close()
            raise Corruption(
                "A log segment is shorter than it was",
                path=path,
                offset=self._size,
                expected=f"{end} bytes, as {_END_SOURCE} says",
                got=f"{self._size} bytes",
            )
        self._limit = self._size if end is None else end
        self.valid_end = HEADER_BYTES
        self.synced_end = HEADER_BYTES
        """End of the data known to be on disk: the highest `synced_offset` read so far."""
        self._window = b""
        self._window_start = 0

    def close(self) -> None:
        self._file.close()

    def groups(self) -> Iterator[LogGroup]:
        """Yield all groups in order, including sync marks. Raises `Corruption`."""
        for run in self.runs():
            yield from map(LogGroup, run.offsets, run.ends(), run.hlcs, run.synced_offsets, run.payloads, strict=False)

    def runs(self) -> Iterator[GroupRun]:
        """Yield the groups in batches, one or more per window. Raises `Corruption`."""
        while self.valid_end < self._limit:
            run = self._run_at(self.valid_end)
            if not run.offsets:
                found = self._group_at(self.valid_end)
                if isinstance(found, str):
                    self._classify_bad_bytes(found)
                    return
                run = GroupRun([found.offset], [found.hlc], [found.synced_offset], [found.payload], found.end)
            self.valid_end = run.end
            self.synced_end = max(self.synced_end, *run.synced_offsets)
            yield run

    def decode_run(self, run: GroupRun) -> list[list[E]]:
        """Return the entries of each group. Raises `Corruption`."""
        decode = self._decoder.decode
        try:
            return [decode(payload) if payload else [] for payload in run.payloads]
        except msgspec.DecodeError:
            groups = map(LogGroup, run.offsets, run.ends(), run.hlcs, run.synced_offsets, run.payloads, strict=False)
            return list(map(self.decode, groups))  # raises an error with the offset

    def decode(self, group: LogGroup) -> list[E]:
        """Return the entries of a group. Raises `Corruption` if its payload has a valid checksum but no known
        entries."""
        try:
            return self._decoder.decode(group.payload) if group.payload else []
        except msgspec.DecodeError as error:
            raise Corruption(
                "A log group holds no known entries",
                path=self.path,
                offset=group.offset,
                expected="a msgpack array of entries",
                got=str(error),
            ) from error

    def _run_at(self, offset: int) -> GroupRun:
        """Return the valid groups at `offset` that are completely in one window; possibly none."""
        window = self._read(offset, _WINDOW_BYTES)
        number, length = self.header.number, len(window)
        offsets: list[int] = []
        hlcs: list[int] = []
        claims: list[int] = []
        payloads: list[bytes] = []
        at = 0
        while at + GROUP_BYTES <= length:
            magic, payload_bytes, hlc, claim, payload_crc, header_crc = _unpack_group(window, at)
            place, start = offset + at, at + GROUP_BYTES
            end = start + payload_bytes
            if magic != GROUP_MAGIC or claim > place or end > length:
                break
            if _crc(_pack_placed(number, place, magic, payload_bytes, hlc, claim, payload_crc)) != header_crc:
                break
            payload = window[start:end]
            if _crc(payload) != payload_crc:
                break
            offsets.append(place)
            hlcs.append(hlc)
            claims.append(claim)
            payloads.append(payload)
            at = end
        return GroupRun(offsets, hlcs, claims, payloads, offset + at)

    def _group_at(self, offset: int) -> LogGroup | str:
        """Return the group at `offset`, or a description of the problem."""
        head = self._read(offset, GROUP_BYTES)
        if len(head) < GROUP_BYTES:
            return f"{len(head)} bytes where a group header of {GROUP_BYTES} should be"
        magic, payload_bytes, hlc, synced_offset, payload_crc = GROUP.unpack_from(head)
        if magic != GROUP_MAGIC or not self._header_crc_ok(head, offset):
            return "a group header that fails its checksum"
        if synced_offset > offset:
            return f"a group that claims {synced_offset} bytes were on disk before it was written"
        start = offset + GROUP_BYTES
        if start + payload_bytes > self._limit:
            return f"a payload of {payload_bytes} bytes of which {self._limit - start} are there"
        payload = self._read(start, payload_bytes) if payload_bytes else b""
        if payload and _crc(payload) != payload_crc:
            return "a payload that fails its checksum"
        return LogGroup(offset, start + payload_bytes, hlc, synced_offset, payload)

    def _header_crc_ok(self, head: bytes, offset: int) -> bool:
        place = PLACE.pack(self.header.number, offset)
        (expected,) = GROUP_CRC.unpack_from(head, GROUP.size)
        return bool(_extend_crc(_crc(place), head[: GROUP.size]) == expected)

    def _read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes at `offset` through the window."""
        size = min(size, self._limit - offset)
        at = offset - self._window_start
        if not 0 <= at <= len(self._window) - size:
            self._window = self._file.pread(offset, max(size, min(_WINDOW_BYTES, self._limit - offset)))
            self._window_start = offset
            at = 0
        return self._window[at : at + size]

    def _classify_bad_bytes(self, problem: str) -> None:
        """Classify the bad bytes at `valid_end`: record a torn tail, or raise `Corruption`."""
        offset = self.valid_end
        rest = b"" if self._end is not None else self._file.pread(offset, self._size - offset)
        claim = self._find_synced_claim(offset, rest)
        if self._end is not None:
            expected = f"valid groups up to {self._end}, as {_END_SOURCE} says"
        elif claim is not None:
            expected = f"a valid group, since the one at {claim} says it was on disk"
        else:
            torn_bytes = len(without_reserve(rest))
            if torn_bytes:
                self.torn_tail = TornTail(self.path, offset, torn_bytes, problem)
            return
        raise Corruption("Damaged log", path=self.path, offset=offset, expected=expected, got=problem)

    def _find_synced_claim(self, bad: int, rest: bytes) -> int | None:
        """Return the offset of a group header after `bad` that says bytes after `bad` were synced, or None."""
        at = rest.find(GROUP_MAGIC_BYTES, 1)
        while at >= 0:
            head = rest[at : at + GROUP_BYTES]
            if len(head) == GROUP_BYTES and self._header_crc_ok(head, bad + at):
                synced_offset = GROUP.unpack_from(head)[3]
                if bad < synced_offset <= bad + at:
                    return bad + at
            at = rest.find(GROUP_MAGIC_BYTES, at + 1)
        return None


def without_reserve(rest: bytes) -> bytes:
    """Remove reserved space from the end of the last segment: trailing zeros, if there are more than a torn group could
    have."""
    written = rest.rstrip(b"\0")
    return rest if written and len(rest) - len(written) < GROUP_BYTES else written


def parse_file_header(file: ReadableFile, path: str, magic: bytes) -> FileHeader:
    """Parse the header of a segment or manifest. Raises `Corruption` or `UnsupportedFormat`."""
    head = file.pread(0, HEADER_BYTES)
    if len(head) < HEADER_BYTES or head[:8] != magic:
        raise Corruption(
            "No file header", path=path, offset=0, expected=f"{HEADER_BYTES} bytes from {magic!r}", got=repr(head[:8])
        )
    _magic, version, store_id, number, previous_number, previous_end = HEADER.unpack_from(head)
    (crc,) = HEADER_CRC.unpack_from(head, HEADER.size)
    actual = _crc(head[: HEADER.size])
    if crc != actual:
        raise Corruption("Damaged file header", path=path, offset=0, expected=f"checksum {crc}", got=actual)
    if version != FORMAT_VERSION:
        raise UnsupportedFormat(
            f"{path} has log format {version}; this program knows format {FORMAT_VERSION}.",
            detail={"path": path, "found": version, "known": FORMAT_VERSION},
            hint="Open it with the shardkv release that wrote it, or a newer one.",
        )
    return FileHeader(store_id, number, previous_number, previous_end)


def check_identity(header: FileHeader, path: str, store_id: bytes, number: int) -> None:
    """Raise an error unless the file belongs to this store and its number matches its name."""
    if header.store_id != store_id:
        raise StoreMismatch(
            f"{path} belongs to store {header.store_id.hex()}, not to {store_id.hex()}.",
            hint="Put the files of each store back into their own directory.",
        )
    if header.number != number:
        raise Corruption("A file under another's name", path=path, offset=0, expected=number, got=header.number)
