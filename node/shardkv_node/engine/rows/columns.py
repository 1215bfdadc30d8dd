"""A run of rows, stored as one column per field. Table blocks store it, memtables produce it, and merges consume it.

Invariants:
  - the keys of a `Columns` are strictly ascending;
  - each column has one entry per key, or is a single int that applies to all rows (a collapsed column).

They are the basis of "Python per batch, C per key": a slice, a bisect, a merge or an encode is one call into C for all
rows. `Columns` is a msgspec struct with array layout, so its msgpack form is the body of a data block in tables of
format 1.
"""

import sys
from array import array
from collections.abc import Iterable, Sequence
from itertools import chain, repeat

import msgspec

# Kinds of cells. Stored in log and tables: never renumber. 0 is reserved.
PUT = 1
DELETE = 2
DEDUPE = 3  # reserved, never written: dedupe records are expiring puts in a separate tablet
PUT_EXPIRING = 4  # a put that reads as absent once it has expired

COPIED = 64  # only in the log: a row that keeps an earlier version, see log/entries.py

NO_EXPIRY = 0

SEQNO_BITS = 40
SEQNO_MAX = (1 << SEQNO_BITS) - 1
"""Number of writes in one term of the store."""
TERM_MAX = (1 << 24) - 1
VERSION_MAX = (1 << 64) - 1
"""The term increases each time the store is opened, and when it imports rows with a higher term."""

_SWAP = sys.byteorder == "big"
_DELETES = bytes((DELETE,))


def make_version(term: int, seqno: int) -> int:
    """Return the version of all rows of write `seqno` of a term."""
    return (term << SEQNO_BITS) | seqno


class Columns(msgspec.Struct, array_like=True, gc=False):
    """Rows in key order. The module describes the invariants; `check()` tests the lengths."""

    keys: list[bytes]
    kinds: int | bytes
    """PUT, DELETE...: one int for all rows, or one byte per row."""
    versions: int | bytes
    """One int for all rows, or n little-endian u64."""
    expiries: int | bytes
    """Milliseconds since 1970, 0 = never: one int for all rows, or n little-endian u64."""
    values: list[bytes]
    """b"" for a delete."""

    def __len__(self) -> int:
        return len(self.keys)

    def slice(self, low: int, high: int) -> Columns:
        """Return the rows [low, high)."""
        kinds, versions, expiries = self.kinds, self.versions, self.expiries
        return Columns(
            self.keys[low:high],
            kinds if isinstance(kinds, int) else kinds[low:high],
            versions if isinstance(versions, int) else versions[8 * low : 8 * high],
            expiries if isinstance(expiries, int) else expiries[8 * low : 8 * high],
            self.values[low:high],
        )

    def kind(self, index: int) -> int:
        kinds = self.kinds
        return kinds if isinstance(kinds, int) else kinds[index]

    def version(self, index: int) -> int:
        return _u64_at(self.versions, index)

    def expiry(self, index: int) -> int:
        return _u64_at(self.expiries, index)

    def check(self) -> str | None:
        """Return what is wrong with the lengths of the columns, or None. Takes constant time; does not check the
        keys."""
        n, kinds, versions, expiries = len(self.keys), self.kinds, self.versions, self.expiries
        if len(self.values) != n:
            return f"{len(self.values)} values for {n} keys"
        if not isinstance(kinds, int) and len(kinds) != n:
            return f"{len(kinds)} bytes of kinds for {n} keys"
        if not isinstance(versions, int) and len(versions) != 8 * n:
            return f"{len(versions)} bytes of versions for {n} keys"
        if not isinstance(expiries, int) and len(expiries) != 8 * n:
            return f"{len(expiries)} bytes of expiries for {n} keys"
        return None


EMPTY = Columns([], PUT, 0, NO_EXPIRY, [])
"""No rows. Must not be changed."""


def _u64_at(column: int | bytes, index: int) -> int:
    return column if isinstance(column, int) else int.from_bytes(column[8 * index : 8 * index + 8], "little")


def deletes_only(kinds: int | bytes) -> bool:
    """Return whether every row in this column of kinds is a delete."""
    return kinds == DELETE if isinstance(kinds, int) else not kinds.strip(_DELETES)


