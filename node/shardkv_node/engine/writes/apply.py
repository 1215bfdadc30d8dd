"""Applies logged rows to memtables: the last step of every write, and of rows received in a move.

Python runs once per tablet, C once per row.
"""

from collections.abc import Mapping
from itertools import compress

from shardkv_node.engine.log.entries import RowsEntry, as_stored, split_by_tablet
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import COPIED
from shardkv_node.engine.tablets.tablet import Tablet


def apply_rows(rows: RowsEntry, tablets: Mapping[int, Tablet]) -> int:
    """Add the rows to the memtables of their tablets. Returns the memory they use, in bytes.

    Requires: the rows are logged, and their versions are higher than any in their tablets.
    """
    numbers, keys, versions = rows.tablets, rows.keys, rows.versions
    newest = versions if isinstance(versions, int) else int.from_bytes(versions[-8:], "little")
    if rows.kinds == COPIED or (isinstance(rows.kinds, bytes) and COPIED in rows.kinds):
        rows = as_stored(rows)
        assert isinstance(numbers, int), "a copy is a write of its own, to one tablet"
        versions = rows.versions
    if isinstance(numbers, int):
        tablet = tablets[numbers]
        tablet.last_version = newest
        if tablet.empty_ranges is not None:
            tablet.empty_ranges.written(keys)
        if tablet.changed is not None:
            tablet.changed.update(keys)
        return tablet.active.apply(keys, rows.kinds, versions, rows.values, rows.expiries)
    memtables = {}
    for number in set(numbers):
        memtables[number] = tablets[number].active
    taken = Memtable.apply_across(memtables, numbers, keys, rows.kinds, versions, rows.values, rows.expiries)
    if not taken:
        return sum([apply_rows(part, tablets) for part in split_by_tablet(rows).values()])
    for number in memtables:
        tablet = tablets[number]
        tablet.last_version = newest
        if tablet.empty_ranges is not None:  # without the keys of other tablets: write ids would shrink the ranges
            tablet.empty_ranges.written(list(compress(keys, map(number.__eq__, numbers))))
        if tablet.changed is not None:
            tablet.changed.update(compress(keys, map(number.__eq__, numbers)))
    return taken
