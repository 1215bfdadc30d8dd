"""What a store or a transaction declares to its layers, and keeps for them. Each has its context in `_layers`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from math import inf
from typing import Any, Protocol, cast

from shardkv.limits import DEFAULT_LIMITS

IS_BOOKKEEPING = ContextVar("shardkv_bookkeeping", default=False)


@contextmanager
def bookkeeping() -> Iterator[None]:
    """Mark a layer's own writes. If they outdate a running attempt, that is no fault of its function."""
    token = IS_BOOKKEEPING.set(True)
    try:
        yield
    finally:
        IS_BOOKKEEPING.reset(token)


LEASE_ENDS_AT = ContextVar("shardkv_lease_ends_at", default=inf)


@contextmanager
def before_lease_ends(ends_at: float) -> Iterator[None]:
    """Mark calls that are useless after this `time.monotonic()`. They pass a burst that would keep them too long."""
    outer = LEASE_ENDS_AT.get()
    LEASE_ENDS_AT.set(ends_at)
    try:
        yield
    finally:
        LEASE_ENDS_AT.set(outer)  # `reset` fails if the collector closes a coroutine, in another context


class LockWakeups(Protocol):
    """Wakes the waiters for a lock without a watch, which is possible if all of them are in one process."""

    def pause(self, waiter: bytes, seconds: float) -> None:
        """Sleep for this long, or until the waiter's turn."""

    def on_release(self, key: bytes) -> None:
        """Wake the first waiter of a lock."""


@dataclass(kw_only=True, eq=False)
class _StateKeeper:
    _states: dict[object, Any] = field(default_factory=dict, init=False)

    def state[State](self, kind: Callable[[], State]) -> State:
        """Return the one object of a layer's class `kind` that lives as long as this context. Any thread may call."""
        if kind not in self._states:
            self._states.setdefault(kind, kind())
        return cast(State, self._states[kind])


@dataclass(kw_only=True, eq=False)
class StoreContext(_StateKeeper):
    """The context of a client or an engine. The defaults describe a store that has only the plain methods."""

    is_embedded: bool = False
    """No other process uses its keys, and a call costs no round trip."""
    can_watch: bool = False
    """Whether the store has the `watch` of a client."""
    can_move: bool = False
    """Whether the store has the `_move` of a client."""
    can_follow: bool = False
    """Whether the store has the `_follow` of a client."""
    is_range: Callable[[], bool] = field(default=bool)
    """Returns whether it knows that its keyspace is partitioned by range. Only a hint: that can change."""
    takes_timeouts: bool = False
    """Whether the store's calls take `timeout`."""
    orders_lock_waiters: bool = False
    """Whether the store has `_ask_lock_position`."""
    trace_parent: Callable[[], str] = field(default=str)
    """Returns the W3C `traceparent` of the current span; empty without tracing."""
    lock_wakeups: LockWakeups | None = None
    key_bytes_max: int = DEFAULT_LIMITS.key_bytes_max
    client_name: str = ""
    """Empty: that of the program."""


@dataclass(kw_only=True, eq=False)
class AttemptContext(_StateKeeper):
    """The context of one attempt of a transaction."""

    required_versions: dict[bytes, int] = field(default_factory=dict)
    """Keys that a layer has read outside the attempt. If one has another version at the commit, that is a conflict."""
    on_conflict: list[Callable[[], object]] = field(default_factory=list)
    """Called when the attempt has ended with a conflict, whether or not another follows."""
    preparations: list[Callable[[Any], Any]] = field(default_factory=list)
    """Called with the raw transaction ahead of `before_commit`. They may make requests; asyncio awaits them."""
    before_commit: list[Callable[[], object]] = field(default_factory=list)
    """Called when the commit starts. They may still write."""
    commit_with: Callable[[Any], Any] | None = None
    """Set by a log. It gets a function that runs `Attempt.commit_to_log`, and calls that instead of the commit."""


class LazyScan:
    """Base of the iterators that may read through a transaction, so that it can refuse to commit before they have."""

    def _will_read(self, context: AttemptContext) -> bool:
        """Return whether its remaining rows need the attempt that has this context."""
        raise NotImplementedError


def context_of(store: object) -> StoreContext:
    """Return the context of a store that may be a program's own wrapper or mock, which declares nothing."""
    context = getattr(store, "_layers", None)
    return context if isinstance(context, StoreContext) else StoreContext()
