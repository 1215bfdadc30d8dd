"""`OpenRanges`: keeps the ranges of lasting watches recorded, without a write for as long as they are used (W34).

Such a range is stored as *open*, without an end. Calls renew it only in memory. Once they stop, one write closes it.

Invariant: a range is recorded for twice its `keep` after its last use. A maintainer that does not know that time, as
after a failover, takes the time at which it first sees the range. So to forget a use only keeps more.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from math import inf

from shardkv.wire.history import RangeName
from shardkv.wire.watch import WAIT_MS_MAX
from shardkv_node.engine.writes.history import History
from shardkv_node.engine.writes.history_rows import OPEN, Recorded

UNUSED_MS_MAX = 2 * WAIT_MS_MAX
"""An unused range is closed by then. Otherwise each restart would prolong it by twice its `keep`."""


class OpenRanges:
    """The uses of the ranges of one history."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._used_ms: dict[RangeName, int] = {}
        self._closing: set[RangeName] = set()

    def use(self, name: RangeName, now_ms: int) -> bool:
        """Note that a watch needs these keys. Returns whether they stay recorded for 1.5 times its `keep`."""
        entry = self._history.ranges().keeping(name, now_ms + name[2] * 3 // 2)
        if entry is None or entry[:3] in self._closing:
            return False
        self._used_ms[entry[:3]] = now_ms
        return True

    def next_end_ms(self, name: RangeName, now_ms: int) -> int:
        """Return the end to store for a range. Most watches are brief, so only an extension opens it."""
        is_extension = self._history.ranges().keeps(name[:2], name[2], 0)
        return OPEN if is_extension else now_ms + 2 * name[2]

    def on_added(self, names: Iterable[RangeName], now_ms: int) -> None:
        """Call it after a write that added ranges. These, and others, may have been united with their neighbors."""
        ranges = self._history.ranges()
        united = {name: used_ms for name, used_ms in self._used_ms.items() if name not in ranges.by_name}
        for name, used_ms in (united | dict.fromkeys(names, now_ms)).items():
            self._used_ms.pop(name, None)
            if (entry := ranges.keeping(name, OPEN) or ranges.keeping(name, 0)) is not None:
                self._used_ms[entry[:3]] = max(used_ms, self._used_ms.get(entry[:3], 0))

    def end_ms(self, entry: Recorded, now_ms: int) -> int:
        """Return when a range ends unless it is used again."""
        return entry[3] if entry[3] != OPEN else self._used_ms.setdefault(entry[:3], now_ms) + 2 * entry[2]

    def _closes_ms(self, entry: Recorded, now_ms: int) -> int:
        return self._used_ms.setdefault(entry[:3], now_ms) + min(2 * entry[2], UNUSED_MS_MAX)

    def due_ms(self, now_ms: int) -> float:
        """Return the time after which the next range must be closed or ended."""
        entries = self._history.ranges().entries
        return min((each[3] if each[3] != OPEN else self._closes_ms(each, now_ms) for each in entries), default=inf)

    @contextmanager
    def closing(self, now_ms: int) -> Iterator[list[Recorded]]:
        """Yield the unused open ranges with their ends, to be written in the block. No watch relies on them then."""
        due = (each for each in self._history.ranges().entries if each[3] == OPEN)
        closed = [(*each[:3], self.end_ms(each, now_ms)) for each in due if self._closes_ms(each, now_ms) < now_ms]
        self._closing = {each[:3] for each in closed}
        try:
            yield closed
        finally:
            self._closing = set()
