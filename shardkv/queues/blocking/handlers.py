"""How a blocking worker treats its handler. Its asyncio twin has the same names."""

import inspect

from shardkv.errors import InvalidArgument
from shardkv.queues.termination import HandlerNotRun


class HandlerResults:
    """Refuses a handler that must be awaited."""

    def __init__(self, handler: object) -> None:
        if inspect.iscoroutinefunction(handler):
            raise _needs_asyncio()

    def complete(self, result: object, queue: str) -> None:
        if inspect.isawaitable(result):
            raise HandlerNotRun(_needs_asyncio())


def _needs_asyncio() -> InvalidArgument:
    return InvalidArgument("The handler of jobs must be awaited.", hint="Use the asyncio client for it.")
