"""What the reads of a store cost. A filter or cache that fails still gives right answers, so only counts show it.

They are entries of one array, which the kernels increment without creating objects (raw.py). Threads take no lock,
and may lose an increment. A lookup is counted when it ends, so one that starts again after a fetch counts once.
"""

from array import array

NAMES = (
    "row_cache_hits",
    "row_cache_misses",
    "filter_rejections",
    "filter_false_positives",
    "blocks_read",
    "table_read_bytes",
    "rows_decoded",
)
"""The names of the counts in `Store.stats`. docs/metrics.md explains them."""
ROW_HITS, ROW_MISSES, REJECTIONS, FALSE_POSITIVES, BLOCKS_READ, BYTES_READ, ROWS_DECODED = range(len(NAMES))


def new_counts() -> array[int]:
    return array("Q", [0] * len(NAMES))


UNREPORTED = new_counts()
"""For tablets without tables."""
