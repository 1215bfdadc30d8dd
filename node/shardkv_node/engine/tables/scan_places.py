"""Where the scans of a store are: the index and the block that their next pages start with, in each run of tables.

Each page opens every run again. If a full cache had to hold these, a scan over hundreds of runs would evict them before
their next use, and read them all for every page. So they have a budget of their own, outside of the cache.

Tables never change, so any scan may use what another one has left. Only the owner of the store uses this.
"""

from collections import OrderedDict
from collections.abc import Sized
from typing import Any

BYTES_PER_TABLET = 512 * 1024
"""A place takes about 35 KB, so this is enough for two scans over seven runs."""
KEPT_BYTES_MAX = 48 * 1024 * 1024
CURSOR_BYTES_MAX = 64 * 1024 * 1024
"""For kept_cursors.py. A cursor takes about 6 KB, so this is enough for 16 waiting pages over 600 runs."""
IDLE_TICKS = 10
"""All places are freed after this many ticks of the store without a use."""
FREED_PER_TICK = 256
"""Freeing an index takes some microseconds."""


class ScanPlaces:
    """Indexes and bodies by their keys in the cache. The least recently used ones are dropped first."""

    __slots__ = ("_idle_ticks", "_kept", "cursor_bytes", "kept_bytes", "memory_scale", "tablets")

    def __init__(self) -> None:
        self.tablets: Sized = ()
        """The tablets of the store. The budget follows their number."""
        self.memory_scale = 1.0
        """The share of both budgets that a node with little memory allows."""
        self.kept_bytes = 0
        self.cursor_bytes = 0
        """What the `KeptCursors` of all calls hold."""
        self._kept: OrderedDict[int, tuple[Any, int]] = OrderedDict()
        self._idle_ticks = 0

    @property
    def cursor_bytes_max(self) -> int:
        return int(CURSOR_BYTES_MAX * self.memory_scale)

    def get(self, key: int) -> Any:
        """Return what was kept, or None."""
        entry = self._kept.get(key)
        if entry is None:
            return None
        self._kept.move_to_end(key)
        self._idle_ticks = 0
        return entry[0]

    def keep(self, key: int, part: object, charge: int) -> None:
        """Keep an index or a body. Requires: `get` has not found it."""
        self._kept[key] = part, charge
        self.kept_bytes += charge
        self._idle_ticks = 0
        bytes_max = min(BYTES_PER_TABLET * len(self.tablets), KEPT_BYTES_MAX * self.memory_scale)
        while self.kept_bytes > bytes_max:
            self._drop_oldest()

    def tick(self) -> None:
        self._idle_ticks += 1
        if self._idle_ticks > IDLE_TICKS:
            for _ in range(min(len(self._kept), FREED_PER_TICK)):
                self._drop_oldest()

    def _drop_oldest(self) -> None:
        self.kept_bytes -= self._kept.popitem(last=False)[1][1]
