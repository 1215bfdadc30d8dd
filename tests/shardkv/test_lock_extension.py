"""A lock with `auto_extend` must not outlive its block."""

import asyncio

import pytest

from shardkv.locks.lock import AsyncLock


class SlowStore:
    """Answers an extension only once `answers` is set."""

    def __init__(self):
        self.extending, self.answers, self.extensions = asyncio.Event(), asyncio.Event(), 0

    async def put(self, key, value, *, ttl, if_version=None, if_absent=False):
        if if_version is not None:
            self.extensions += 1
            self.extending.set()
            await self.answers.wait()
        return 1 + self.extensions


@pytest.mark.parametrize("is_block", [True, False])
def test_the_extensions_end_if_a_release_is_cancelled_while_it_waits_for_one(is_block):
    async def scenario():
        store, ending = SlowStore(), asyncio.Event()
        lock = AsyncLock(store, "lock", ttl=0.06, wait=None, auto_extend=True)

        async def hold():
            await (lock.__aenter__() if is_block else lock.acquire())
            await store.extending.wait()
            ending.set()
            await (lock.__aexit__(None, None, None) if is_block else lock.release())

        holder = asyncio.create_task(hold())
        await ending.wait()
        holder.cancel()
        await asyncio.wait([holder])
        store.extending.clear(), store.answers.set()
        while len(asyncio.all_tasks()) > 1 and not store.extending.is_set():
            await asyncio.sleep(0.01)
        return store.extensions

    assert asyncio.run(scenario()) == 1
