"""`Rows`: the model of keys that only one caller writes. It knows the result of each call, unless a key just expires.

A *span* is the earliest and the latest time at which a call may have taken effect.
"""

import math
from dataclasses import dataclass, replace
from functools import partial

PRECISION_S = 0.003
"""Nodes count whole milliseconds."""
NOT_GIVEN = sentinel("NOT_GIVEN")


class Mismatch(Exception):
    """A result that the model rules out. `keys`: those on which it depends, if they are known."""

    def __init__(self, text, keys=()):
        super().__init__(text)
        self.keys = keys


def require(condition, text, keys=()):
    if not condition:
        raise Mismatch(text, keys)


@dataclass(frozen=True, slots=True)
class Row:
    value: bytes
    version: int = 0
    """0: not known yet."""
    expiry: tuple[float, float] = (math.inf, math.inf)
    """A span."""
    buffered_ttl: float | None = None
    """In a transaction: the TTL that starts with its commit."""

    def __repr__(self):
        return f"Row({self.value[:20]}, {self.version:#x}, {self.expiry}, {self.buffered_ttl})"


class Rows:
    def __init__(self):
        self.rows = {}
        self.unknown = set()
        """The keys of writes with an unknown outcome. They may have any state."""
        self.written = set()
        self._last_versions = {}

    def copy(self):
        other = Rows()
        other.rows, other.unknown, other._last_versions = {**self.rows}, {*self.unknown}, {**self._last_versions}
        return other

    def possible(self, key, span):
        """Return the states that a key may have had during a span: a row, None, or both."""
        row = self.rows.get(key)
        if row is None or row.expiry[1] + PRECISION_S < span[0]:
            return [None]
        return [row] if span[1] < row.expiry[0] - PRECISION_S else [row, None]

    # Reads

    def saw(self, key, span, *, exists=NOT_GIVEN, value=NOT_GIVEN, version=NOT_GIVEN, ttl=NOT_GIVEN):
        """Check what a call has reported about a key, and return its row. None stands for an absent key."""
        if key in self.unknown:
            return None
        if exists is NOT_GIVEN:
            exists = (ttl if value is NOT_GIVEN else value) is not None
        possible = self.possible(key, span)
        row = possible[0] if exists else possible[-1]
        expect = partial(require, keys=[key])
        expect((row is not None) == exists, f"{key} {'exists' if exists else 'is absent'} at {span}, not {possible}.")
        if row is None:
            self.rows.pop(key, None)  # an expired key never returns
            return None
        if value is not NOT_GIVEN:
            expect(value == row.value, f"{key} has {value[:20]} ({len(value)} bytes), not {row}.")
        if ttl is not NOT_GIVEN:
            low, high = (
                (row.buffered_ttl,) * 2 if row.buffered_ttl else (row.expiry[0] - span[1], row.expiry[1] - span[0])
            )
            expect(low - PRECISION_S <= ttl <= high + PRECISION_S, f"{key} has a TTL of {ttl}, not {low} to {high}.")
        if version is not NOT_GIVEN:
            self._saw_version(key, row, version)
        return row

    def _saw_version(self, key, row, version):
        if row.version:
            require(version == row.version, f"{key} has the version {version:#x}, not that of {row}.", [key])
        else:
            has_risen = version > self._last_versions.get(key, 0)
            require(has_risen, f"The version of {key} has not risen: {version:#x}.", [key])
            self.rows[key], self._last_versions[key] = replace(row, version=version), version

    def count_bounds(self, keys, span):
        """Return how many of these keys exist at least, and at most."""
        states = [[Row(b""), None] if key in self.unknown else self.possible(key, span) for key in keys]
        return sum(None not in each for each in states), sum(each != [None] for each in states)

    def saw_count(self, keys, span, count):
        low, high = self.count_bounds(keys, span)
        text = f"{count} of the keys {keys[:1]} to {keys[-1:]} exist, not {low} to {high}."
        require(low <= count <= high, text, keys)

    # Writes

    def put(self, key, value, span, *, ttl=None, version=NOT_GIVEN, ttl_of=None):
        """`span`: None in a transaction. `ttl_of`: a row whose TTL the key gets, unless there is a `ttl`."""
        if ttl and span:
            row = Row(value, expiry=(span[0] + ttl, span[1] + ttl))
        elif ttl or ttl_of is None:
            row = Row(value, buffered_ttl=ttl)
        else:
            row = replace(ttl_of, value=value, version=0)
        self.rows[key] = row
        self.written.add(key)
        if version is not NOT_GIVEN and key not in self.unknown:
            self._saw_version(key, row, version)

    def delete(self, *keys):
        self.written.update(keys)
        for key in keys:
            self.rows.pop(key, None)

    def forget_version(self, key):
        """Accept any version at the next read."""
        self._last_versions.pop(key, None)
        if key in self.rows:
            self.rows[key] = replace(self.rows[key], version=0)

    def add(self, key, by, total, span, *, ttl=None, ttl_if_new=None, is_buffered=False):
        """Check and apply an `incr`. Requires: the key has only had positive numbers."""
        before = self.saw(key, span, value=None if total == by else b"%d" % (total - by))
        ttl = ttl or (None if before else ttl_if_new)
        self.put(key, b"%d" % total, None if is_buffered else span, ttl=ttl, ttl_of=before)

    def start_ttls(self, span):
        """Start the TTLs of a transaction that was applied during this span."""
        for key in self.written:
            if (row := self.rows.get(key)) and row.buffered_ttl:
                self.put(key, row.value, span, ttl=row.buffered_ttl)
