"""Gets a store ready for a barrier, so that the next backup need not copy the same rows again.

A dump is copied every time, so large memtables are flushed. A store that has become idle after many writes is about to
rewrite its tables, so that is awaited. One that is still written to never comes to rest, and is not waited for.
"""

import asyncio
from time import monotonic

from shardkv_node.engine.compaction.picker import is_worth_merging
from shardkv_node.engine.store import Store

BYTES_MIN = 1024 * 1024
SHARE_MIN = 0.05
"""Less data than either of these is not worth waiting for."""
WAIT_S = 2.0
POLL_INTERVAL_S = 0.05


async def prepare(store: Store) -> bool:
    """Wait for up to WAIT_S. Return whether it is worth calling this again."""
    noticeable = max(BYTES_MIN, SHARE_MIN * store.catalog.files.size_bytes)
    end, segment, is_quiet = monotonic() + WAIT_S, store.log.segment.number, True

    def needs_flush() -> bool:
        return store.log.segment.number == segment and store.groups.active_bytes >= noticeable

    def flush() -> None:
        if needs_flush() and store.admission.refusal() is None:
            store.freezer.flush_soon()

    def is_busy() -> bool:
        return needs_flush() or not store.maintenance.flushed or (is_quiet and _bytes_to_merge(store) >= noticeable)

    while store.admission.refusal() is None and is_busy():
        if monotonic() >= end:
            return is_quiet
        store.groups.between_groups(flush)
        store.tick()
        before = store.groups.active_bytes
        await asyncio.sleep(POLL_INTERVAL_S)
        is_quiet = is_quiet and store.groups.active_bytes in (0, before)
    return False


def _bytes_to_merge(store: Store) -> int:
    now_ms = store.time_ms()
    return sum(
        meta.size
        for number, tablet in store.catalog.state.tablets.items()
        if not tablet.records_of and (number in store.compactor.full or is_worth_merging(tablet.levels, now_ms))
        for level in tablet.levels
        for meta in level
    )
