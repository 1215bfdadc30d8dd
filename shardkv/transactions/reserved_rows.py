"""`ReservedRows`: the rows of a reservation, read at one moment. They answer the reads of its attempt (T23). Pure."""

from bisect import bisect_left
from collections.abc import Sequence

from shardkv.transactions.buffered_write import ABSENT, StoredRow
from shardkv.transactions.footprint import Footprint, contains
from shardkv.wire.messages import Page, ScanRequest
from shardkv.wire.transactions import ClaimedRows, Range


class ReservedRows:
    """The answer to a read of the keys and ranges of `reserved`."""

    def __init__(self, reserved: Footprint, answer: ClaimedRows) -> None:
        self._reserved = reserved
        values = [value or b"" for value in answer.values]
        self._rows = dict(
            zip(answer.keys, map(StoredRow, values, answer.versions, answer.ttls, strict=False), strict=True)
        )
        self._without_values = {key for key, value in zip(answer.keys, answer.values, strict=True) if value is None}
        self._sorted_keys = sorted(self._rows) if reserved.ranges else []
        self.first_id = answer.first_id
        self.has_ttls = any(answer.ttls)

    def read(self, keys: Sequence[bytes], *, values: bool) -> dict[bytes, StoredRow]:
        """Return the rows of those keys that are known."""
        return {
            key: self._rows.get(key, ABSENT)
            for key in keys
            if self._reserved.expected(key) is not None and not (values and key in self._without_values)
        }

    def page(self, scan: ScanRequest) -> Page | None:
        """Return the first page of a scan, or None if its start is not known."""
        span = self._known_part(scan)
        if span is None:
            return None
        start, stop = span
        low = bisect_left(self._sorted_keys, start)
        high = len(self._sorted_keys) if stop is None else bisect_left(self._sorted_keys, stop)
        places = (range(high - 1, low - 1, -1) if scan.reverse else range(low, high))[: scan.limit]
        keys = [*map(self._sorted_keys.__getitem__, places)]
        if not scan.keys_only and not self._without_values.isdisjoint(keys):
            del keys[next(at for at, key in enumerate(keys) if key in self._without_values) :]
            if not keys:
                return None
        if len(keys) < high - low:
            frontier: bytes | None = keys[-1] if scan.reverse else keys[-1] + b"\0"
        else:
            frontier = None if span == (scan.start, scan.stop) else start if scan.reverse else stop
        rows = [*map(self._rows.__getitem__, keys)]
        return Page(
            keys,
            values=None if scan.keys_only else [row.value or b"" for row in rows],
            frontier=frontier,
            shards=None,
            ttls=[row.ttl_ms for row in rows],
            versions=[row.version for row in rows],
        )

    def _known_part(self, scan: ScanRequest) -> Range | None:
        """Return the part of a scan's range from where it starts to the end of the reserved range around that."""
        for start, stop in self._reserved.ranges:
            ends_inside = stop is None or (scan.stop is not None and scan.stop <= stop)
            if scan.reverse and ends_inside and (scan.stop is None or start < scan.stop):
                return max(start, scan.start), scan.stop
            if not scan.reverse and contains((start, stop), scan.start):
                return scan.start, scan.stop if ends_inside else stop
        return None
