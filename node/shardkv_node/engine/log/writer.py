"""Appends groups to a log segment or manifest. The format is in format.py.

Invariants:
  - the file's header, name and directory entry are on disk before the first group is appended;
  - `synced_offset` never exceeds what a finished sync covered, and each group contains its current value.

The caller decides when to sync. After any error it must write nothing more, and must not retry.
"""

import os
import struct
import threading
from collections.abc import Iterable, Sequence
from typing import Protocol

import google_crc32c
import msgspec

from shardkv.errors import InvalidArgument, StorageError
from shardkv_node.engine.files.filenames import tmp_path
from shardkv_node.engine.files.vfs import Vfs, WritableFile
from shardkv_node.engine.log.entries import ROWS
from shardkv_node.engine.log.format import (
    FORMAT_VERSION,
    GROUP_BYTES,
    GROUP_MAGIC,
    HEADER,
    HEADER_CRC,
    LOG_MAGIC,
    NO_SEGMENT,
    PAYLOAD_BYTES_MAX,
    PLACE,
    PLACED_GROUP,
)
from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT

JOINED_PAYLOADS = 1024
JOINED_PAYLOAD_BYTES = 4096
"""Limits for joining payloads: up to 1,024 payloads of up to 4 KiB each become one, of 4 MiB at most."""
COPIED_BYTES_MAX = 64 * 1024
"""Maximum size of a payload that is copied behind its group header. A longer one is written separately."""
ZEROED_SYNC_BYTES_MAX = 32 * 1024
"""Zeros are written ahead while most bytes are in syncs up to this size. For larger ones, writing all twice costs more
than it saves."""
_NEVER = 1 << 62
_FIXARRAY = 0x90
_ARRAY32_HEAD = 0xDD
_ARRAY32 = struct.Struct(">BI")

_encode = msgspec.msgpack.Encoder().encode
_crc = google_crc32c.value
_pack_placed = PLACED_GROUP.pack
_PLACE_BYTES = PLACE.size


def file_header(magic: bytes, store_id: bytes, number: int, previous: tuple[int, int]) -> bytes:
    """Return the header of a segment or manifest."""
    head = HEADER.pack(magic, FORMAT_VERSION, store_id, number, *previous)
    return head + HEADER_CRC.pack(_crc(head))


def put_group(
    number: int, offset: int, hlc: int, synced: int, tablet: int, version: int, key: bytes, value: bytes
) -> bytes:
    """Return a group with one put that never expires, at `offset` of the file `number`, on disk up to `synced`."""
    payload = _encode(((ROWS, tablet, version, (key,), PUT, NO_EXPIRY, (value,)),))
    placed = _pack_placed(number, offset, GROUP_MAGIC, len(payload), hlc, synced, _crc(payload))
    header_crc: int = _crc(placed)
    return placed[_PLACE_BYTES:] + header_crc.to_bytes(4, "little") + payload


def join_payloads(payloads: Sequence[bytes]) -> list[bytes]:
    """Combine payloads, keeping all entries in order. Empty payloads, which are sync marks, are dropped.

    Only for groups that become durable together: then it does not matter which entries share a group.
    """
    joined: list[bytes] = []
    filled = list(filter(None, payloads))
    for low in range(0, len(filled), JOINED_PAYLOADS):
        part = filled[low : low + JOINED_PAYLOADS]
        heads = [payload[0] for payload in part]
        if max(map(len, part)) <= JOINED_PAYLOAD_BYTES and min(heads) >= _FIXARRAY and max(heads) <= _FIXARRAY + 15:
            count = sum(heads) - _FIXARRAY * len(heads)
            joined.append(_ARRAY32.pack(_ARRAY32_HEAD, count) + b"".join([payload[1:] for payload in part]))
        else:  # too large to be worth it, or not a short msgpack array
            joined += part
    return joined


class StoredBytes(Protocol):
    """Data in a file, such as a `SpillFile`. Reading it raises StorageError."""

    def __len__(self) -> int: ...
    def __bytes__(self) -> bytes: ...
    def pieces(self) -> Iterable[bytes]: ...


def _pieces_of(data: bytes | StoredBytes) -> Iterable[bytes]:
    return (data,) if isinstance(data, bytes) else data.pieces()


