"""The rows of a pinned tablet that are only in memory, as a file of a backup. See shardkv/backup/location/format.py."""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import google_crc32c
import zstandard

from shardkv.errors import InvalidArgument
from shardkv.wire.backup import BackupPiece
from shardkv.wire.frames import encode
from shardkv_node.backup.size_checks import HINT, check_lists, check_size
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


def read_slices(vfs: Vfs, path: str, bytes_max: int) -> Iterator[DumpSlice]:
    """Yield the slices of a file, which have at most `bytes_max` each. Raises InvalidArgument, StorageError."""
    with closing(vfs.open_read(path)) as file:
        offset = 0
        while length := file.pread(offset, LENGTH_BYTES):
            size = int.from_bytes(length, "big")
            try:
                check_size(size, bytes_max)
                frame = file.pread(offset + LENGTH_BYTES, size)
                check_size(zstandard.frame_content_size(frame), bytes_max)
                data = zstandard.decompress(frame)
                check_lists(data)
            except (zstandard.ZstdError, ValueError) as error:
                raise InvalidArgument(f"Invalid slice of a dump: {error}.", hint=HINT) from error
            offset += LENGTH_BYTES + size
            yield decode_slice(data)
