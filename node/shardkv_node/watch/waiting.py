"""The calls that wait for a change in one shard (W10).

One reader follows the chain for all of them, and finds those that a change concerns by the common prefix of their
bounds. So a write costs nothing for each call that it does not wake.

Invariant: no change row from the position at which a call was added up to `tail` concerns it.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Protocol

from shardkv.errors import ShardKVError
from shardkv.wire.spans import Span, common_prefix, overlap
from shardkv.wire.watch import Position
from shardkv_node.engine.writes.history import History
from shardkv_node.engine.writes.history_rows import BOUND_BYTES_MAX
from shardkv_node.watch.reader import HistoryReader


class WaitingPart(Protocol):
    keys: Span
    since: Position | None
    """The position that its client has."""

    def wake(self) -> None:
        """Let its call read again. Must `remove` the waiter."""

    def release(self) -> None:
        """Let its call answer now, even without events."""


class Waiting:
    """The waiters of one shard."""

    def __init__(self, history: History, reader: HistoryReader) -> None:
        self._history = history
        self._reader = reader
        self._tail: Position = (0, 0)
        self._by_length: dict[int, dict[bytes, dict[WaitingPart, None]]] = {}
        """The waiters, by the length of their prefix and by that prefix."""

    def __bool__(self) -> bool:
        return bool(self._by_length)

    def add(self, waiter: WaitingPart, head: Position) -> None:
        """Add a waiter that has read everything up to the current head."""
        if self._tail != head:
            self.follow()
            self._tail = head
        prefix = _prefix_of(waiter.keys)
        self._by_length.setdefault(len(prefix), {}).setdefault(prefix, {})[waiter] = None

    def remove(self, waiter: WaitingPart) -> Position:
        """Remove a waiter, and return the position up to which there is nothing for it."""
        prefix = _prefix_of(waiter.keys)
        by_prefix = self._by_length[len(prefix)]
        del by_prefix[prefix][waiter]
        if not by_prefix[prefix]:
            del by_prefix[prefix]
            if not by_prefix:
                del self._by_length[len(prefix)]
        return self._tail

    def waiters(self) -> list[WaitingPart]:
        return [waiter for by_prefix in self._by_length.values() for same in by_prefix.values() for waiter in same]

    def follow(self) -> None:
        """Read the new change rows, and wake the waiters that they concern."""
        try:
            if not self._by_length or self._reaches(self._history.position()):
                return
        except ShardKVError:
            pass
        for waiter in self.waiters():  # rows were trimmed or cannot be read: each call finds that out itself
            waiter.wake()

    def _reaches(self, head: Position | None) -> bool:
        """Move `tail` to the head, as long as there are waiters. Returns False at a gap."""
        if self._tail == head:
            return True
        for link, _ in self._reader.links_from(self._tail):
            woken = list(self._concerned(sorted([change[1] for change in link.changes])))
            if link.ended:
                woken += [each for each in self.waiters() if any(overlap(each.keys, span) for span in link.ended)]
            for waiter in woken:
                waiter.wake()
            self._tail = self._tail[0], link.next_version
            if self._tail == head or not self._by_length:
                return True
        return False

    def _concerned(self, keys: Sequence[bytes]) -> Iterator[WaitingPart]:
        """Yield the waiters for any of these sorted keys."""
        for length, by_prefix in self._by_length.items():
            prefixes = by_prefix if len(by_prefix) <= len(keys) else by_prefix.keys() & [key[:length] for key in keys]
            for prefix in prefixes:
                if (at := bisect_left(keys, prefix)) < len(keys) and keys[at].startswith(prefix):
                    yield from (waiter for waiter in by_prefix[prefix] if _has_any(waiter.keys, keys))


def _has_any(span: Span, keys: Sequence[bytes]) -> bool:
    at = bisect_left(keys, span[0])
    return at < len(keys) and (span[1] is None or keys[at] < span[1])


def _prefix_of(keys: Span) -> bytes:
    """Return a prefix of all these keys."""
    start, stop = keys
    if stop is None:
        return b""
    prefix = start if stop.startswith(start) else common_prefix([start, stop])
    return prefix[: 4 * BOUND_BYTES_MAX]
