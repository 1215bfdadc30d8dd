"""The large values in a round of a scan. Most are overwritten, or belong to later pages.

A table leaves them unread, and `complete_values` reads those that the page returns.

A table from before heads must read them, and each run can have one of many megabytes. `LargeValues` limits that memory:
beyond the limit, such values are dropped as soon as they are read.

Invariant: a round ends at its first live row with a dropped value, which is read again.
"""

from bisect import bisect_left

from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.rows.source import Part, RangeSource, ScanPage, ScanRange, UnreadValue

KEPT_VALUE_BYTES_MAX = 256 * 1024


def complete_values(
    page: ScanPage,
    keys: list[bytes],
    values: list[bytes],
    unread: list[UnreadValue],
    scan: ScanRange,
    *,
    reverse: bool,
    rows_max: int,
    bytes_left: int,
) -> int:
    """Read the values that the live rows of a round lack, as far as they fit into the page. Returns how many rows may
    be added to it. A page that cuts values only gets their sizes."""
    ascending, by_place = keys[::-1] if reverse else keys, {}
    for value in unread:
        place = bisect_left(ascending, value.key)
        place = len(keys) - 1 - place if reverse else place
        if 0 <= place < min(len(values), rows_max) and values[place] is value.start:
            by_place[place] = value
    if page.cut_sizes is not None:
        page.cut_sizes |= {value.key: value.value_bytes for value in by_place.values()}
        return rows_max
    counted = 0
    for place in sorted(by_place):
        value = by_place[place]
        bytes_left -= (
            sum(map(len, keys[counted : place + 1])) + sum(map(len, values[counted:place])) + value.value_bytes
        )
        if bytes_left < 0 and (place or page.keys):
            return place
        values[place], counted = value.read(value.key, scan, reverse), place + 1
    return rows_max


class _DroppedValue(bytes):
    source: RangeSource


class LargeValues:
    """The large values of one round."""

    held_bytes = 0
    dropped_bytes = 0

    def limit(self, source: RangeSource, part: Part) -> Part:
        """Return rows that were just read, without the values that do not fit."""
        columns, low, high = part
        size = sum(map(len, columns.values))
        if self.held_bytes + size <= source.large_bytes_max:
            self.held_bytes += size
            return part
        dropped = _DroppedValue()
        dropped.source = source
        values = [value if len(value) <= KEPT_VALUE_BYTES_MAX else dropped for value in columns.values]
        self.dropped_bytes += size - sum(map(len, values))
        return Columns(columns.keys, columns.kinds, columns.versions, columns.expiries, values), low, high


def end_at_dropped(keys: list[bytes], values: list[bytes]) -> bool:
    """Read the first dropped value of these rows, and remove the rows after it. Returns whether there was one."""
    for place, value in enumerate(values):
        if isinstance(value, _DroppedValue):
            del keys[place + 1 :], values[place + 1 :]
            values[place] = next(value.source.chunks(keys[place], keys[place] + b"\0")).values[0]
            return True
    return False
