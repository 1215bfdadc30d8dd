"""A disk that hangs in the middle of a change of files: the node answers reads and pings, and loses no write."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from shardkv.errors import OutcomeUnknown, ShardKVError, StorageError, StorePoisoned
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Values
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.store import Store
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.node.engine.crash_vfs import CrashVfs, keep_some
from tests.node.hung_disk import OPTIONS, HungDisk
from tests.node.world import error_of, put, read, sent


@asynccontextmanager
async def serving(disk: CrashVfs) -> AsyncIterator[tuple[Channel, list[StorageError]]]:
    """A node's service with the disk: a connection to it, and its fatal errors."""
    loop, fatal = asyncio.get_running_loop(), list[StorageError]()
    store = Store.open("/store", OPTIONS, post=loop.call_soon_threadsafe, vfs=disk)
    ownership = Ownership("node-1")
    ownership.serve(1, 1, store.tablets.create(b"1"))
    committer = Committer(store, on_fatal=fatal.append)
    server = Server(NodeService(store, ownership, committer, DEFAULT_LIMITS), me=lambda: Identity("node", "node-1"))
    port = await server.listen("127.0.0.1", 0)
    router = Channel([f"127.0.0.1:{port}"], me=lambda: Identity("router", "r"))
    router.start()
    try:
        await router.wait_connected(5)
        yield router, fatal
    finally:
        await router.close()
        await server.drain(grace_s=0)
        store.close()


def rows_after_power_loss(disk: CrashVfs) -> int:
    """The least number of rows that a power loss now would leave, whatever the disk has of the unsynced data."""
    counts = []
    for percent in (0, 50, 50, 50, 100):
        survivor = disk.crash(keep_some(len(counts), percent))
        store = Store.open("/store", OPTIONS, post=lambda run: run(), vfs=survivor, syncer=InlineSyncer())
        (tablet,) = store.tablets.labels
        counts.append(len(store.scan_page([tablet], b"", None, limit=10_000).keys))
        store.close()
    return min(counts)


class Writer:
    """Puts 100 keys, one after the other, until one fails. `ended` returns its error."""

    def __init__(self, router: Channel) -> None:
        self.acknowledged = 0
        self._router = router
        self.ended = asyncio.ensure_future(self._run())

    async def _run(self) -> ShardKVError | None:
        for number in range(100):
            error = error_of(await sent(self._router, put(b"%04d" % number, value=bytes(500))))
            if error is not None:
                return error
            self.acknowledged += 1
        return None


async def read_while_it_hangs(disk: HungDisk, router: Channel) -> None:
    while not (disk.hangs or disk.hung):
        await asyncio.sleep(0.001)
    assert disk.hangs, "not while the event loop runs"
    for _ in range(10):
        found: Any = await sent(router, read(b"0000"))
        assert isinstance(found, Values) and found.values == [bytes(500)]
        await router.call(Op.PING, None, timeout_s=10)
    assert disk.hangs


@pytest.mark.parametrize("step", range(8))
async def test_reads_pass_a_disk_that_hangs_when_a_log_file_is_full(step: int) -> None:
    disk = HungDisk()
    async with serving(disk) as (router, _):
        disk.hang("cut /store/wal", step=step)
        writer = Writer(router)
        await read_while_it_hangs(disk, router)
        acknowledged = writer.acknowledged
        assert 0 < acknowledged < 100 and rows_after_power_loss(disk) >= acknowledged
        disk.continues.set()
        assert await writer.ended is None
    assert rows_after_power_loss(disk) == 100


@pytest.mark.parametrize("step", range(7))
async def test_no_write_waits_for_a_log_file_that_cannot_be_created(step: int) -> None:
    disk = HungDisk()
    async with serving(disk) as (router, fatal):
        disk.hang("cut /store/wal", step=step)
        writer = Writer(router)
        await read_while_it_hangs(disk, router)
        disk.fail_at(disk.operations + 1)
        disk.continues.set()
        assert isinstance(await writer.ended, OutcomeUnknown)
        assert isinstance(fatal[0], StorePoisoned)
        assert error_of(await sent(router, read(b"0000"))) is None
    assert rows_after_power_loss(disk) == writer.acknowledged > 0


async def test_reads_and_writes_pass_a_disk_that_hangs_when_a_flush_is_finished() -> None:
    disk = HungDisk()
    async with serving(disk) as (router, _):
        disk.hang("sync /store/MANIFEST")
        writer = Writer(router)
        while not disk.hangs:
            await asyncio.sleep(0)
        operations = disk.operations
        await read_while_it_hangs(disk, router)
        while writer.acknowledged < 100:
            await asyncio.sleep(0.001)
        last = await sent(router, put(b"0099", value=bytes(500)))  # the writer may have ended before the flush
        assert disk.hangs and error_of(last) is None
        assert not any(line.startswith("remove") for line in disk.journal[operations:])
        assert rows_after_power_loss(disk) == 100
        disk.continues.set()
        while not any(line.startswith("remove") for line in disk.journal[operations:]):
            await asyncio.sleep(0.001)
    assert rows_after_power_loss(disk) == 100
