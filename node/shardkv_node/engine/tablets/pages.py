"""A page of a scan over several tablets: which of them it reads, and which merge fills it."""

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import cast

import msgspec

from shardkv.topology.bounds import clip, owns_tag
from shardkv.topology.documents import ShardDocument
from shardkv_node.engine.rows.merge import DROPPED_BYTES_MAX, FETCHED_BYTES_MAX, ROWS_EXAMINED_MAX, merge_page
from shardkv_node.engine.rows.source import PageOptions, RangeSource, ScanPage
from shardkv_node.engine.tables.large_blocks import TooManyLargeBlocks
from shardkv_node.engine.tables.read_ahead import ScanHints, window_for
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tablets.empty_ranges import PageGaps
from shardkv_node.engine.tablets.scans import PageMerge
from shardkv_node.engine.tablets.tablet import Tablet

EMPTY_SHARDS_MAX = 16
"""A page ends after this many range shards that have tables or memtables, but no rows in its range."""
REPEATED_BYTES_MAX = 128 * 1024
"""`PageMerge`'s `ROUNDS_REPEATED_MAX`, in examined bytes. A short scan also fetches up to this much ahead."""
LARGE_ROW_BYTES = 8 * 1024
"""Above this mean size, many blocks may be large ones, for each of which `merge_page` can take two rounds."""


class MergeRules(msgspec.Struct, gc=False):
    """The limits of a `PageMerge`, and the hints of its scan."""

    rows_examined_max: int
    dropped_bytes_max: int
    repeated_bytes_max: int
    fetched_bytes_max: int
    hints: ScanHints


def read_page(
    tablets: Sequence[Tablet],
    shards: Sequence[ShardDocument | None],
    start: bytes,
    stop: bytes | None,
    options: PageOptions,
    now_ms: Callable[[], int],
) -> ScanPage:
    """See `ReadableStore.scan_page`."""
    if len(shards) > 1 and all(shard is not None and isinstance(shard.start, bytes) for shard in shards):
        return _first_page(tablets, cast(Sequence[ShardDocument], shards), start, stop, options, now_ms)
    only = shards[0] if len(shards) == 1 else None
    if only is not None and (isinstance(only.start, bytes) or owns_tag(only, start, stop)):
        (start, stop), shards = clip(only, start, stop), ()
    sources = [tablet.sources() for tablet in tablets]
    gaps = PageGaps(tablets, start, stop, reverse=options.reverse)
    # A long page of one tablet is faster in batches: it needs many consecutive blocks of the same table.
    is_batched = len(tablets) == 1 and not options.is_short and _row_bytes(sources[0]) <= LARGE_ROW_BYTES
    if is_batched:
        return merge_page(sources, start, stop, options, shards=shards, now_ms=now_ms, gaps=gaps)
    page = options.new_page()
    window_bytes = 0 if options.is_short else window_for(options.bytes_max / max(1, len(tablets)))
    hints = ScanHints(start if options.reverse else stop, options.reverse, window_bytes)
    hints.continues = bool(sources) and (options.limit or 0) * _row_bytes(sources[0]) > options.bytes_max
    rules = MergeRules(ROWS_EXAMINED_MAX, DROPPED_BYTES_MAX, REPEATED_BYTES_MAX, FETCHED_BYTES_MAX, hints)
    try:
        PageMerge(page, start, stop, options, now_ms, gaps, rules).fill(sources, shards)
    except TooManyLargeBlocks:
        gaps = PageGaps(tablets, start, stop, reverse=options.reverse)
    else:
        return page
    return merge_page(sources, start, stop, options, shards=shards, now_ms=now_ms, gaps=gaps)


def expiring_page(
    tablet: Tablet, start: bytes, stop: bytes | None, options: PageOptions, now_ms: Callable[[], int]
) -> ScanPage:
    """Return a page with all live rows of its range that can expire, without reading the tables that have none.

    It may also have other rows, even those that such a table has replaced or deleted.
    """
    sources: list[RangeSource] = []
    for source in tablet.sources():
        if not isinstance(source, SortedRun):
            sources.append(source)
        elif tables := [table for table in source.tables if table.meta.expiring]:
            sources.append(source if len(tables) == len(source) else SortedRun(tables))
    return merge_page([sources], start, stop, options, now_ms=now_ms)


def _row_bytes(sources: Sequence[RangeSource]) -> float:
    """Return the mean size of a row in the oldest source, which usually has most rows. 0: it is no run."""
    return sources[0].row_bytes if sources and isinstance(sources[0], SortedRun) else 0


def _first_page(
    tablets: Sequence[Tablet],
    shards: Sequence[ShardDocument],
    start: bytes,
    stop: bytes | None,
    options: PageOptions,
    now_ms: Callable[[], int],
) -> ScanPage:
    """Return a page of the first range shard that has rows in [start, stop). The shards behind it are not read."""
    spans = [
        (low, high, tablet, shard)
        for tablet, shard in zip(tablets, shards, strict=True)
        for low, high in [clip(shard, start, stop)]
        if (high is None or low < high) and tablet.sources()
    ]
    spans.sort(key=itemgetter(0), reverse=options.reverse)
    page = options.new_page()
    for count, (_, _, tablet, shard) in enumerate(spans, 1):
        page = read_page([tablet], [shard], start, stop, options, now_ms)
        if page.frontier is not None:
            break
        if count < len(spans) and (page.keys or page.examined or count == EMPTY_SHARDS_MAX):
            next_low, next_high, _, _ = spans[count]
            page.frontier = next_high if options.reverse else next_low
            break
    return page
