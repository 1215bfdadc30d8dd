"""Ends the open streams of datasets before Python shuts down.

Arrow's scanner reads ahead in its own threads, even after a query has ended. If one of them
is in Python when that shuts down, the process aborts or hangs.
"""

import atexit
import threading
import time
import weakref
from collections.abc import Iterator

import pyarrow as pa

from shardkv.errors import ClientClosed

PAGE_WAIT_S = 30.0
"""A page from a cluster that is down must not hold up the exit for minutes."""
RELEASE_S = 0.2
"""After its last batch, a thread enters Python once more to release the stream. Nothing shows when it has left."""


class BatchStream:
    def __init__(self, batches: Iterator[pa.RecordBatch]) -> None:
        self._batches = batches
        self._reading = threading.Lock()
        self._has_ended = False
        _open.add(self)
        atexit.unregister(_end_all)
        atexit.register(_end_all)

    def __iter__(self) -> BatchStream:
        return self

    def __next__(self) -> pa.RecordBatch:
        with self._reading:
            if self._has_ended:  # a plain end would pass for the last row
                raise ClientClosed("The program is exiting.")
            return next(self._batches)

    def end(self) -> None:
        self._has_ended = True
        if self._reading.acquire(timeout=PAGE_WAIT_S):
            self._reading.release()


_open: weakref.WeakSet[BatchStream] = weakref.WeakSet()


def _end_all() -> None:
    if streams := list(_open):
        for stream in streams:
            stream.end()
        time.sleep(RELEASE_S)
