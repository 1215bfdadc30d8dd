"""`CachedValue`: a value that is expensive to compute, for callers that must not wait long."""

import asyncio
from collections.abc import Awaitable, Callable

from shardkv.errors import ShardKVError

WAIT_S = 0.25
"""Callers wait for a computation until it is this old. Then they get the previous value."""
RETRY_S = 5.0


class CachedValue[T]:
    """Computes a value on demand, one computation at a time, and pauses after each for `pause_s(its duration)`."""

    def __init__(self, compute: Callable[[], Awaitable[T]], initial: T, pause_s: Callable[[float], float]) -> None:
        self.value = initial
        self._compute = compute
        self._pause_s = pause_s
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[ShardKVError | None] | None = None
        self._started_at = self._due_at = self._loop.time()

    async def recent(self) -> T:
        """Return the newest value. If a computation fails, that is the previous one."""
        if self._task is None and self._loop.time() >= self._due_at:
            self._start()
        if self._task is not None and (wait_s := self._started_at + WAIT_S - self._loop.time()) > 0:
            await asyncio.wait([self._task], timeout=wait_s)
        return self.value

    async def current(self) -> T:
        """Return a value whose computation started after this call. Raises ShardKVError."""
        if self._task is not None:
            await asyncio.wait([self._task])
        if error := await asyncio.shield(self._task or self._start()):
            raise error
        return self.value

    def _start(self) -> asyncio.Task[ShardKVError | None]:
        self._started_at = self._loop.time()
        self._task = self._loop.create_task(self._run())
        return self._task

    async def _run(self) -> ShardKVError | None:
        try:
            self.value = await self._compute()
        except ShardKVError as error:
            self._due_at = self._loop.time() + RETRY_S
            return error
        finally:
            self._task = None
        self._due_at = self._loop.time() + self._pause_s(self._loop.time() - self._started_at)
        return None
