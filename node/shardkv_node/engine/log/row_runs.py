"""Reads the rows of log segments in batches, so that replay and flush work once per window instead of once per write.

All rows in a window are combined and then split by tablet. The rows of a tablet stay in order of their versions.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import chain

from shardkv.errors import Corruption
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import Entry, RowsEntry, as_rows, join_rows, shape_error, split_by_tablet
from shardkv_node.engine.log.reader import ENTRY_DECODER, GroupRun, SegmentReader
from shardkv_node.engine.rows.columns import expand_u64, pack_u64


def read_rows(vfs: Vfs, path: str, *, end: int | None = None) -> Iterator[tuple[int, RowsEntry]]:
    """Yield (tablet, rows) from a segment up to `end`. None: the last segment, up to its torn tail if it has one.

    Raises `Corruption`. Memory: one window of the file, or one group if that is larger.
    """
    reader: SegmentReader[Entry] = SegmentReader(vfs, path, decoder=ENTRY_DECODER, end=end)
    try:
        for groups in reader.runs():
            yield from rows_in(reader, groups).items()
    finally:
        reader.close()


def rows_in(reader: SegmentReader[Entry], groups: GroupRun) -> dict[int, RowsEntry]:
    """Return the rows of these groups by tablet.

    Raises `Corruption` for a payload without known entries or with inconsistent columns.
    """
    decoded = reader.decode_run(groups)
    found = [entry if type(entry) is RowsEntry else as_rows(entry) for entry in chain.from_iterable(decoded)]
    try:
        return split_by_tablet(join_rows(found)) if found else {}
    except ValueError:
        for offset, entries in zip(groups.offsets, decoded, strict=True):
            _check(reader.path, offset, entries)
        raise


def _check(path: str, offset: int, entries: list[Entry]) -> None:
    for entry in entries:
        problem = shape_error(entry)
        if problem is not None:
            raise Corruption(
                "A log entry contradicts itself", path=path, offset=offset, expected="n of each", got=problem
            )


def clip(rows: RowsEntry, above: int, upto: int) -> RowsEntry:
    """Return the rows with versions in (above, upto]; possibly none. Requires: versions do not decrease."""
    n = len(rows.keys)
    versions = expand_u64(rows.versions, n)
    low, high = bisect_right(versions, above), bisect_right(versions, upto)
    if low == 0 and high == n:
        return rows
    kinds, expiries = rows.kinds, rows.expiries
    return RowsEntry(
        rows.tablets if isinstance(rows.tablets, int) else rows.tablets[low:high],
        rows.versions if isinstance(rows.versions, int) else pack_u64(versions[low:high]),
        rows.keys[low:high],
        kinds if isinstance(kinds, int) else kinds[low:high],
        expiries if isinstance(expiries, int) else expiries[8 * low : 8 * high],
        rows.values[low:high],
    )
