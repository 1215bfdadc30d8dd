"""`ReadSet`: the rows and ranges that one attempt has read, in any mix of moments. `transaction` checks them.

Invariant: a key keeps the version with which it was first read. A check of that version then fails if any later read
of the key was newer.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import repeat
from operator import itemgetter

from shardkv.errors import RequestError
from shardkv.limits import MIB
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.footprint import contains, merged
from shardkv.transactions.reads import READ_KEYS_MAX
from shardkv.wire.messages import ScanRequest
from shardkv.wire.transactions import Range
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.redis.frame_sender import sent
from shardkv_router.protocols.redis.workspace import ABSENT, Row, too_much_read
from shardkv_router.protocols.steps import Steps

LISTED_VALUES_BYTES = 8 * MIB
"""Keys are listed with their values up to about this size. Beyond it, a script may well want only the names."""


class ReadSet:
    """Reads each row once, and ranges in growing pages. `previous`: those of the attempt before."""

    def __init__(self, db: Database, cluster: ClusterBackend, previous: ReadSet | None) -> None:
        self._db = db
        self._cluster = cluster
        self.rows: dict[bytes, Row] = {}
        self.without_values: set[bytes] = set()
        """Existing keys whose value is left empty in `rows`."""
        self.last_alone: list[bytes] = []
        """The key of the latest read, if that had only one."""
        self._covered: list[Range] = []
        self._listed: list[bytes] = []
        """The existing keys of the covered ranges, in order."""
        self._lists_values: bool = previous is None or previous._lists_values
        """Once they are too large, it stays off: a reservation keeps all keys of a range, but not all values (T23)."""
        self._needed_bytes = 0
        self._ahead_bytes = 0
        """Size of the values that were read without being needed yet. They count against no limit of the caller."""

    def fetch(self, keys: Iterable[bytes], *, values: bool) -> Steps[None]:
        """Add keys to `rows`. Raises ShardKVError."""
        limit = self._db.limits.values_bytes_max
        for some in self._missing(keys, values=values):
            self._needed_bytes += yield from self._read(some, values=values)
            if self._needed_bytes > limit:
                raise too_much_read(limit)

    def fetch_ahead(self, keys: Iterable[bytes]) -> Steps[None]:
        """Add keys that will probably be needed, as far as their values are within the limits."""
        with suppress(RequestError):
            for some in self._missing(keys, values=True):
                if self._ahead_bytes <= self._db.limits.values_bytes_max:
                    self._ahead_bytes += yield from self._read(some, values=True)

    def first_keys(self, span: Range, count: int) -> Steps[list[bytes]]:
        """Return the first `count` existing keys of a range, which are then in `rows`."""
        start, stop = span
        while True:
            end = self._covered_until(start)
            is_covered = end is None or (stop is not None and end >= stop)
            bound = stop if is_covered else end
            first = bisect_left(self._listed, start)
            last = len(self._listed) if bound is None else bisect_left(self._listed, bound)
            if is_covered or last - first >= count:
                return self._listed[first : min(last, first + count)]
            assert end is not None
            later = [begin for begin, _ in self._covered if contains((end, stop), begin)]
            yield from self._scan((end, later[0] if later else stop), max(count, len(self._listed)))

    def _missing(self, keys: Iterable[bytes], *, values: bool) -> list[list[bytes]]:
        """Return the keys that need a read, in batches."""
        distinct, lacking = dict.fromkeys(keys), self.without_values if values else ()
        if self._covered:
            self.rows |= {key: ABSENT for key in distinct if key not in self.rows and self._covered_until(key) != key}
        missing = [key for key in distinct if key not in self.rows or key in lacking]
        return [missing[at : at + READ_KEYS_MAX] for at in range(0, len(missing), READ_KEYS_MAX)]

    def _covered_until(self, key: bytes) -> bytes | None:
        """Return the end of the covered range that contains `key`, or else `key`."""
        place = bisect_right(self._covered, key, key=itemgetter(0)) - 1
        return self._covered[place][1] if place >= 0 and contains(self._covered[place], key) else key

    def _read(self, keys: list[bytes], *, values: bool) -> Steps[int]:
        """Read keys, and return the size of their values."""
        # Confirmed, because no check follows if the result turns out to depend on only one of them.
        found = yield from sent(self._db, self._cluster.read(keys, values=values, confirmed=True))
        self.last_alone = keys if len(keys) == 1 and keys[0] not in self.rows else []
        stored, versions, ttls = zip(*found, strict=True)
        rows = dict(zip(keys, _rows_of(stored, ttls, versions), strict=True))
        for key in self.without_values.intersection(keys):
            self.without_values.remove(key)
            self.rows[key] = self.rows[key]._replace(value=rows.pop(key).value)
        self._add(rows, has_values=values)
        return sum(map(len, filter(None, stored)))

    def _scan(self, span: Range, count: int) -> Steps[None]:
        """Cover the start of a range, of which nothing is covered yet."""
        self._lists_values &= self._ahead_bytes < min(LISTED_VALUES_BYTES, self._db.limits.values_bytes_max)
        values = self._lists_values
        scan = ScanRequest(
            *span,
            reverse=False,
            keys_only=not values,
            limit=min(count, self._db.limits.operations_max),
            page_bytes=self._db.backend.options.page_bytes_max,
            shards=None,
            with_ttls=True,
            with_versions=True,
        )
        page = yield from sent(self._db, self._cluster.page(scan))
        self.last_alone = []
        self._ahead_bytes += sum(map(len, page.values or ()))
        rows = _rows_of(page.values or repeat(b""), page.ttls or repeat(0), page.versions or ())
        self._add(
            {key: row for key, row in zip(page.keys, rows, strict=True) if key not in self.rows}, has_values=values
        )
        place = bisect_left(self._listed, scan.start)
        self._listed[place:place] = [key for key in page.keys if self.rows[key].version]
        self._covered = merged([*self._covered, (scan.start, page.frontier or scan.stop)])

    def _add(self, rows: dict[bytes, Row], *, has_values: bool) -> None:
        self.rows |= rows
        if not has_values:
            self.without_values.update(key for key, row in rows.items() if row.value is not None)


def _rows_of(values: Iterable[bytes | None], ttls: Iterable[int], versions: Iterable[int]) -> Iterator[Row]:
    """Return the rows of these columns. The constructor of `Row` would be a Python call for each."""
    return map(tuple.__new__, repeat(Row), zip(values, ttls, versions, strict=False))
