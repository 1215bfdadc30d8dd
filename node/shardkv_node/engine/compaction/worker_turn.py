"""`WorkerTurn`: lets the workers of a node with little memory take turns, so that their peaks do not add up.

A worker needs up to four copies of a huge value while it writes its block, and a compaction two between its blocks.

Invariant: the turn of a worker ends with its process, since it is a lock on a directory.
"""

import fcntl
import os
from contextlib import suppress


class WorkerTurn:
    """The turn among the jobs that write to `directory`. Where directories cannot be locked, nobody waits."""

    def __init__(self, directory: str) -> None:
        self._turn = os.open(directory, os.O_RDONLY)
        self._next = os.open(os.path.join(directory, os.pardir), os.O_RDONLY)
        """Locked by the worker that waits. Otherwise the one that ends its turn would get it again at once."""

    def take(self) -> None:
        with suppress(OSError):
            fcntl.flock(self._next, fcntl.LOCK_EX)
            fcntl.flock(self._turn, fcntl.LOCK_EX)
        with suppress(OSError):
            fcntl.flock(self._next, fcntl.LOCK_UN)

    def end(self) -> None:
        with suppress(OSError):
            fcntl.flock(self._turn, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self._turn)
        os.close(self._next)
