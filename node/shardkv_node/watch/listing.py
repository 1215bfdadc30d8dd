"""Lists the recorded ranges of a shard for an operator, with the size of their changes."""

from bisect import bisect_left
from collections.abc import AsyncIterator
from itertools import accumulate

from shardkv.wire.history import ListedHistory, RangeName
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.writes.history import History
from shardkv_node.engine.writes.history_rows import (
    CHANGES,
    CHANGES_END,
    HELD_RANGE,
    change_key,
    decode_change_row,
    encode,
    parse_change_key,
)
from shardkv_node.reads.long_calls import STEP_BYTES
from shardkv_node.watch.history_io import HistoryIO
from shardkv_node.watch.open_ranges import OpenRanges

SAMPLES = 8
"""A listing reads at most this many steps of a history, and estimates the rest."""


def named_ranges(history: History, open_ranges: OpenRanges, now_ms: int) -> dict[RangeName, int]:
    """Return the ranges as operators see them, with the time at which each ends. A hold is a range of all keys."""
    entries = history.ranges().entries
    ends = {entry[:3]: open_ranges.end_ms(entry, now_ms) for entry in entries if entry[:3] != HELD_RANGE}
    for _, keep_ms, until_ms in history.holds():
        ends[b"", None, keep_ms] = max(until_ms, ends.get((b"", None, keep_ms), 0))
    return ends


async def list_ranges(io: HistoryIO, open_ranges: OpenRanges) -> ListedHistory:
    """Each change counts for all ranges that have its key, with its share of its change row.

    An inherited change counts only in the shard that owns its key now.
    """
    ends = named_ranges(io.history, open_ranges, io.store.time_ms())
    entries = [(*name, until_ms) for name, until_ms in ends.items()]
    total, read = io.history.head().size, 0
    sizes = [0.0] * len(entries)
    async for page in _samples(io, is_large=total > SAMPLES * STEP_BYTES):
        weights: list[tuple[bytes, float]] = []
        for key, row in zip(page.keys, page.values, strict=True):
            changes = [(change[1], len(encode(change))) for change in decode_change_row(row).changes]
            scale = (len(key) + len(row)) / max(1, sum(size for _, size in changes))
            weights += [(changed, scale * size) for changed, size in changes if io.history.owns(changed)]
            read += len(key) + len(row)
        weights.sort()
        below = [0.0, *accumulate(weight for _, weight in weights)]
        for at, (start, stop, _, _) in enumerate(entries):
            last = len(weights) if stop is None else bisect_left(weights, (stop,))
            sizes[at] += below[last] - below[bisect_left(weights, (start,))]
    return ListedHistory(
        [(*entry, round(size * total / max(1, read))) for entry, size in zip(entries, sizes, strict=True)]
    )


async def _samples(io: HistoryIO, *, is_large: bool) -> AsyncIterator[ScanPage]:
    """Yield the first change rows; of a large history, some from all over its versions."""
    start = CHANGES
    for left in range(SAMPLES, 0, -1):
        yield (page := await io.page(start, CHANGES_END))
        if page.frontier is None:
            return
        start, head = page.frontier, io.history.position()
        if is_large and page.keys and head is not None:
            shard, version, _ = parse_change_key(page.keys[-1])
            skipped = (head[1] - version) // left if shard == head[0] else 0
            start = max(start, change_key(head[0], version + skipped, 0))
