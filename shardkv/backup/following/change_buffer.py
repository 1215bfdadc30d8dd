"""`ChangeBuffer`: the events that a series has read, without those that no moment can restore. Pure.

Only restore points can be restored, so of the changes to a key between two of them, only the last one counts. And a
restored key expires at its original time, so a value that has already expired, such as the message of a topic, can
never come back.

Invariant: for each key, it has the last change up to the next restore point, and the last change of all. That is
enough, because the restore point after that is taken later than any of these events was read.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from shardkv.backup.location.changes_format import CHANGE_OVERHEAD_BYTES, Change, Versions
from shardkv.topology.tokens import TOKEN_OF
from shardkv.wire import watch as wire


class ChangeBuffer:
    def __init__(self) -> None:
        self.size = 0
        """About the bytes that it takes in memory."""
        self._last: dict[bytes, Change] = {}
        self._at_point: list[Change] = []
        """The changes that a restore point needs, although their keys have later ones."""

    def __iter__(self) -> Iterator[Change]:
        """The changes of a key come in the order of their versions."""
        return chain(self._at_point, self._last.values())

    def add(self, events: Iterable[wire.Change], point_versions: Versions) -> None:
        """`marked`: the next restore point."""
        last, token_of = self._last, TOKEN_OF[point_versions.partition]
        for version, key, kind, expiry_ms, value in events:
            earlier = last.get(key)
            if kind == wire.EXPIRE:  # the node's word, which holds whatever the clock of this machine says
                if earlier is not None and earlier[2]:
                    last[key] = (earlier[0], key, 0, None)  # as a delete, it still hides an older value
                    self.size -= len(earlier[3] or b"")
                continue
            if earlier is not None:
                if earlier[0] <= point_versions.at(token_of(key)) < version:
                    self._at_point.append(earlier)
                else:
                    self.size -= _size_of(earlier)
            last[key] = change = (version, key, expiry_ms, value) if kind == wire.PUT else (version, key, 0, None)
            self.size += _size_of(change)


def _size_of(change: Change) -> int:
    return len(change[1]) + len(change[3] or b"") + CHANGE_OVERHEAD_BYTES
