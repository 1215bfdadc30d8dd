"""The cursors of one call, while it waits for the disk or for its next step.

A page of a hash keyspace opens a block in every run of every shard, and starts again after each miss. Its cursors hold
those blocks, so that it reads each of them once. A run never changes, so its cursor stays valid whatever happens in the
meantime. Memtables are read again by each attempt.

Invariants:
  - all calls together keep at most `ScanPositionCache.cursor_bytes_max`. A cursor that does not fit is dropped, and its
    blocks are read again;
  - a cursor holds no descriptor, and pins no file. That of a run which was replaced is dropped by the next attempt.
"""

from typing import Any

from shardkv_node.engine.rows.source import RangeSource
from shardkv_node.engine.tables.block_cache import BlockCache


class KeptCursors:
    """Use it as a context manager, around the attempts and steps of one call. Only for the owner of the store."""

    __slots__ = ("_bytes", "_cursors", "_positions")

    def __init__(self, cache: BlockCache) -> None:
        self._positions = cache.positions
        self._cursors: dict[RangeSource, Any] = {}
        self._bytes = 0

    def __enter__(self) -> KeptCursors:
        return self

    def __exit__(self, *_: object) -> None:
        self.take()

    @property
    def bytes_left(self) -> int:
        """How much `keep` may get."""
        return self._positions.cursor_bytes_max - self._positions.cursor_bytes

    def take(self) -> dict[RangeSource, Any]:
        """Return the cursors by their runs, and release their memory."""
        cursors, self._cursors = self._cursors, {}
        self._positions.cursor_bytes -= self._bytes
        self._bytes = 0
        return cursors

    def keep(self, cursors: dict[RangeSource, Any], size: int) -> None:
        """Keep cursors that hold this many bytes. Requires: the earlier ones were taken."""
        self._cursors, self._bytes = cursors, size
        self._positions.cursor_bytes += size