class LogWriter:
    """An open segment. `offset`: the place of the next group. `number`: the number of the segment."""

    __slots__ = (
        "_ahead_bytes",
        "_file",
        "_mark_end",
        "_prepare_at",
        "_prepared",
        "_reserved",
        "_small_bytes",
        "_sync_error",
        "_sync_lock",
        "_write",
        "_zeroed",
        "hlc",
        "number",
        "offset",
        "path",
        "synced_offset",
    )

    def __init__(self, file: WritableFile, path: str, number: int, hlc: int) -> None:
        self._file = file
        self._write = file.write
        self.path = path
        self.number = number
        self.hlc = hlc
        self.offset = file.offset
        self.synced_offset = file.offset
        self._mark_end = 0
        self._ahead_bytes = 0
        """Bytes to keep reserved after `offset`; 0: none."""
        self._reserved = self._zeroed = 0
        """The end of the reserved space, and of the zeros that were written there."""
        self._prepared, self._small_bytes = file.offset, 0
        """The offset at the last `_prepare`, and the bytes that small syncs have covered since."""
        self._prepare_at = _NEVER
        self._sync_error: StorageError | None = None
        """The error of the first failed sync."""
        self._sync_lock = threading.Lock()

    @classmethod
    def create(
        cls,
        vfs: Vfs,
        path: str,
        *,
        store_id: bytes,
        number: int,
        previous: tuple[int, int] = (NO_SEGMENT, 0),
        magic: bytes = LOG_MAGIC,
        payloads: Iterable[bytes | tuple[bytes, bytes | StoredBytes]] = (),
        hlc: int = 0,
    ) -> LogWriter:
        """Create the file at `path` with `payloads` as its first groups, each whole or in two parts; durable on
        return."""
        tmp = tmp_path(path)
        if vfs.exists(tmp):
            vfs.remove(tmp)
        file = vfs.create(tmp)
        try:
            file.write(file_header(magic, store_id, number, previous))
            writer = cls(file, path, number, hlc)
            for payload in payloads:
                start, rest = payload if isinstance(payload, tuple) else (payload, b"")
                writer.append_payload(start, hlc, rest)
            if writer.needs_sync:
                file.sync()
                writer.note_synced(file.offset)
                writer.mark(hlc)
            file.sync()
            vfs.rename(tmp, path)
            vfs.sync_dir(os.path.dirname(path) or ".")
        except BaseException:
            file.close()
            raise
        writer.synced_offset = file.offset
        return writer

    def append(self, entries: Sequence[object], hlc: int) -> int:
        """Write these entries as one group; returns the offset of its end."""
        return self.append_payload(_encode(entries), hlc)

    def append_payload(self, payload: bytes, hlc: int, rest: bytes | StoredBytes = b"") -> int:
        """Write one group; returns the offset of its end. `rest` continues the payload, and is not copied."""
        size, checksum = len(payload), _crc(payload)
        if rest:
            size += len(rest)
            for piece in _pieces_of(rest):
                checksum = google_crc32c.extend(checksum, piece)
        if size > PAYLOAD_BYTES_MAX:
            raise InvalidArgument(
                f"A group of {size} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes. Write less at once."
            )
        offset = self.offset
        placed = _pack_placed(self.number, offset, GROUP_MAGIC, size, hlc, self.synced_offset, checksum)
        header = placed[_PLACE_BYTES:] + _crc(placed).to_bytes(4, "little")
        if size <= COPIED_BYTES_MAX:
            self._write(header + payload)
        else:
            self._write(header)
            self._write(payload)
        if rest:
            for piece in _pieces_of(rest):
                self._write(piece)
        self.hlc = hlc
        self.offset = end = offset + GROUP_BYTES + size
        if end > self._prepare_at:
            self._prepare()
        return end

    def append_put(self, tablet: int, version: int, key: bytes, value: bytes, hlc: int) -> None:
        """Write a group with one put that never expires. Requires: the row has at most COPIED_BYTES_MAX bytes."""
        group = put_group(self.number, self.offset, hlc, self.synced_offset, tablet, version, key, value)
        self._write(group)
        self.hlc = hlc
        self.offset += len(group)
        if self.offset > self._prepare_at:
            self._prepare()

    def reserve_ahead(self, size: int) -> None:
        """Keep about `size` bytes of the file allocated ahead of the writes from now on.

        This makes frequent syncs cheaper, because they do not have to store a new file length.
        """
        self._ahead_bytes = size
        self._prepare()

    def _prepare(self) -> None:
        """Extend the reserve when it runs low, and write zeros into its next part while syncs are small.

        Space that is only allocated reads as zeros too. But the first sync of each of its blocks must also store that
        the block is in use, which doubles its time. Zeros are written a quarter of the reserve at a time: a sync of
        much more would count as slow (syncer.py).
        """
        offset, step = self.offset, self._ahead_bytes // 4
        are_small = 2 * self._small_bytes > offset - self._prepared
        try:
            if self._reserved - offset < 2 * step:
                self._file.reserve(offset + self._ahead_bytes)
                self._reserved = offset + self._ahead_bytes
            if are_small:
                self._file.write_zeros(max(self._zeroed, offset), offset + step)
                self._zeroed = offset + step
        except StorageError:  # no space, or not supported: the file grows with each write instead
            self._prepare_at = _NEVER
        else:
            self._prepared, self._small_bytes = offset, 0
            self._prepare_at = max(offset + step // 8, self._zeroed - step // 8)

    def trim(self) -> None:
        """Truncate the file at `offset`. After this, only a mark may be appended."""
        if self._ahead_bytes:
            self._prepare_at = _NEVER
            self._file.trim()

    def sync(self) -> None:
        """Make everything written so far durable. Any thread may call it.

        After one failure, all later calls fail with the same error: the system reports lost data only once.
        """
        with self._sync_lock:
            if self._sync_error is not None:
                raise self._sync_error
            try:
                self._file.sync()
            except StorageError as error:
                self._sync_error = error
                raise

    def note_synced(self, offset: int) -> None:
        """Record that a finished sync covered the bytes before `offset`."""
        if (size := offset - self.synced_offset) > 0:
            self.synced_offset = offset
            if size <= ZEROED_SYNC_BYTES_MAX:
                self._small_bytes += size

    @property
    def needs_sync(self) -> bool:
        """Whether there is unsynced data, apart from a mark at the end."""
        return self.synced_offset < self.offset != self._mark_end

    def mark(self, hlc: int) -> None:
        """Append a sync mark. The mark itself does not need to be synced."""
        self._mark_end = self.append_payload(b"", hlc)

    def close(self) -> None:
        self._file.close()
