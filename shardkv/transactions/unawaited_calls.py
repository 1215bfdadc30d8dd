"""Finds work that a transaction's function has left for after the commit, which would then apply only a part of it."""

import gc
import inspect
import types
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from contextlib import AbstractAsyncContextManager
from functools import cached_property, partial, wraps
from itertools import islice
from typing import Any, cast

from shardkv.errors import InvalidArgument
from shardkv.layers.contexts import LazyScan
from shardkv.public import defining_module
from shardkv.transactions.attempt import Attempt

OBJECTS_MAX = 10_000
"""Objects that the search in an iterator visits. Its function comes long before the items of a large input."""
NESTING_MAX = 2
FIELDS_MAX = 16
"""A longer result is taken for rows that are all alike, so only the first one is searched for iterators."""
_PLAIN = frozenset({types.NoneType, bool, int, float, str, bytes})
_FOLLOWED = (Iterator, AsyncIterator, types.CellType, types.MethodType, partial, tuple, list, dict)
_LAYERS = ("shardkv.tables.", "shardkv.queues.", "shardkv.topics.")
OVERLAPPING_CALLS_MAX = 8
"""Each read that finishes checks all earlier ones, so thousands at once would cost the square of their number."""

Semaphore = Callable[[int], AbstractAsyncContextManager[None]]


class UnawaitedCalls:
    """The calls of an `AsyncTransaction` that its function may not have awaited."""

    semaphore: Semaphore
    """Set before the first call."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.is_first_slot_taken = False
        """Most functions make one call at a time, and so need no semaphore."""
        self._calls: list[tuple[Coroutine[Any, Any, Any], bool]] = []
        """Each coroutine, and whether it writes."""

    @cached_property
    def further_slots(self) -> AbstractAsyncContextManager[None]:
        """Limits the calls that overlap with the one in the first slot."""
        return self.semaphore(OVERLAPPING_CALLS_MAX - 1)

    @cached_property
    def turn(self) -> AbstractAsyncContextManager[None]:
        """Held by a write of a layer; see concurrent_calls.py."""
        return self.semaphore(1)

    def add(self, call: Coroutine[Any, Any, Any], *, writes: bool) -> None:
        self._forget_finished()
        self._calls.append((call, writes))

    def _forget_finished(self) -> None:
        while self._calls and inspect.getcoroutinestate(self._calls[-1][0]) == inspect.CORO_CLOSED:
            self._calls.pop()

    async def require_all(self) -> None:
        """Raise InvalidArgument for a call that has not started, or a write that has not finished."""
        self._forget_finished()
        if not (self._calls and self._missing()):
            return
        await _next_tick()  # a task that was just created or cancelled has not run yet
        if missing := self._missing():
            self._attempt.has_ended = True  # a function that catches the error must not commit the rest
            for call in missing:
                if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                    call.close()
            raise InvalidArgument(
                f"The call tx.{cast(Any, missing[0]).__name__}() was not awaited. Nothing was written.",
                hint="Add the missing `await`. Only put, put_many, delete, add and abort need none.",
            )

    def _missing(self) -> list[Coroutine[Any, Any, Any]]:
        states = ((call, writes, inspect.getcoroutinestate(call)) for call, writes in self._calls)
        return [
            call
            for call, writes, state in states
            if state == inspect.CORO_CREATED or (writes and state != inspect.CORO_CLOSED)
        ]


@types.coroutine
def _next_tick() -> Generator[None]:
    yield


def awaited[Method: Callable[..., Coroutine[Any, Any, Any]]](*, writes: bool) -> Callable[[Method], Method]:
    """Decorate a method of `AsyncTransaction`, so that `UnawaitedCalls` tracks each call and limits overlaps."""

    def decorate(method: Method) -> Method:
        @wraps(method)
        async def in_a_slot(tx: Any, /, *args: Any, **kwargs: Any) -> Any:
            unawaited: UnawaitedCalls = tx._unawaited
            if unawaited.is_first_slot_taken:
                async with unawaited.further_slots:
                    return await method(tx, *args, **kwargs)
            unawaited.is_first_slot_taken = True
            try:
                return await method(tx, *args, **kwargs)
            finally:
                unawaited.is_first_slot_taken = False

        @wraps(method)
        def call(tx: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            coroutine = in_a_slot(tx, *args, **kwargs)
            tx._unawaited.add(coroutine, writes=writes)
            return coroutine

        return cast(Method, inspect.markcoroutinefunction(call))  # for mocks with a `spec`

    return decorate


def refuse_lazy(result: object, tx: Any, depth: int = 0) -> None:
    """Raise InvalidArgument if `result` is or contains an iterator that would use the transaction `tx`.

    Other iterators, such as a `zip` of lists, work after the commit. To run it would not tell, since it may be endless.
    """
    if type(result) in _PLAIN:
        return
    if isinstance(result, (tuple, list, dict)):
        if depth < NESTING_MAX:
            items = result.values() if isinstance(result, dict) else result
            for item in islice(items, 1 if len(result) > FIELDS_MAX else None):
                if type(item) not in _PLAIN:
                    refuse_lazy(item, tx, depth + 1)
    elif isinstance(result, (Iterator, AsyncIterator)) and _uses(result, tx):
        what = "scan" if isinstance(result, LazyScan) else f"{type(result).__name__} object"
        raise InvalidArgument(
            f"The function of this transaction returned a lazy {what} that uses `tx`, "
            "which would run too late. Nothing was written.",
            hint="Pass it to `list`, or use a `for` or `async for` loop.",
        )
    elif depth < NESTING_MAX and hasattr(type(result), "__dataclass_fields__"):
        refuse_lazy(gc.get_referents(result), tx, depth)  # unlike `getattr`, it runs none of the program's code


def _uses(iterator: object, tx: Any) -> bool:
    seen = {id(iterator)}
    queue = deque[Any]([iterator])
    while queue:
        thing = queue.popleft()
        if isinstance(thing, LazyScan):
            if thing._will_read(tx._layers):
                return True
        elif type(thing) is type(tx) and thing._layers is tx._layers:  # tables and queues have a copy of `tx`
            return True
        elif len(seen) < OBJECTS_MAX:
            for part in _parts_of(thing):
                if gc.is_tracked(part) and id(part) not in seen:
                    seen.add(id(part))
                    queue.append(part)
    return False


def _parts_of(thing: object) -> list[object]:
    """Return what an iterator can reach through `thing`. It leaves out globals, which lead to the whole program."""
    if isinstance(thing, types.FunctionType):
        return [thing.__closure__, thing.__defaults__, thing.__kwdefaults__]
    if isinstance(thing, types.MethodType):
        return [thing.__func__, thing.__self__, *getattr(thing.__self__, "__dict__", {}).values()]
    if isinstance(thing, _FOLLOWED):
        return gc.get_referents(thing)
    if str(defining_module(type(thing))).startswith(_LAYERS):
        return [getattr(thing, "_tx", None), getattr(thing, "_reader", None)]
    return []
