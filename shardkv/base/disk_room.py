"""Handling of full and read-only disks: a check for whether a disk accepts writes, and a reserve file.

A disk may be completely full, because other programs write to it, too, or read-only after an error. A running process
then continues to serve reads instead of exiting, because it could not start again. If it is killed anyway, the next
start frees the space of its `Ballast` for the little that it must write.
"""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

BALLAST_BYTES = 1024 * 1024
"""Size of the reserve file. A start writes less than this."""
FREE_SPACE_FACTOR = 16
"""The reserve file is created only if this many times its size is free."""
INITIAL_DELAY_S, CHECK_INTERVAL_S = 2.0, 60.0
"""The first check is delayed, to keep the start fast."""
_PROBE, _BALLAST = "probe.tmp", "ballast"


def takes_writes(directory: str | Path) -> bool:
    """Return whether `BALLAST_BYTES` can be written and synced in `directory`. Blocks on the disk."""
    path = os.path.join(directory, _PROBE)
    try:
        _write_zeros(path)
    except OSError:
        return False
    finally:
        with suppress(OSError):
            os.unlink(path)
    return True


class Ballast:
    """A reserve file of `BALLAST_BYTES` in the data directory, deleted if the disk is full when the process starts."""

    def __init__(self, directory: str | Path) -> None:
        self._path = os.path.join(directory, _BALLAST)

    def drop_if_full(self) -> None:
        """Delete the file if the disk is full. Call this first at every start."""
        with suppress(OSError):
            disk = os.statvfs(os.path.dirname(self._path))
            if disk.f_bavail * disk.f_frsize < BALLAST_BYTES:
                os.unlink(self._path)

    async def keep(self) -> None:
        """Create the file whenever it is missing and there is enough space. Runs until it is cancelled."""
        pause_s = INITIAL_DELAY_S
        while True:
            await asyncio.sleep(pause_s)
            if not os.path.exists(self._path):
                await asyncio.to_thread(self._create)
            pause_s = CHECK_INTERVAL_S

    def _create(self) -> None:
        try:
            disk = os.statvfs(os.path.dirname(self._path))
            if disk.f_bavail * disk.f_frsize > FREE_SPACE_FACTOR * BALLAST_BYTES:
                _write_zeros(self._path)
        except OSError:
            with suppress(OSError):
                os.unlink(self._path)


def _write_zeros(path: str) -> None:
    """Create a file of zeros in the place of an existing one, and sync it, so that its space is allocated. Raises
    OSError."""
    with suppress(FileNotFoundError):
        os.unlink(path)
    with open(path, "xb", buffering=0) as file:
        remaining_bytes = BALLAST_BYTES
        while remaining_bytes:
            remaining_bytes -= file.write(bytes(remaining_bytes))
        os.fsync(file.fileno())
