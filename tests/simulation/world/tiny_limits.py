"""Limits that a seed shrinks, so that a few hundred keys take the paths of millions: pages, steps, deep compactions."""

import importlib
import sys

from shardkv.limits import DEFAULT_LIMITS
from shardkv_node.engine import readable_store
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.reads.row_reads import PageBuilder
from shardkv_node.sizes import shard as shard_sizes
from shardkv_node.writes import write_queue
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

ENGINE = "shardkv_node.engine"
FORMS = ["aio", "blocking"]
CONSTANTS = {
    f"{ENGINE}.compaction.compaction": {"_GATHER_BYTES": 1000},
    f"{ENGINE}.compaction.flush": {"_WRITE_ROWS": 16},
    f"{ENGINE}.compaction.flusher": {"COPY_BYTES_MIN": 1},
    f"{ENGINE}.log.reader": {"_WINDOW_BYTES": 4000},
    f"{ENGINE}.log.writer": {"JOINED_PAYLOADS": 2},
    f"{ENGINE}.memtable.key_runs": {"RUN_KEYS": 16},
    f"{ENGINE}.memtable.memtable": {"PART_ROWS": 40, "SMALL_READ_ROWS": 4, "DISMANTLED_ROWS": 16},
    f"{ENGINE}.rows.merge": {"ROWS_EXAMINED_MAX": 32, "ROUNDS_REPEATED_MAX": 1},
    f"{ENGINE}.rows.source": {"CHUNK_ROWS": 16, "CHUNK_BYTES": 1000, "SHORT_SCAN_ROWS": 5},
    f"{ENGINE}.split_merge.dedupe_merge": {"SESSIONS_MAX": 2},
    f"{ENGINE}.split_merge.rewrite": {"FENCE_BYTES": 2000},
    f"{ENGINE}.tables.format": {"PARTITION_BLOCKS": 4},
    f"{ENGINE}.tables.reader": {"GROUP_BLOCKS": 2},
    f"{ENGINE}.tables.read_ahead": {"WINDOW_BYTES_MAX": 512},
    f"{ENGINE}.tables.block_cache": {"KEPT_BYTES_MAX": 4000},
    f"{ENGINE}.tables.row_cache": {"CACHED_KEYS": 8, "FORGOTTEN_KEYS": 8},
    f"{ENGINE}.tables.large_blocks": {"LARGE_BLOCK_BYTES": 300, "LEARNED_BYTES_MAX": 600},
    f"{ENGINE}.tablets.pages": {"REPEATED_BYTES_MAX": 200},
    f"{ENGINE}.tablets.empty_ranges": {"DEAD_ROWS_MIN": 2},
    f"{ENGINE}.transfer.memtable_dump": {"SLICE_ROWS": 16, "SLICE_BYTES": 2000},
    f"{ENGINE}.write_admission": {"TOTAL_BYTES_MIN": 0},
    f"{ENGINE}.writes.history": {"CHANGE_ROW_BYTES": 200},
    "shardkv_node.disk_reads": {"STEP_LOOKUPS": 4, "FEW_MISSES": 2, "ATTEMPTS_MAX": 3, "WAITING_BATCHES_MAX": 1},
    "shardkv_node.reads.cold_gets": {"KEPT_BYTES_MAX": 200},
    "shardkv_node.replication.log.segments": {"SEGMENT_BATCHES": 500},
    "shardkv_node.reads.long_calls": {"STEP_ROWS": 10, "STEP_BYTES": 4000, "READY_MAX": 2},
    "shardkv_node.replication.log.storage": {"GROUPS_PER_STEP": 2},
    "shardkv_node.replication.log.catch_up_reader": {"GROUPS_PER_READ": 3},
    "shardkv_node.reads.row_reads": {"PAGE_STEPS_MAX": 2},
    "shardkv_node.transactions.record_format": {"SLOTS_PER_STEP": 1},
    "shardkv_node.watch.reader": {"LINKS_BEFORE_SCAN": 2},
    "shardkv_node.writes.write_frames": {"SINGLE_WRITES_PER_TICK": 3},
    "shardkv_node.writes.write_queue": {
        "SHARED_GROUP_BYTES": 2000,
        "STALLED_QUEUE_DIVISOR": DEFAULT_LIMITS.requests_in_flight_max,
    },
    "shardkv_router.bulk_window": {"WINDOW_DIVISOR": 1024},
    "shardkv_router.combining": {"ROWS_MAX": 8},
    "shardkv_router.ranges": {"SHARDS_AT_ONCE": 2, "STEP_KEYS": 7},
    "shardkv.topology.pages": {"NODE_PAGE_BYTES_MIN": 500},
    "shardkv.client.core.direct": {"CALLS_BEFORE_DIRECT": 2},
    "shardkv.client.aio.request_batcher": {"JOINED_ROWS_MAX": 4},
    "shardkv.client.core.requests": {"REQUEST_OPERATIONS": 16},
    "shardkv.backup.following.series_writer": {"OBJECT_BYTES": 2000},
    "shardkv.backup.prune": {"DELETES_PER_LOCK_CHECK": 2},
    "shardkv.backup.restoring.diff_restore": {"BATCH_KEYS": 2},
    "shardkv.backup.restoring.replay": {"SLICE_BYTES": 500, "BUFFERED_BYTES_MAX": 3000, "READ_AHEAD_BYTES": 3000},
    "shardkv.tables.queries": {"BATCH_ROWS_MAX": 4},
    **{f"shardkv.tables.{form}.bulk": {"LOAD_RECORDS": 4, "MIGRATE_RECORDS": 5} for form in FORMS},
    **{f"shardkv.tables.{form}.client": {"FIRST_BATCH_ROWS": 2} for form in FORMS},
    **{f"shardkv.tables.{form}.steps": {"STEP_KEYS": 12} for form in FORMS},
    **{f"shardkv.tables.{form}.writes": {"COLUMN_RECORDS_MIN": 2} for form in FORMS},
    "shardkv.transport.serving.admission.waiting_room": {"IDLE_ROWS": 16, "ALLOWANCE_MAX": 32},
    "shardkv.transport.serving.admission.open_requests": {"BULK_BYTES": 1000},
}
"""By module: the small value of each."""
COMPANIONS = {
    "COPY_BYTES_MIN": (f"{ENGINE}.compaction.flusher", "INSTALLED_TABLETS_MAX", 1),
    "_WRITE_ROWS": (f"{ENGINE}.freezer", "FROZEN_TABLETS_MAX", 1),
    "_GATHER_BYTES": (f"{ENGINE}.compaction.compactor", "STEP_CHECKS", 2),
    "LARGE_BLOCK_BYTES": (f"{ENGINE}.tables.large_rows", "VALUE_BYTES_MIN", 320),
    "LEARNED_BYTES_MAX": (f"{ENGINE}.tables.table_index", "AVOIDED_BLOCK_BYTES", 320),
    "WINDOW_BYTES_MAX": (f"{ENGINE}.tables.block_cache", "CURSOR_BYTES_MAX", 2000),
    "GROUP_BLOCKS": (f"{ENGINE}.tables.block_cache", "TABLES_PER_CACHE_MIN", 0),
}
"""Constants that shrink together with one of those. A draw of their own would shift the later ones."""
MOSTLY_SMALL = {"NODE_PAGE_BYTES_MIN", "STEP_ROWS", "STALLED_QUEUE_DIVISOR"}
"""Otherwise each node fills a whole small page, every call on a range takes one step, and no write is ever shed."""


