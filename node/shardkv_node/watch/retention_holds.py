"""`RetentionHolds`: which change rows of a shard the readers that confirm, such as `backup follow`, still need (W30).

Invariant: a reader needs all rows until it has confirmed a position to this maintainer. So confirmations need not be
stored: to forget one only keeps more.
"""

from shardkv.wire.watch import Position, WatchRequest
from shardkv_node.engine.writes.history import History
from shardkv_node.engine.writes.history_rows import CHANGES, HELD_RANGE, change_key

HOLDS_MAX = 16
"""In a shard. Further readers record an ordinary range."""


class RetentionHolds:
    def __init__(self, history: History) -> None:
        self._history = history
        self._first_needed: dict[bytes, bytes] = {}
        """By reader: the key of the change row after its last confirmed position."""

    def are_for(self, request: WatchRequest) -> bool:
        """Return whether this watch gets a hold instead of a range of its own."""
        if not request.reader:
            return False
        return len(self._history.holds()) < HOLDS_MAX or self._until_ms(request) > 0

    def lasts(self, request: WatchRequest, until_ms: int) -> bool:
        """Return whether the history keeps both a watch's retention hold and `HELD_RANGE` until this time."""
        is_recorded = self._history.ranges().keeps(HELD_RANGE[:2], HELD_RANGE[2], until_ms)
        return is_recorded and self._until_ms(request) >= until_ms

    def _until_ms(self, request: WatchRequest) -> int:
        name = request.reader, request.keep_ms
        return next((hold[2] for hold in self._history.holds() if hold[:2] == name), 0)

    def confirm(self, reader: bytes, position: Position) -> None:
        """Note that a reader will never ask for the changes before this position."""
        self._first_needed[reader] = change_key(*position, 0)
        readers = {hold[0] for hold in self._history.holds()}
        self._first_needed = {each: key for each, key in self._first_needed.items() if each in readers}

    def keep_ms(self, key: bytes) -> int:
        """Return the age up to which a reader may need the change row with this key. 0: all have confirmed it."""
        holds = self._history.holds()
        keeps = (keep_ms for reader, keep_ms, _ in holds if key >= self._first_needed.get(reader, CHANGES))
        return max(keeps, default=0)