def expand_kinds(column: int | bytes, n: int) -> bytes:
    """Return a column of kinds with one byte per row."""
    return bytes((column,)) * n if isinstance(column, int) else column


def expand_u64(column: int | bytes, n: int) -> Sequence[int]:
    """Return a column as one int per row."""
    if isinstance(column, int):
        return [column] * n
    numbers = array("Q", column)
    if _SWAP:
        numbers.byteswap()
    return numbers


def pack_u64(numbers: Iterable[int]) -> bytes:
    """Pack integers as little-endian u64."""
    packed = array("Q", numbers)
    if _SWAP:
        packed.byteswap()
    return packed.tobytes()


def collapse(column: bytes, width: int) -> int | bytes:
    """Collapse the column to one int if all rows are equal; otherwise return it unchanged. `width`: bytes per row, 1 or
    8."""
    first = column[:width]
    n = len(column) // width
    return int.from_bytes(first, "little") if n and first * n == column else column


def concat(parts: Sequence[Columns]) -> Columns:
    """Return the rows of all parts, one after the other. The keys are ascending only if they are so across the parts.

    Requires: at least one part. The result may be the part itself.
    """
    if len(parts) == 1:
        return parts[0]
    counts = list(map(len, parts))
    keys: list[bytes] = []
    values: list[bytes] = []
    for part in parts:
        keys += part.keys
        values += part.values
    return Columns(
        keys,
        join_column([part.kinds for part in parts], counts, 1),
        join_column([part.versions for part in parts], counts, 8),
        join_column([part.expiries for part in parts], counts, 8),
        values,
    )


def join_column(columns: Sequence[int | bytes], counts: Sequence[int], width: int) -> int | bytes:
    """Join columns that cover `counts` rows each. `width`: bytes per row, 1 or 8."""
    first = columns[0]
    if len(columns) == 1 or (isinstance(first, int) and columns.count(first) == len(columns)):
        return first
    types = set(map(type, columns))
    if types == {bytes}:
        return b"".join(columns)  # type: ignore[arg-type]
    if types == {int}:
        single = counts.count(1) == len(counts)  # a log of single writes: four times as fast
        numbers = columns if single else chain.from_iterable(map(repeat, columns, counts, strict=False))
        return bytes(numbers) if width == 1 else pack_u64(numbers)  # type: ignore[arg-type]
    return b"".join(
        [
            column.to_bytes(width, "little") * n if isinstance(column, int) else column
            for column, n in zip(columns, counts, strict=True)
        ]
    )


# TTL: rows of kind PUT_EXPIRING expire when the clock reaches their expiry
#
# An expired row is a delete: it reads as absent, hides older rows of its key, and is kept until no older row can exist
# below it. Scans convert it in the page they return; flushes and compactions convert it permanently. The time is an
# argument, from a clock that never goes back, so an expired row never reappears.


def shifted(expiries: int | bytes, by_ms: int) -> int | bytes:
    """Return a column of expiries with `by_ms` added. Rows that never expire stay so."""
    if not by_ms or expiries == NO_EXPIRY:
        return expiries
    if isinstance(expiries, int):
        return max(1, expiries + by_ms)
    return pack_u64(
        [max(1, expiry + by_ms) if expiry else NO_EXPIRY for expiry in expand_u64(expiries, len(expiries) // 8)]
    )


def end_expired(columns: Columns, now_ms: int) -> Columns:
    """Convert rows that expired by `now_ms` (milliseconds since 1970) to deletes. May return `columns` itself."""
    if not columns.expiries:
        return columns
    n = len(columns)
    expiries = expand_u64(columns.expiries, n)
    expired = [NO_EXPIRY < expiry <= now_ms for expiry in expiries]
    if not any(expired):
        return columns
    rows = zip(expand_kinds(columns.kinds, n), expired, strict=True)
    kinds = bytes(DELETE if dead else kind for kind, dead in rows)
    remaining = pack_u64(NO_EXPIRY if dead else expiry for expiry, dead in zip(expiries, expired, strict=True))
    values = [b"" if dead else value for value, dead in zip(columns.values, expired, strict=True)]
    return Columns(columns.keys, collapse(kinds, 1), columns.versions, collapse(remaining, 8), values)
