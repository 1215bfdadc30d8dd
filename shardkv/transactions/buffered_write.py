"""The buffered write of a key, and the row that it leaves.

Invariant: a key has one `BufferedWrite`, which has the effect of all its writes in their order.
"""

from __future__ import annotations

from operator import attrgetter
from typing import NamedTuple

from shardkv.errors import InvalidNumber
from shardkv.units import LEAST, MOST, format_number, in_range, parse_number
from shardkv.wire.checks import DELETE, INCR, PUT
from shardkv.wire.frames import KEEP_TTL

UNCOMMITTED = -1
"""The version of a row that the transaction has written."""


class StoredRow(NamedTuple):
    """The state of a key."""

    value: bytes | None
    """None: the key does not exist."""
    version: int
    ttl_ms: int
    """0: it never expires."""


class BufferedWrite(NamedTuple):
    """A PUT, DELETE or INCR, with the value and TTL of such a row of a WRITE."""

    kind: int
    value: bytes
    ttl_ms: int

    @property
    def needs_row(self) -> bool:
        """Whether the row that it leaves depends on the row before."""
        return self.kind == INCR or self.ttl_ms <= KEEP_TTL


ABSENT = StoredRow(None, 0, 0)
DELETION = BufferedWrite(DELETE, b"", 0)
value_of = attrgetter("value")
"""Returns the value of a `StoredRow` or a `BufferedWrite`."""


def applied(key: bytes, row: StoredRow, change: BufferedWrite) -> StoredRow:
    """Return the row after a change. Raises InvalidNumber."""
    if change.kind == DELETE:
        return StoredRow(None, UNCOMMITTED, 0)
    ttl_ms = change.ttl_ms
    if ttl_ms <= KEEP_TTL:
        ttl_ms = KEEP_TTL - ttl_ms if row.value is None else row.ttl_ms
    if change.kind == PUT:
        return StoredRow(change.value, UNCOMMITTED, ttl_ms)
    return StoredRow(sum_of(key, b"0" if row.value is None else row.value, change.value), UNCOMMITTED, ttl_ms)


def combined(key: bytes, earlier: BufferedWrite | None, later: BufferedWrite) -> BufferedWrite:
    """Return one change with the effect of two. Raises InvalidNumber."""
    if earlier is None or not later.needs_row:
        return later
    if earlier.kind == DELETE:
        value, _, ttl_ms = applied(key, ABSENT, later)
        return BufferedWrite(PUT, value or b"", ttl_ms)
    ttl_ms = earlier.ttl_ms if later.ttl_ms <= KEEP_TTL else later.ttl_ms
    if later.kind == PUT:
        return BufferedWrite(PUT, later.value, ttl_ms)
    return BufferedWrite(earlier.kind, sum_of(key, earlier.value, later.value), ttl_ms)


def sum_of(key: bytes, text: bytes, amount: bytes) -> bytes:
    """Add an amount to the value of a key. Raises InvalidNumber."""
    number = parse_number(text)
    if number is None:
        raise InvalidNumber(
            f"The value of the key {key[:40]!r} is not an integer from {LEAST} to {MOST}: {text[:40]!r}.",
            hint="Numbers are plain decimal text, such as 42.",
        )
    if not in_range(total := number + int(amount)):
        raise InvalidNumber(
            f"The key {key[:40]!r} holds {number}; adding {int(amount)} would leave the range from {LEAST} to {MOST}.",
            detail={"amount": int(amount)},
        )
    return format_number(total)
