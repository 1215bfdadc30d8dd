"""Lets programs write `async with db.snapshot()` as well as `await db.snapshot()`."""

from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import Any


class AwaitableContext[Opened: AbstractAsyncContextManager[Any]]:
    """Await it to get the object, or use it in `async with`, which also closes the object."""

    def __init__(self, coroutine: Coroutine[Any, Any, Opened]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, Opened]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Opened:
        self._opened = await self._coroutine
        return self._opened

    async def __aexit__(self, *error: Any) -> None:
        await self._opened.__aexit__(*error)


def awaitable_context[**Arguments, Opened: AbstractAsyncContextManager[Any]](
    method: Callable[Arguments, Coroutine[Any, Any, Opened]],
) -> Callable[Arguments, AwaitableContext[Opened]]:
    @wraps(method)
    def wrapper(*args: Arguments.args, **kwargs: Arguments.kwargs) -> AwaitableContext[Opened]:
        return AwaitableContext(method(*args, **kwargs))

    return wrapper
