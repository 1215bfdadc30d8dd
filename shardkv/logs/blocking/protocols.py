"""Generated from logs/aio/protocols.py by `python -m tests.make_client`: change that file."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Literal, Protocol, Unpack, overload

from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.layers.contexts import AttemptContext, StoreContext
from shardkv.layers.keywords import RangeKeywords


class LogClient(Protocol):
    """The `_raw` of a client."""

    _layers: StoreContext

    def get(self, key: bytes, *, timeout: float | None) -> bytes | None: ...

    def get_many(self, keys: list[bytes], *, timeout: float | None) -> dict[bytes, bytes | None]: ...

    def put(self, key: bytes, value: bytes, *, if_absent: bool, timeout: float | None) -> int: ...

    @overload
    def scan(
        self, start: bytes, stop: bytes | None, *, timeout: float | None, **keywords: Unpack[RangeKeywords]
    ) -> Iterator[tuple[bytes, bytes]]: ...
    @overload
    def scan(
        self,
        start: bytes = ...,
        stop: bytes | None = ...,
        *,
        keys_only: Literal[True],
        timeout: float | None,
        **keywords: Unpack[RangeKeywords],
    ) -> Iterator[bytes]: ...
    @overload
    def scan(
        self, *, with_version: Literal[True], timeout: float | None, **keywords: Unpack[RangeKeywords]
    ) -> Iterator[tuple[bytes, bytes, int]]: ...

    def delete_range(self, start: bytes, stop: bytes, *, timeout: float | None) -> int: ...

    def transact[Result, *Arguments](
        self,
        function: Callable[[RawTransaction, *Arguments], Result],
        /,
        *args: *Arguments,
        timeout: float | None,
    ) -> Result: ...

    def watch(self, **options: Any) -> Any: ...

    def _has_loss(self, start: bytes, stop: bytes) -> bool: ...


class BufferedEntry(Protocol):
    """The result of `tx.append`."""

    def _stored_key(self) -> bytes: ...


class LogTransaction[In](Protocol):
    """A transaction as the program has it, so `append` encodes a value with the program's codec."""

    _layers: AttemptContext
    _step_lock: AbstractContextManager[Any]

    @property
    def _store(self) -> RawStore: ...

    def append(self, prefix: bytes, value: In) -> BufferedEntry: ...
