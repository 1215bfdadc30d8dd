"""`SpillFile`: large data that waits in a temporary file, because its process is short of memory.

The file has no name and is never synced, so it ends with its last reference or with the process. Most spills never
leave the page cache, which the system can reclaim.

Invariant: a spill returns exactly what was appended, or raises StorageError.
"""

import logging
import os
import shutil
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from time import monotonic

import google_crc32c

from shardkv.errors import StorageError
from shardkv.limits import KIB, MIB

log = logging.getLogger(__name__)

PIECE_BYTES = 64 * KIB
SPACE_BYTES_MAX = 1024 * MIB
"""More than the default limits let a process with ample memory hold."""
FILES_MAX = 4096
DESCRIPTORS_DIVISOR = 8
"""Spills take at most this fraction of the descriptors. A slow reader may need one, as its connection does."""
RESERVE_DIVISOR = 4
"""This fraction of the bytes and files is only for replication, which can neither wait for room nor be refused."""
FREE_DESCRIPTORS_MIN = 256
"""Connections and tables may use nearly all descriptors, and a store fails without one for its next log."""
FREE_BYTES_MIN = 512 * MIB
"""Disk space that spills leave free: twice the default reserve of a node."""
PAUSE_AFTER_FAILURE_S = 60.0


class SpillSpace:
    """Creates a limited amount of spills, in the first of these directories that is on a disk and writable."""

    def __init__(self, *directories: str) -> None:
        self._candidates = [*filter(None, directories)]
        self._directory = next((each for each in directories if _is_usable(each)), None)
        self._sizes: dict[int, int] = {}
        """The expected size of each spill, by its descriptor."""
        self._paused_until = 0.0

    def create(self, size: int, *, may_use_reserve: bool = False) -> SpillFile | None:
        """Return an empty spill for about `size` bytes. None: there is no room."""
        if monotonic() < self._paused_until:
            return None
        if self._directory is None:
            hint = "Waiting data stays in memory. Make one of these a writable directory on a disk, and restart."
            log.warning("spill_directory_missing tried=%r hint=%r", self._candidates, hint)
            self._paused_until = inf
            return None
        descriptors = os.sysconf("SC_OPEN_MAX")
        bytes_max, files_max = (
            SPACE_BYTES_MAX,
            min(FILES_MAX, max(descriptors // DESCRIPTORS_DIVISOR, FREE_DESCRIPTORS_MIN)),
        )
        if not may_use_reserve:
            bytes_max -= bytes_max // RESERVE_DIVISOR
            files_max -= files_max // RESERVE_DIVISOR
        total_bytes = sum(self._sizes.values()) + size
        if total_bytes > bytes_max or len(self._sizes) >= files_max:
            return None
        try:
            if shutil.disk_usage(self._directory).free < FREE_BYTES_MIN + total_bytes:
                return None
            with tempfile.TemporaryFile(buffering=0, dir=self._directory) as file:
                descriptor = os.dup(file.fileno())
        except OSError as error:
            self.note_failure(error)
            return None
        if 0 < descriptors - descriptor < FREE_DESCRIPTORS_MIN:  # a new descriptor has the lowest free number
            os.close(descriptor)
            return None
        self._sizes[descriptor] = size
        spill = SpillFile(self, descriptor)
        weakref.finalize(spill, self._close, descriptor)
        return spill

    def store(self, *parts: bytes | memoryview, may_use_reserve: bool = False) -> SpillFile | None:
        """Return a spill with this data. None: there is no room."""
        spill = self.create(sum(map(len, parts)), may_use_reserve=may_use_reserve)
        if spill is not None:
            for part in parts:
                spill.append(part)
                if not spill.is_on_disk:
                    return None
        return spill

    def note_failure(self, error: OSError) -> None:
        log.warning("spill_failed directory=%s reason=%r", self._directory, str(error))
        self._paused_until = monotonic() + PAUSE_AFTER_FAILURE_S

    def _close(self, descriptor: int) -> None:
        del self._sizes[descriptor]
        with suppress(OSError):
            os.close(descriptor)


class SpillFile:
    """Read it whole with `bytes`, or with `pieces`. Once it is complete, any thread may read it."""

    def __init__(self, space: SpillSpace, descriptor: int) -> None:
        self._space = space
        self._descriptor = descriptor
        self._written_bytes = 0
        self._checksums: dict[int, int] = {}
        """By the offset of each piece."""
        self._unwritten = bytearray()

    def __len__(self) -> int:
        return self._written_bytes + len(self._unwritten)

    @property
    def is_on_disk(self) -> bool:
        return not self._unwritten

    def append(self, data: bytes | bytearray | memoryview) -> None:
        """Add data. What the disk does not take stays in memory."""
        rest = memoryview(data)
        try:
            while rest and not self._unwritten:
                rest = rest[self._write_piece(rest) :]
        except OSError as error:
            self._space.note_failure(error)
        self._unwritten += rest

    def _write_piece(self, data: memoryview) -> int:
        filled = self._written_bytes % PIECE_BYTES
        start = self._written_bytes - filled
        count = os.pwrite(self._descriptor, data[: PIECE_BYTES - filled], self._written_bytes)
        self._checksums[start] = google_crc32c.extend(self._checksums.get(start, 0), bytes(data[:count]))
        self._written_bytes += count
        return count

    def pieces(self) -> Iterator[bytes]:
        for start in self._checksums:
            yield self._read(start, PIECE_BYTES)
        if self._unwritten:
            yield bytes(self._unwritten)

    def __bytes__(self) -> bytes:
        return self._read(0, self._written_bytes) + bytes(self._unwritten)

    def _read(self, start: int, size: int) -> bytes:
        try:
            data = os.pread(self._descriptor, size, start)
        except OSError as error:
            raise StorageError(f"Could not read a temporary file: {error.strerror}.", hint="Check the disk.") from error
        for at in range(0, size, PIECE_BYTES):
            if google_crc32c.value(data[at : at + PIECE_BYTES]) != self._checksums[start + at]:
                raise StorageError("A temporary file is damaged.", hint="Check the disk.")
        return data


def _is_usable(directory: str) -> bool:
    """A file system in memory would count against the same limit."""
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK):
        return False
    with suppress(OSError), open("/proc/self/mountinfo", "rb") as mounts:
        device = os.stat(directory).st_dev
        numbers = b"%d:%d" % (os.major(device), os.minor(device))
        return not any(line.split()[2] == numbers and b" - tmpfs " in line for line in mounts)
    return True
