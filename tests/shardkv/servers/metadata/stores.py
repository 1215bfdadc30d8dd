"""Writing, reading and following a metadata store of any kind."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from shardkv.servers.metadata.store import Changes, MetaStore, StoreView
from shardkv.wire.messages import MetaCompare, MetaPut, MetaTxnReply


async def put(store: MetaStore, key: str, value: bytes | None, *, known: int | None = None) -> MetaTxnReply:
    compares = [] if known is None else [MetaCompare(key, known)]
    return await store.txn(compares, [MetaPut(key, value)])


async def content(store: MetaStore, prefix: str = "") -> dict[str, bytes | None]:
    return {entry.key: entry.value for entry in (await store.read(prefix)).entries}


class Followed:
    """A view that follows the store in the background, and what it was told."""

    def __init__(self, store: MetaStore, since: int = 0) -> None:
        self.view = StoreView()
        self.told: list[Changes] = []
        self._task = asyncio.ensure_future(store.follow(since, self._take))

    def _take(self, changes: Changes) -> None:
        self.told.append(changes)
        self.view.take(changes)

    async def until(self, holds: Callable[[StoreView], object]) -> None:
        while not holds(self.view):
            assert not self._task.done(), self._task
            await self.view.moved(0.05)

    async def stop(self) -> None:
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task
