"""A node serves while the disk syncs a step that changes its tablets, and takes no further step before that ends."""

import asyncio
import threading

import pytest

from shardkv.control.shards.node_steps import Adopt, Create, Drop
from shardkv.errors import StorageError, StorePoisoned
from shardkv_node.engine.log.writer import LogWriter
from tests.node.world import error_of, put, read, serving
from tests.worlds.waiting import async_until

STAGING, OWNED = b"90/c0ffee@1", b"90"
STEPS = {"create": Create(b"91"), "adopt": Adopt(STAGING, OWNED), "drop": Drop(STAGING, "It is over.")}


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("step", STEPS)
async def test_requests_pass_the_sync_of_the_manifest(step, fails, tmp_path, monkeypatch):
    hangs, continues = threading.Event(), threading.Event()

    def sync(writer, sync=LogWriter.sync):
        if writer is context.store.catalog._manifest and not continues.is_set():
            assert threading.current_thread() is not threading.main_thread(), "The event loop waits for the disk."
            hangs.set()
            continues.wait(30)
            if fails:
                raise StorageError("The disk has failed.")
        sync(writer)

    async with serving(tmp_path) as world:
        reconciler = world.node._reconciler
        context = reconciler._context
        async with context.changing_tablets:
            context.store.tablets.create(STAGING)
            monkeypatch.setattr(LogWriter, "sync", sync)
            try:
                changing = asyncio.create_task(reconciler._change_tablets([STEPS[step]]))
                await async_until(lambda: hangs.is_set() or changing.done())
                assert [error_of(await world.ask(request)) for request in (put(b"k"), read(b"k"))] == [None, None]
                assert not changing.done(), changing
            finally:
                continues.set()
            (outcome,) = await asyncio.gather(changing, return_exceptions=True)
        assert isinstance(outcome, StorePoisoned) if fails else outcome is None
