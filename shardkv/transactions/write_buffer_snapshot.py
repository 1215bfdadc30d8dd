"""The buffer of an attempt as it was at an earlier moment. Pure.

Thousands of queries may overlap, each with its own moment. A copy of the buffer for each would take gigabytes.
"""

from bisect import bisect_left
from collections.abc import ItemsView, Iterable, Iterator, Mapping
from operator import itemgetter

from shardkv.transactions.buffered_write import BufferedWrite


class ReplacedWrites:
    """What the changes to the buffer `writes` have replaced. A moment is the number of changes before it."""

    def __init__(self, writes: dict[bytes, BufferedWrite]) -> None:
        self.writes = writes
        self.by_key: dict[bytes, list[tuple[int, BufferedWrite | None]]] = {}
        """The last moment of each earlier write, in order. None: the key had no write."""

    def note(self, keys: Iterable[bytes], moment: int) -> None:
        """Keep the writes of keys that are about to change."""
        for key in keys:
            self.by_key.setdefault(key, []).append((moment, self.writes.get(key)))

    def write_at(self, key: bytes, moment: int) -> BufferedWrite | None:
        """Return the write that a key had."""
        earlier = self.by_key.get(key, [])
        place = bisect_left(earlier, moment, key=itemgetter(0))
        return earlier[place][1] if place < len(earlier) else self.writes.get(key)


class WriteBufferSnapshot(Mapping[bytes, BufferedWrite]):
    """The writes at one moment. Requires that the buffer does not change during a call."""

    def __init__(self, replaced: ReplacedWrites, moment: int) -> None:
        self._replaced = replaced
        self._moment = moment

    def __contains__(self, key: object) -> bool:
        return key in self._replaced.writes and super().__contains__(key)  # most keys then cost no exception

    def __getitem__(self, key: bytes) -> BufferedWrite:
        if (write := self._replaced.write_at(key, self._moment)) is None:
            raise KeyError(key)
        return write

    def __iter__(self) -> Iterator[bytes]:
        return (key for key, _ in self.items())

    def __len__(self) -> int:
        return len(self.items())

    def items(self) -> ItemsView[bytes, BufferedWrite]:
        writes = self._replaced.writes.copy()
        for key, earlier in self._replaced.by_key.items():
            if earlier[-1][0] < self._moment:
                continue
            if (write := self._replaced.write_at(key, self._moment)) is None:
                writes.pop(key, None)
            else:
                writes[key] = write
        return writes.items()