def draw_engine_options():
    return {
        "block_bytes": rng.choice([128, 600, 3072]),
        "block_cache_bytes": rng.choice([0, 30_000, 200_000, 64 << 20]),
        "table_bytes_max": rng.choice([8000, 32 << 20]),
        "compaction_bytes_max": rng.choice([16_000, 128 << 20]),
        "l0_compaction_trigger": rng.choice([2, 2, 4]),
        "manifest_bytes_max": rng.choice([4000, 4 << 20]),
        "open_files_max": rng.choice([8, 256]),
        "bottom_compression": rng.choice(["lz4", "zstd"]),
        "grows": rng.random() < 0.5,
    }


def shrink_constants(chance):
    """Shrink each constant with this chance, also where it was imported by name."""
    for module_name, constants in CONSTANTS.items():
        importlib.import_module(module_name)
        for name, small in constants.items():
            if rng.random() < (0.8 if name in MOSTLY_SMALL else chance):
                _shrink(module_name, name, small)
                if name in COMPANIONS:
                    _shrink(*COMPANIONS[name])
    # Snapshots may keep a few memtables, which would be next to nothing.
    importlib.import_module("shardkv_node.snapshots.service").MEMTABLES_MAX = 1 << 20


def _shrink(module_name, name, small):
    note(f"LIMIT {name} = {small}")
    replace_constant(name, getattr(importlib.import_module(module_name), name), small)


def stalled_queues_keep_one_write():
    return DEFAULT_LIMITS.requests_in_flight_max == write_queue.STALLED_QUEUE_DIVISOR


def cut_pages_short(chance):
    """End some pages just before their first row, as a long run of deleted rows does.

    That is done to the pages of the engine, which the node also reads for itself, and to those that it sends.
    """
    add, read_page = PageBuilder.add, readable_store.read_page

    def frontier_before_rows(page, start, stop, *, reverse):
        if not page.keys or rng.random() >= chance:
            return None
        frontier, origin = (page.keys[0] + b"\0", stop) if reverse else (page.keys[0], start)
        return None if frontier == origin else frontier

    def read_or_end(tablets, shards, start, stop, options, now_ms):
        page = read_page(tablets, shards, start, stop, options, now_ms)
        if (frontier := frontier_before_rows(page, start, stop, reverse=options.reverse)) is not None:
            page = options.new_page()
            page.frontier = frontier
        return page

    def add_or_end(builder, step):
        frontier = frontier_before_rows(step, builder.start, builder.stop, reverse=builder._scan.reverse)
        if builder.bytes or frontier is None:
            return add(builder, step)
        add(builder, ScanPage([], [], frontier))
        return True

    PageBuilder.add, readable_store.read_page = add_or_end, read_or_end


def count_sizes_slowly():
    """Let the count of a shard's size take many steps, with time for writes between them."""
    count_step = shard_sizes.ShardSize.count_step

    def slow_step(size):
        scheduler.block(0.004)  # the node then rests for as long
        count_step(size)

    shard_sizes.STEP_ROWS = 7
    shard_sizes.ShardSize.count_step = slow_step


def replace_constant(name, old, new):
    for module in _modules():
        if vars(module).get(name) is old:
            setattr(module, name, new)


def _modules():
    return [module for name, module in sys.modules.items() if name.startswith("shardkv")]
