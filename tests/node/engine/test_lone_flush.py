"""With little memory, the flush of a huge write has neither more writes nor a compaction's peak beside it."""

from dataclasses import replace

import pytest

from shardkv.base.sizing import lone_flush_bytes
from shardkv.limits import MIB
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store


@pytest.mark.parametrize(("memory_mib", "value_mib", "is_lone"), [(128, 6, True), (128, 4, False), (512, 6, False)])
def test_only_a_huge_flush_of_a_small_node_runs_alone(memory_mib, value_mib, is_lone):
    store, jobs = open_store(CrashVfs(), replace(TINY, memtable_bytes_max=4 * MIB)), []
    store.jobs.lone_flush_bytes = store.admission.lone_flush_bytes = lone_flush_bytes(memory_mib * MIB)
    store.jobs.runner.submit = lambda job, _: jobs.append(job)
    commit(store, store.tablets.create(b"t"), [(b"key", bytes(value_mib * MIB))])
    assert [job.takes_turns for job in jobs] == [is_lone]
    assert store.admission.stalled_for_all == is_lone
