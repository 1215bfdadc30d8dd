"""The rows of a pinned tablet that are only in memory, as a file of a backup. See shardkv/backup/format.py."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import google_crc32c
import zstandard

from shardkv.errors import InvalidArgument
from shardkv.wire.backup import BackupPiece
from shardkv.wire.frames import encode
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.transfer.memtable_dump import DumpSlice, decode_slice
from shardkv_node.engine.transfer.outgoing import TabletPin

LENGTH_BYTES = 4


class DumpFile:
    """Creates the file while it is read. It has no dedupe records."""

    def __init__(self, pin: TabletPin) -> None:
        self._pin = pin
        self._unread = bytearray()
        self._index = self._offset = self._crc32c = 0

    async def read(self, offset: int, size: int) -> BackupPiece:
        if offset != self._offset:
            raise InvalidArgument(f"Offset {offset} of a dump was requested, but the next one is {self._offset}.")
        while len(self._unread) <= size and (found := self._pin.dump_slice(self._index)) is not None:
            self._index += 1
            if not found.records:
                frame = zstandard.compress(encode(found), 1)
                self._unread += len(frame).to_bytes(LENGTH_BYTES, "big") + frame
            await asyncio.sleep(0)
        data = bytes(self._unread[:size])
        del self._unread[:size]
        self._offset += len(data)
        self._crc32c = google_crc32c.extend(self._crc32c, data)
        return BackupPiece(data, None if self._unread else self._crc32c)


def read_slices(vfs: Vfs, path: str) -> Iterator[DumpSlice]:
    """Yield the slices of a file. Raises InvalidArgument, StorageError."""
    with closing(vfs.open_read(path)) as file:
        offset = 0
        while length := file.pread(offset, LENGTH_BYTES):
            data = file.pread(offset + LENGTH_BYTES, int.from_bytes(length, "big"))
            offset += LENGTH_BYTES + len(data)
            try:
                yield decode_slice(zstandard.decompress(data))
            except zstandard.ZstdError as error:
                raise InvalidArgument(f"Invalid slice of a dump: {error}.") from error
