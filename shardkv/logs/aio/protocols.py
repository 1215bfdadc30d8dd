"""The methods that a log uses of a client and a transaction. Their own classes document them.

The protocols in `shardkv.layers` do not serve, because they also describe an engine, whose calls have no `timeout`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any, Literal, Protocol, Unpack, overload

from shardkv.layers.aio import AsyncRawStore, AsyncRawTransaction
from shardkv.layers.contexts import AttemptContext, StoreContext
from shardkv.layers.keywords import RangeKeywords


class AsyncLogClient(Protocol):
    """The `_raw` of a client."""

    _layers: StoreContext

    async def get(self, key: bytes, *, timeout: float | None) -> bytes | None: ...

    async def get_many(self, keys: list[bytes], *, timeout: float | None) -> dict[bytes, bytes | None]: ...

    async def put(self, key: bytes, value: bytes, *, if_absent: bool, timeout: float | None) -> int: ...

    @overload
    def scan(
        self, start: bytes, stop: bytes | None, *, timeout: float | None, **keywords: Unpack[RangeKeywords]
    ) -> AsyncIterator[tuple[bytes, bytes]]: ...
    @overload
    def scan(
        self,
        start: bytes = ...,
        stop: bytes | None = ...,
        *,
        keys_only: Literal[True],
        timeout: float | None,
        **keywords: Unpack[RangeKeywords],
    ) -> AsyncIterator[bytes]: ...
    @overload
    def scan(
        self, *, with_version: Literal[True], timeout: float | None, **keywords: Unpack[RangeKeywords]
    ) -> AsyncIterator[tuple[bytes, bytes, int]]: ...

    async def delete_range(self, start: bytes, stop: bytes, *, timeout: float | None) -> int: ...

    async def transact[Result, *Arguments](
        self,
        function: Callable[[AsyncRawTransaction, *Arguments], Awaitable[Result]],
        /,
        *args: *Arguments,
        timeout: float | None,
    ) -> Result: ...

    async def watch(self, **options: Any) -> Any: ...

    async def _has_loss(self, start: bytes, stop: bytes) -> bool: ...


class BufferedEntry(Protocol):
    """The result of `tx.append`."""

    def _stored_key(self) -> bytes: ...


class AsyncLogTransaction[In](Protocol):
    """A transaction as the program has it, so `append` encodes a value with the program's codec."""

    _layers: AttemptContext
    _step_lock: AbstractContextManager[Any]

    @property
    def _store(self) -> AsyncRawStore: ...

    def append(self, prefix: bytes, value: In) -> BufferedEntry: ...
