"""When keys were last used, in bounded memory and without a write for each read. Pure.

Time is counted in versions, since each row has that of its write. The *stamp* of a row is its version, or the store's
version at its last read if that is later.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import and_
from typing import NamedTuple
from zlib import crc32

SLOTS = 1 << 20
"""The number of slots, of 8 bytes each. Keys that share a slot share their reads."""
SAMPLE_MAX = 128
OLDEST_SHARE = 1 / 2
"""Only this share of a shard may be evicted at a time. A smaller one is closer to LRU, but scans more for each key."""
MARKS_MAX = 256

_run = deque[None](maxlen=0).extend
"""Consumes an iterator for its side effects."""


class LastReads:
    """The last reads of all evicting shards of a node."""

    def __init__(self) -> None:
        self._slots = memoryview(bytearray(8 * SLOTS)).cast("Q")

    def note(self, keys: Iterable[bytes], stamp: int) -> None:
        _run(map(self._slots.__setitem__, _slots_of(keys), repeat(stamp)))

    def stamps(self, keys: Iterable[bytes], versions: Iterable[int]) -> list[int]:
        """Return the stamp of each row."""
        return list(map(max, versions, map(self._slots.__getitem__, _slots_of(keys)), strict=False))


def _slots_of(keys: Iterable[bytes]) -> Iterator[int]:
    return map(and_, map(crc32, keys), repeat(SLOTS - 1))


class EvictionCandidates(NamedTuple):
    """The rows of a shard that were used least recently."""

    stamp: int
    """The highest of their stamps."""
    share: float
    """Half of them, as a share of the bytes of the shard. The hand would need several laps to find the last ones."""


class RowSampler:
    """An even sample of the rows of a shard: those whose hash starts with some zero bits."""

    def __init__(self) -> None:
        self._rows: dict[bytes, tuple[int, int, int]] = {}
        """By key: version, size and expiry."""
        self._hashes_below = 1 << 32
        self._lacks_rows = True
        """Whether a scan may find rows that belong to it. Otherwise the writes keep it whole."""

    def put(self, key: bytes, version: int, size: int, expiry_ms: int) -> None:
        if crc32(key) < self._hashes_below:
            self._rows[key] = version, size, expiry_ms

    def delete(self, key: bytes) -> None:
        self._rows.pop(key, None)

    def chosen(self, keys: Sequence[bytes]) -> list[int]:
        """Return the places of the scanned keys that it may lack."""
        if not self._lacks_rows:
            return []
        below = self._hashes_below
        return [place for place, value in enumerate(map(crc32, keys)) if value < below]

    def trim(self, now_ms: int) -> None:
        """Keep it within its size."""
        if len(self._rows) > SAMPLE_MAX:
            self._drop_expired(now_ms)
            while len(self._rows) > SAMPLE_MAX * 3 // 4:
                self._hashes_below //= 2
                self._rows = {key: row for key, row in self._rows.items() if crc32(key) < self._hashes_below}

    def widen(self) -> None:
        """Take more keys from now on if the shard has shrunk. Call this before a scan of all keys."""
        below = min(1 << 32, self._hashes_below * max(1, SAMPLE_MAX // 2 // (1 + len(self._rows))))
        self._lacks_rows = below > self._hashes_below
        self._hashes_below = below

    def oldest(self, reads: LastReads, now_ms: int) -> EvictionCandidates | None:
        """Return the oldest rows, at least one. None: the sample is empty."""
        self._drop_expired(now_ms)
        if not self._rows:
            return None
        versions, sizes, _ = zip(*self._rows.values(), strict=True)
        rows = sorted(zip(reads.stamps(self._rows, versions), sizes, strict=True))
        del rows[1 + int(OLDEST_SHARE * (len(rows) - 1)) :]
        return EvictionCandidates(rows[-1][0], sum(size for _, size in rows[::2]) / sum(sizes))

    def _drop_expired(self, now_ms: int) -> None:
        self._rows = {key: row for key, row in self._rows.items() if not 0 < row[2] <= now_ms}


class Timeline:
    """Converts the stamps of a shard to times, which can be compared with those of other nodes.

    Stamps from before its start count as the time of its start.
    """

    def __init__(self, version: int, now_ms: int) -> None:
        self._versions = [version]
        self._times_ms = [now_ms]

    def mark(self, version: int, now_ms: int) -> None:
        """Note the last version of the store."""
        if version <= self._versions[-1]:
            return
        self._versions.append(version)
        self._times_ms.append(now_ms)
        if len(self._versions) > MARKS_MAX:
            self._thin(now_ms)

    def _thin(self, now_ms: int) -> None:
        """Keep marks whose distance is about a tenth of their age."""
        kept = [len(self._versions) - 1]
        for place in reversed(range(kept[0])):
            later_ms = self._times_ms[kept[-1]]
            if not place or later_ms - self._times_ms[place] > (now_ms - later_ms) / 10:
                kept.append(place)
        self._versions = [self._versions[place] for place in reversed(kept)]
        self._times_ms = [self._times_ms[place] for place in reversed(kept)]

    def idle_ms(self, stamp: int, now_ms: int) -> int:
        """Return about how long ago a row with this stamp was used."""
        place = bisect_left(self._versions, stamp)
        return now_ms - self._times_ms[place] if place < len(self._versions) else 0
