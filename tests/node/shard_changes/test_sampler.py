"""A node samples its new shards in short steps, and the controller still gets their live sizes in its first report."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

from shardkv.transport.serving.meter import Meter
from shardkv.wire.messages import ReportRequest
from shardkv_node.engine.tablets.live_rows import LiveRows
from shardkv_node.shard_changes import sampler
from shardkv_node.shard_changes.shard_reporter import ShardReporter
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store

UNCOMPACTED = replace(TINY, memtable_bytes_max=1 << 24, table_bytes_max=1 << 20, l0_compaction_trigger=8)


def reporter_of(store, tablet):
    context = MagicMock(store=store)
    context.disk.start = asyncio.ensure_future
    context.disk.run = AsyncMock(side_effect=lambda read: read())
    context.ownership.request_counts.return_value = context.ownership.shards = {1: (tablet, 0)}
    reporter = ShardReporter(context, MagicMock(wait_carried_out=AsyncMock()), dict)
    reporter.attach(Meter(str))
    return reporter


async def test_a_new_shard_is_sampled_in_short_steps_before_its_first_report(monkeypatch):
    store = open_store(CrashVfs(), UNCOMPACTED)
    tablet = store.tablets.create(b"t")
    for part in range(3):
        commit(store, tablet, [(b"k%d%03d" % (part, number), bytes(95)) for number in range(100)])
        store.freezer.flush()
    turns, step = [0], LiveRows.step

    def counted_step(rows, bytes_max):
        if not turns[-1]:
            asyncio.get_running_loop().call_soon(turns.append, 0)
        turns[-1] += (cost_bytes := step(rows, bytes_max))
        return cost_bytes

    monkeypatch.setattr(LiveRows, "step", counted_step)
    monkeypatch.setattr(sampler, "BYTES_PER_S", 1)
    monkeypatch.setattr(sampler, "HURRY_S", 60)
    answer = await reporter_of(store, tablet)._awaited_report(ReportRequest())
    assert answer["report"].shards[0].bytes == 30_000
    assert max(turns) < 3 * sampler.TURN_BYTES
