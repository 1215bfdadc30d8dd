"""What tiered compaction costs a store under constant writes: rewrites and space."""

import random

from shardkv_node.engine.compaction.picker import PickerOptions, is_worth_merging, pick_all
from shardkv_node.engine.options import Options
from tests.node.engine.compaction.builders import MIB, table
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import commit, open_store, scan

OPTIONS = Options(
    workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0, table_bytes_max=20_000, compaction_bytes_max=80_000
)


def test_a_load_rewrites_little_and_overwrites_do_not_double_the_space():
    store, chance, rows = open_store(CrashVfs(), OPTIONS), random.Random(1), {}
    tablet, keys = store.tablets.create(b"t"), [chance.randbytes(8) for _ in range(4000)]

    def flush(keys):
        pairs = [(key, chance.randbytes(100)) for key in keys]
        rows.update(pairs)
        commit(store, tablet, pairs)
        store.freezer.flush()
        return sum(meta.size for meta in store.catalog.files.metas())

    live = max(flush(keys[low : low + 40]) for low in range(0, len(keys), 40))
    assert store.compactor.bytes_compacted < 4 * store.flusher.bytes_flushed
    assert max(flush(chance.sample(keys, 40)) for _ in range(200)) < 2 * live
    assert scan(store, tablet) == rows


def test_more_recent_runs_make_a_merge_worthwhile_sooner():
    oldest, recent = [table("x", "a", "z", size=100 * MIB)], [table("a", "a", "z", size=5 * MIB)]
    assert not is_worth_merging([[], [table("a", "a", "z", size=10 * MIB)], oldest], 0)
    assert is_worth_merging([[], recent, recent, oldest], 0)


def test_runs_that_do_not_overlap_become_one_without_being_rewritten():
    task = pick_all([[], [table("a", "a", "b")], [table("c", "c", "d")]], PickerOptions())
    assert task is not None and task.move and task.output_level == 2
