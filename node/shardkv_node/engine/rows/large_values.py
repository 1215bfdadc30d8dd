"""`LargeValues`: limits the memory of a round of a scan. Each of its runs can have a value of many megabytes.

Beyond the limit, such values are dropped as soon as they are read. Most are overwritten, or belong to later pages.

Invariant: a round ends at its first live row with a dropped value, which is read again.
"""

from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.rows.source import Part, RangeSource

KEPT_VALUE_BYTES_MAX = 256 * 1024


class _DroppedValue(bytes):
    source: RangeSource


class LargeValues:
    """Those of one round."""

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
