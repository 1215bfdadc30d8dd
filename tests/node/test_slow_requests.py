"""A node says what a slow write waited for."""

import asyncio
from contextlib import closing
from time import monotonic

from shardkv.topology.view import Topology
from shardkv.transport.serving.slow_log import Timing, divide_time
from shardkv_node.engine.store import Store
from shardkv_node.slow_requests import explain
from tests.node.hung_disk import OPTIONS, HungDisk
from tests.node.world import put

WAIT_S = 0.05


async def test_the_time_of_a_hung_sync_and_of_a_stall_is_attributed_to_them():
    loop, disk = asyncio.get_running_loop(), HungDisk()
    with closing(Store.open("/store", OPTIONS, post=loop.call_soon_threadsafe, vfs=disk)) as store:
        read_at, synced = monotonic(), loop.create_future()
        store.admission.backpressure.note_stall(stalled=True)
        await asyncio.sleep(2 * WAIT_S)
        store.admission.backpressure.note_stall(stalled=False)
        disk.hang("sync")
        store.log.start_sync(synced.set_result)
        while not disk.hangs and not synced.done():
            await asyncio.sleep(0.001)
        loop.call_later(2 * WAIT_S, disk.continues.set)
        await synced
        explanation = explain(put(b"k"), "node-1", store, Topology())
    spent = divide_time(Timing(read_at, read_at, monotonic()), explanation, [])
    assert explanation.shards == [1]
    assert spent["stall"] > WAIT_S and spent["sync"] > WAIT_S
