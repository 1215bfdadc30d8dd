"""The buffered write of a key, and the row that it leaves.

Invariant: a key has one `BufferedWrite`, which has the effect of all its writes in their order.
"""

from operator import attrgetter
from typing import NamedTuple

from shardkv.base.units import LEAST, MOST, format_number, in_range, parse_number
from shardkv.errors import InvalidArgument, InvalidNumber, OutOfBounds
from shardkv.wire.amounts import Amount, decode_amount, has_bounds
from shardkv.wire.appends import log_of
from shardkv.wire.checks import DELETE, INCR, PUT
from shardkv.wire.frames import KEEP_TTL
from shardkv.wire.transactions import APPEND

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
    """A PUT, DELETE, INCR or APPEND, with the value and TTL of such a row of a WRITE."""

    kind: int
    value: bytes
    ttl_ms: int

    @property
    def needs_row(self) -> bool:
        """Whether the row that it leaves depends on the row before."""
        return self.kind == INCR or self.ttl_ms <= KEEP_TTL

    @property
    def is_bounded(self) -> bool:
        """Whether it is an addition whose sum has bounds."""
        return self.kind == INCR and has_bounds(self.value)


ABSENT = StoredRow(None, 0, 0)
DELETION = BufferedWrite(DELETE, b"", 0)
value_of = attrgetter("value")
"""Returns the value of a `StoredRow` or a `BufferedWrite`."""


def applied(key: bytes, row: StoredRow, change: BufferedWrite) -> StoredRow:
    """Return the row after a change. Raises InvalidNumber, and InvalidArgument for an append."""
    if change.kind == DELETE:
        return StoredRow(None, UNCOMMITTED, 0)
    if change.kind == APPEND:
        raise _own_entry(key)
    ttl_ms = change.ttl_ms
    if ttl_ms <= KEEP_TTL:
        ttl_ms = KEEP_TTL - ttl_ms if row.value is None else row.ttl_ms
    if change.kind == PUT:
        return StoredRow(change.value, UNCOMMITTED, ttl_ms)
    return StoredRow(sum_of(key, b"0" if row.value is None else row.value, change.value), UNCOMMITTED, ttl_ms)


def combined(key: bytes, earlier: BufferedWrite | None, later: BufferedWrite) -> BufferedWrite:
    """Return one change with the effect of two. Raises InvalidNumber, and InvalidArgument if there is none."""
    if earlier is None:
        return later
    if APPEND in (earlier.kind, later.kind):
        raise _own_entry(key)
    if earlier.is_bounded and later.kind != INCR:  # T45
        raise InvalidArgument(
            f"A transaction cannot put or delete the key {key[:40]!r} after a bounded addition to it, since the commit "
            "would not check the bounds. The call had no effect.",
            hint="Use tx.incr instead of tx.add, and check the sum that it returns.",
        )
    if not later.needs_row:
        return later
    if earlier.kind == DELETE:
        value, _, ttl_ms = applied(key, ABSENT, later)
        return BufferedWrite(PUT, value or b"", ttl_ms)
    ttl_ms = earlier.ttl_ms if later.ttl_ms <= KEEP_TTL else later.ttl_ms
    if later.kind == PUT:
        return BufferedWrite(PUT, later.value, ttl_ms)
    if earlier.kind == PUT:
        return BufferedWrite(PUT, sum_of(key, earlier.value, later.value), ttl_ms)
    return BufferedWrite(INCR, _total(key, decode_amount(earlier.value), decode_amount(later.value)).encode(), ttl_ms)


def _own_entry(stand_in: bytes) -> InvalidArgument:
    return InvalidArgument(
        f"A transaction cannot read or change the entries that it appends to {log_of(stand_in)[:40]!r}, since they get "
        "their keys at the commit. The call had no effect.",
        hint="Read or trim the log before you append to it.",
    )


def _total(key: bytes, first: Amount, second: Amount) -> Amount:
    """T45: return one addition that fails if either would. The bounds of the first move by the second amount."""
    by = int(sum_of(key, format_number(first.by), format_number(second.by)))
    least = second.least if first.least == LEAST else max(second.least, first.least + second.by)
    most = second.most if first.most == MOST else min(second.most, first.most + second.by)
    if least > most:
        raise OutOfBounds(
            f"No value of the key {key[:40]!r} keeps all additions of the transaction within their bounds.",
            detail={"key": key, "value": None, "amount": by},
        )
    return Amount(by, least, most)


def sum_of(key: bytes, text: bytes, amount: bytes) -> bytes:
    """Add the value of an INCR row to that of a key. Raises InvalidNumber, or OutOfBounds."""
    number = parse_number(text)
    if number is None:
        raise InvalidNumber(
            f"The value of the key {key[:40]!r} is not an integer from {LEAST} to {MOST}: {text[:40]!r}.",
            hint="Numbers are plain decimal text, such as 42.",
        )
    by = _within_bounds(key, number, decode_amount(amount)) if has_bounds(amount) else int(amount)
    if not in_range(total := number + by):
        raise InvalidNumber(
            f"The key {key[:40]!r} holds {number}; adding {by} would leave the range from {LEAST} to {MOST}.",
            detail={"amount": by},
        )
    return format_number(total)


def _within_bounds(key: bytes, number: int, amount: Amount) -> int:
    """T44: return what to add to a number, or raise OutOfBounds."""
    by, least, most = amount
    is_too_low, is_too_high = least != LEAST and number + by < least, most != MOST and number + by > most
    if is_too_low or is_too_high:
        bound = f"at least {least}" if is_too_low else f"at most {most}"
        raise OutOfBounds(
            f"The key {key[:40]!r} holds {number}; adding {by} would make it {number + by}, but it must be {bound}. "
            "Nothing was written.",
            detail={"key": key, "value": number, "amount": by},
        )
    return by
