"""`Program`: one client and the callers that share it, either tasks on an `AsyncClient` or threads on a `Client`.

Both kinds of callers run the same coroutines. In a thread, each `await` blocks.
"""

import asyncio

from shardkv import AsyncClient, Client
from shardkv.transactions.blocking import Transaction
from tests.simulation.world import scheduler, threads
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.program_threads import Event
from tests.simulation.world.scheduler import rng

_RETURN_OBJECTS = {"scan", "scan_partition", "get_range", "lock", "transaction", "snapshot", "table", "index", "log"}
_BUFFERED = {"put", "put_many", "delete", "add", "append", "abort", "log"}


class Program:
    """Create and use it in a task. `options`: of the client."""

    def __init__(self, *, is_blocking, **options):
        self.is_blocking = is_blocking
        options = {"direct": rng.random() < 0.6} | options
        if is_blocking:
            self.db = _Blocking(Client(ROUTERS, **{"connections_max": rng.choice([1, 2, 4, 32])} | options))
        else:
            self.db = AsyncClient(ROUTERS, **options)

    def start(self, coroutine):
        """Run a coroutine as a new caller. Returns its future."""
        if self.is_blocking:
            return scheduler.current().run_in_executor(None, drive, coroutine)
        return asyncio.ensure_future(coroutine)


def drive(coroutine):
    """Run a coroutine in this thread, and return its result."""
    try:
        while True:
            future = coroutine.send(None)
            if future is None:
                threads.sleep(0)
            else:
                done = Event()
                future.add_done_callback(lambda _, done=done: done.set())
                done.wait()
    except StopIteration as end:
        return end.value


class _Blocking:
    """An object of the blocking client, with the interface of its asyncio twin."""

    def __init__(self, target):
        self._target = target

    def __getattr__(self, name):
        found = getattr(self._target, name)
        if not callable(found) or (isinstance(self._target, Transaction) and name in _BUFFERED):
            return found
        if name in _RETURN_OBJECTS:
            return lambda *arguments, **options: _Blocking(found(*arguments, **options))

        async def call(*arguments, **options):
            return found(*arguments, **options)

        return call

    async def transact(self, function, *arguments, **options):
        return self._target.transact(lambda tx: drive(function(_Blocking(tx), *arguments)), **options)

    async def __aenter__(self):
        return _Blocking(self._target.__enter__())

    async def __aexit__(self, *error):
        return self._target.__exit__(*error)

    def __aiter__(self):
        self._items = iter(self._target)
        return self

    async def __anext__(self):
        try:
            item = next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None
        return self if item is self._target else item  # the loop of a transaction yields itself
