"""Generated from layers/aio.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Literal, Protocol, TypeVar, TypeVarTuple, overload

from shardkv.units import Ttl
from shardkv.write_batch import Text, WriteBatch

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


class RawReader(Protocol):
    """The reads that clients, engines and transactions share."""

    _layer_state: dict[Any, Any]
    """What layers keep for as long as this client, engine or attempt lives. A key starts with the layer's name."""

    @overload
    def get(self, key: Text) -> bytes | None: ...
    @overload
    def get(self, key: Text, *, with_version: Literal[True]) -> tuple[bytes, int] | None: ...

    def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes | None]: ...

    def ttl(self, key: Text) -> float | None: ...

    def count(self, start: Text = ..., stop: Text | None = ..., *, prefix: Text | None = ...) -> int: ...

    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        limit: int | None = ...,
        reverse: bool = ...,
    ) -> Iterator[tuple[bytes, bytes]]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        limit: int | None = ...,
        reverse: bool = ...,
        keys_only: Literal[True],
    ) -> Iterator[bytes]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        limit: int | None = ...,
        reverse: bool = ...,
        with_version: Literal[True],
    ) -> Iterator[tuple[bytes, bytes, int]]: ...
    @overload
    def scan(
        self,
        start: Text = ...,
        stop: Text | None = ...,
        *,
        prefix: Text | None = ...,
        limit: int | None = ...,
        reverse: bool = ...,
        with_ttl: Literal[True],
    ) -> Iterator[tuple[bytes, bytes, float]]: ...

    def delete_range(
        self, start: Text = ..., stop: Text | None = ..., *, prefix: Text | None = ..., limit: int | None = ...
    ) -> int: ...


class RawTransaction(RawReader, Protocol):
    """One attempt of a transaction."""

    _is_retry: bool
    """Whether an earlier attempt has met a conflict."""
    _timeout_s: float
    """The timeout of its commit."""
    _late_conditions: dict[bytes, Callable[[], int | None]]
    """By key: a function that the commit calls. It returns the version that the key must have, or None for any."""

    @property
    def _store(self) -> RawStore:
        """Its client or engine. Calls on that are not part of the transaction."""

    def put(self, key: Text, value: Text, *, ttl: Ttl | None = ..., keep_ttl: bool = ...) -> None: ...

    def put_many(self, mapping: Mapping[bytes, Text]) -> None: ...

    def delete(self, *keys: Text) -> None: ...

    def add(self, key: Text, by: int = ...) -> None: ...


class RawStore(RawReader, Protocol):
    """A client or an engine."""

    _is_embedded: bool
    """True for an engine: no other process uses its keys."""

    def put(
        self, key: Text, value: Text, *, ttl: Ttl | None = ..., if_version: int | None = ..., if_absent: bool = ...
    ) -> int: ...

    def delete(self, key: Text, *, if_version: int | None = ...) -> bool: ...

    def write(
        self, batch: WriteBatch, *, if_versions: Mapping[bytes, int] | None = ..., atomic: bool = ...
    ) -> int | None: ...

    def transact(self, function: Callable[[RawTransaction, *Arguments], Result], /, *args: *Arguments) -> Result: ...


class RawClient(RawStore, Protocol):
    """A client."""

    def watch(self, key: Text | None = ..., **options: Any) -> Any: ...
