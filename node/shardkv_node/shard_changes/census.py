"""`Census`: counts the keys of a small range shard roughly, and finds the bounds for its first splits.

It takes a sample of the memtables and tables. A scan would make every later write sort its keys.
Invariant: a bound cuts no group of key_groups.py, and is a prefix of a stored key. So it is never in the end of a log,
where no key can be stored (T52).
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import accumulate, batched

from shardkv.base import sizing
from shardkv.control.shards.node_report import PartBounds
from shardkv.limits import KIB
from shardkv.wire.spans import separator
from shardkv_node.engine.rows.columns import DELETE
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tablets.live_rows import LOOKUP_BYTES, READ_BYTES
from shardkv_node.engine.tablets.size import raw_bytes_of
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.shard_changes.key_groups import group_of, table_of

SAMPLED_KEYS = 384
"""Keys in the sample of each memtable, and of the whole shard."""
TABLE_KEYS = 4096
"""The sample of all tables together. A key that several of them have counts once, if it is in all their samples."""
READ_BYTES_MAX = 128 * KIB
"""The rows of a table up to this size are read. Of a larger one, the last keys of the blocks are enough."""
READ_PARTITIONS_MAX = 16
"""The most partitions of a table that are read. If it has more, their last keys are enough."""
GROUPED_PER_STEP = 16
"""Each of these keys may need a lookup, for the definition of a table."""
CANDIDATES_MAX = 16
"""Keys that are looked up for each bound, since those of the sample may have been deleted."""
KEY_COST_BYTES = 256
"""What a sampled key counts for, in the costs of `LiveRows.step`."""


class Census:
    """One census of a tablet. Call `step` until it `is_current`. `last_version`: the newest one of the store."""

    def __init__(self, tablet: Tablet, last_version: int) -> None:
        self.tablet, self._last_version = tablet, last_version
        self.keys = 0
        self.part_bounds: PartBounds | None = None
        self._exists = cache(lambda key: tablet.get_head(key) is not None)
        self._planned_for: object = None
        self._due: deque[Callable[[], int]] = deque([self._plan])
        self._sample: dict[bytes, float] = {}
        """Keys, each with the number of keys that it stands for."""
        self._groups: dict[bytes, tuple[bytes, float]] = {}
        """By group: one of its keys, and their number."""

    @property
    def is_current(self) -> bool:
        return not self._due

    def step(self, block_bytes_max: float) -> int:
        """Do a millisecond or two of work, and return its cost as `LiveRows.step` does. It reads no large value.

        It may be repeated after an error. Raises `StorageError`.
        """
        if self._planned_for not in (None, self.tablet.view.tables):  # a table that is due may have been deleted
            self._due, self._planned_for = deque([self._plan]), None
        if not self._due:  # another task has finished it during a fetch
            return 0
        cost_bytes = self._due[0]()
        self._due.popleft()
        return cost_bytes

    def _plan(self) -> int:
        tables = [table for run in self.tablet.sources() if isinstance(run, SortedRun) for table in run.tables]
        self._planned_for, self._sample = self.tablet.view.tables, {}
        self._due += [partial(self._add_table, table, 1 + TABLE_KEYS // len(tables)) for table in tables]
        self._due += [self._add_memtables, self._count]
        return LOOKUP_BYTES

    def _add_table(self, table: SSTable | ClippedTable, keys_max: int) -> int:
        """Add the sample of a table, which replaces that of older ones where they have the same keys."""
        sample = _rows_of(table, keys_max) if raw_bytes_of(table) <= READ_BYTES_MAX else _index_of(table, keys_max)
        self._sample |= sample
        return READ_BYTES + KEY_COST_BYTES * len(sample)

    def _add_memtables(self) -> int:
        cost_bytes = KEY_COST_BYTES * len(self._sample)
        for memtable in filter(len, self.tablet.memtables()):
            self._sample = {key: count for key, count in self._sample.items() if memtable.get(key) is None}
            rows = memtable.sample(SAMPLED_KEYS)
            self._sample |= {key: len(memtable) / len(rows) for key, _ in rows if memtable.get_put(key) is not None}
            cost_bytes += KEY_COST_BYTES * len(rows)
        return cost_bytes

    def _count(self) -> int:
        sample, self._planned_for = self._sample, None
        self.keys = round(sum(sample.values()))
        if self.keys >= 2 * sizing.PART_KEYS:
            keys = sorted(filter(sample.get, sample))
            runs = batched(keys, 1 + len(keys) // SAMPLED_KEYS, strict=False)
            points = [(run[0], sum(map(sample.__getitem__, run))) for run in runs]
            self._due += [partial(self._group, some) for some in batched(points, GROUPED_PER_STEP, strict=False)]
            self._due.append(self._find_bounds)
        return KEY_COST_BYTES * len(sample)

    def _group(self, points: Sequence[tuple[bytes, float]]) -> int:
        groups = [table_of(key, self._exists) or group_of(key, self._last_version) for key, _ in points]
        for group, (key, count) in zip(groups, points, strict=True):
            member, before = self._groups.get(group, (key, 0))
            self._groups[group] = member, before + count
        return LOOKUP_BYTES * len(points)

    def _find_bounds(self) -> int:
        groups = sorted(self._groups)
        members, counts = zip(*map(self._groups.__getitem__, groups), strict=True)
        below = enumerate(accumulate(counts), 1)
        cuts = {at: count for at, count in below if min(count, self.keys - count) >= sizing.PART_KEYS}

        def bound_near(share: float) -> bytes | None:
            nearest = sorted(cuts, key=lambda at: abs(cuts[at] - share * self.keys))[:CANDIDATES_MAX]
            return next((separator(groups[at - 1], groups[at]) for at in nearest if self._exists(members[at])), None)

        third, half = bound_near(1 / 3), bound_near(1 / 2)
        self.part_bounds = None if half is None else (third or half, half)
        return 2 * READ_BYTES + KEY_COST_BYTES * len(groups)


def _rows_of(table: SSTable | ClippedTable, keys_max: int) -> dict[bytes, float]:
    """Return a sample of the rows. A delete stands for no key."""
    chunks = [*table.chunks(b"", None)]
    stride = 1 + sum(map(len, chunks)) // keys_max
    places = [(rows, at) for rows in chunks for at in range(0, len(rows), stride)]
    count = sum(map(len, chunks)) / max(1, len(places))
    return {rows.keys[at]: 0 if rows.kind(at) == DELETE else count for rows, at in places}


def _index_of(table: SSTable | ClippedTable, keys_max: int) -> dict[bytes, float]:
    """Return a sample of the last keys of the blocks or partitions."""
    whole, meta = table.table if isinstance(table, ClippedTable) else table, table.meta
    start, stop = (meta.start, meta.high) if meta.clipped else (b"", None)
    stops, first = table.partition_stops()
    if len(stops) > READ_PARTITIONS_MAX:
        keys = [key for key, _ in table.points()]
    else:
        keys = [key for number in range(first, first + len(stops)) for key in whole.partition(number).last_keys]
    keys = [key for key in keys if start <= key and (stop is None or key < stop)]
    keys = keys[:: 1 + len(keys) // keys_max]
    count = (meta.count - meta.tombstones) * raw_bytes_of(table) / meta.raw_bytes
    return dict.fromkeys(keys, count / max(1, len(keys)))
