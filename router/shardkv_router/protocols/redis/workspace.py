"""A workspace: a copy of some keys on which commands run, and the record of what they read and changed. Pure.

Requires: which keys a command reads, and whether with `get`, depends only on its words. So a first run on an empty
workspace finds out what to fetch.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardkv.errors import BatchTooLarge
from shardkv.limits import Limits
from shardkv.wire.checks import check_keys, check_values
from shardkv.wire.transactions import Range


class Row(NamedTuple):
    """The state of a key."""

    value: bytes | None
    """None: the key does not exist."""
    ttl_ms: int = 0
    """0: it never expires."""
    version: int = 0


ABSENT = Row(None)


class Workspace:
    """Stored rows with changes on top. Its methods raise RequestError past a limit."""

    def __init__(self, stored: Mapping[bytes, Row], limits: Limits, now_ms: int) -> None:
        self._stored = stored
        self._limits = limits
        self.now_ms = now_ms
        self.observed: dict[bytes, int] = {}
        """The versions of the stored rows on which the results depend."""
        self.changes: dict[bytes, Row] = {}
        self.needs_values = False
        self.inseparable: list[list[bytes]] = []
        """Groups of keys that must each be written together, or not at all."""
        self._read_bytes = 0

    @property
    def value_bytes_max(self) -> int:
        return self._limits.value_bytes_max

    def peek(self, key: bytes) -> Row:
        """Return the state of a key. If it exists, its value may be left empty."""
        row = self.changes.get(key)
        if row is None:
            row = self._stored.get(key, ABSENT)
            self.observed[key] = row.version
        return row

    def exists(self, key: bytes) -> bool:
        return self.peek(key).value is not None

    def get(self, key: bytes) -> Row:
        """Return the state of a key, with its value."""
        row = self.peek(key)
        self._note_values(len(row.value or b""))
        return row

    def values_of(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value that `get` finds for each key."""
        values = [self.peek(key).value for key in keys]
        self._note_values(sum(map(len, filter(None, values))))
        return values

    def _note_values(self, size: int) -> None:
        self.needs_values = True
        self._read_bytes += size
        if self._read_bytes > self._limits.output_bytes_max:  # a short command can name one long value many times
            raise too_much_read(self._limits.output_bytes_max)

    def put(self, key: bytes, value: bytes, ttl_ms: int = 0) -> None:
        """Store a value. With a negative TTL it has expired already."""
        check_keys([key], self._limits)
        check_values([value], self._limits)
        self.changes[key] = Row(value, ttl_ms) if ttl_ms >= 0 else ABSENT

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether it existed."""
        existed = self.exists(key)
        self.changes[key] = ABSENT
        return existed


def with_changes(stored: list[bytes], span: Range, changes: Mapping[bytes, Row], in_order: list[bytes]) -> list[bytes]:
    """Return the keys that a range has after some changes, in order. `in_order`: the sorted keys of `changes`."""
    last = len(in_order) if span[1] is None else bisect_left(in_order, span[1])
    keys = sorted({*stored, *in_order[bisect_left(in_order, span[0]) : last]})
    return [key for key in keys if key not in changes or changes[key].value is not None]


def too_much_read(limit: int) -> BatchTooLarge:
    """Return the error for a command or transaction that reads more than `limit` bytes."""
    return BatchTooLarge(f"The values are more than the limit of {limit} bytes.", hint="Request fewer keys at once.")
