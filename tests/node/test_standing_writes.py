"""A disk that does not answer holds up writes and nothing else: reads behind them on a connection are served."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from shardkv.limits import Limits
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Refused, Values
from shardkv.wire.hello import Identity
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteRequest
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes import write_queue
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.queued_write import QueuedWrite
from tests.node.committer_world import HeldSyncer
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.world import error_of, put, read
from tests.worlds.waiting import async_until

LIMITS = Limits(requests_in_flight_max=400)


@asynccontextmanager
async def serving() -> AsyncIterator[tuple[Channel, HeldSyncer]]:
    syncer = HeldSyncer()
    options = Options(durability="always", workers=0, disk_reserve_bytes=0)
    store = Store.open("/store", options, post=lambda work: work(), vfs=CrashVfs(), syncer=syncer)
    ownership = Ownership("node-1")
    ownership.serve(1, 1, store.tablets.create(b"1"))
    committer = Committer(store, on_fatal=lambda error: None, limits=LIMITS)
    service = NodeService(store, ownership, committer, LIMITS)
    server = Server(service, me=lambda: Identity("node", "node-1"), limits=LIMITS)
    port = await server.listen("127.0.0.1", 0)
    router = Channel([f"127.0.0.1:{port}"], me=lambda: Identity("router", "r"))
    router.start()
    await router.wait_connected(5)
    yield router, syncer
    await router.close()
    await server.drain(grace_s=0)


@pytest.mark.parametrize("size_bytes", [10, 10_000])
async def test_reads_pass_any_number_of_writes_the_disk_does_not_take(
    size_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_queue, "STALLED_AFTER_S", 0.05)

    async with serving() as (router, syncer):
        written: list[Any] = []
        found: list[Any] = []
        router.send(put(b"key"), written.append)
        await async_until(lambda: syncer.waiting)
        for _ in range(1998):
            router.send(put(b"key", value=bytes(size_bytes)), written.append)
        router.send(read(b"key"), found.append)
        await async_until(lambda: found)
        assert isinstance(found[0], Values) and found[0].values == [None]
        refused, written[:] = written[:], []
        assert len(refused) > 1000
        for reply in refused:
            error = error_of(reply)
            assert error is not None and error.code == "overloaded"
            assert 20 <= error.detail["retry_after_ms"] <= 5000
        answered = 1999 - len(refused)
        while len(written) < answered:
            await async_until(lambda: syncer.waiting or len(written) == answered)
            if syncer.waiting:
                syncer.finish()
        errors = [error_of(reply) for reply in written]  # on a busy machine, the queue can stall again
        assert errors.count(None) > 50, "what may wait waits"
        assert {error.code for error in errors if error is not None} <= {"overloaded"}


async def test_a_queue_that_moves_refuses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(write_queue, "STALLED_AFTER_S", 0.05)
    monkeypatch.setattr(write_queue, "monotonic", lambda: now)

    async with serving() as (router, syncer):
        written: list[Any] = []
        for _ in range(2000):
            router.send(put(b"key"), written.append)
        while len(written) < 2000:
            await async_until(lambda: syncer.waiting or len(written) == 2000)
            if syncer.waiting:
                now += 0.04  # each group takes nearly as long as a queue may stand, and all of them much longer
                syncer.finish()
        assert not any(isinstance(reply, Refused) or reply.problems for reply in written)


async def test_time_spent_empty_is_no_stall(monkeypatch):
    now = 0.0
    monkeypatch.setattr(write_queue, "monotonic", lambda: now)
    queue = write_queue.WriteQueue(LIMITS, lambda tablet, key: 0)
    burst = QueuedWrite(PlainWrites(200 * [1], 200 * [b"key"], 200 * [b""], print, print))
    queue.add(burst)
    assert queue.take() == [burst]
    queue._shed()  # the timer that the burst started
    now += 60
    queue.add(burst)
    assert queue.take() == [burst]


@pytest.mark.parametrize("from_side_lane", [False, True])
async def test_the_idle_time_before_writes_return_is_no_stall(monkeypatch, from_side_lane):
    def writes(count):
        return [QueuedWrite(WriteRequest(1, [b"key"], PUT, [b""])) for _ in range(count)]

    monkeypatch.setattr(write_queue, "monotonic", lambda: 0)
    queue, side = (write_queue.WriteQueue(LIMITS, lambda tablet, key: 0) for _ in range(2))
    queue._shed()  # the timer of an earlier burst
    monkeypatch.setattr(write_queue, "monotonic", lambda: 60)
    if from_side_lane:
        side.add_first(writes(1))
        queue.take_back(side)
    else:
        queue.add_first(writes(1))
    for write in writes(150):
        queue.add(write)
    assert len(queue.take()) == 151
