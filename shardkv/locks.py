"""`Lock` and `AsyncLock`: locks shared by all programs that use a keyspace, or by all threads that use an engine.

A lock is stored as a key. The program that creates the key holds the lock until it deletes the key or the key expires.
The version of the key is the fencing number.

Invariant: only the holder deletes or extends the key, because its writes require the version of its previous write.

Threads or tasks may share a lock object, so it remembers the acquisition of each. A call acts on the caller's own, even
if that has expired. A caller without one, such as a thread that only extends the lock, acts on the latest. In a forked
child, the acquisitions of the parent count as not held.

A waiter pauses twice, and then watches the key. It sleeps until the key is deleted or its TTL is over. Without a watch,
as in an engine or during an upgrade, it keeps polling.
"""

from __future__ import annotations

import logging
import math
import os
import random
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Generic, Protocol, Self, TypeVar
from weakref import WeakKeyDictionary

from shardkv.errors import ClientClosed, ConditionFailed, InvalidArgument, LockHeld, LockLost, ShardKVError, StoreClosed
from shardkv.units import DEFAULT_TIMEOUT_S, Ttl, seconds_to_ms, to_seconds, to_timeout_s
from shardkv.value_codec import LockValue
from shardkv.write_batch import Text

PAUSE_INITIAL_S = 0.005
PAUSE_MAX_S = 0.25
PAUSES_BEFORE_WATCH = 2
WATCH_KEEP_S = 10
WATCH_TIMEOUT_S = 2.0
EXTEND_TIMEOUT_S = 30.0
"""Of an automatic extension. It is long, because one with an unknown outcome loses the lock."""

_WATCH_ERRORS = ShardKVError, UnicodeError
"""After these a waiter polls. With `decode_responses`, a name that is not text cannot be decoded."""

log = logging.getLogger(__name__)

Number = TypeVar("Number", covariant=True)
Flag = TypeVar("Flag", covariant=True)
Seconds = TypeVar("Seconds", covariant=True)


class _Store(Protocol[Number, Flag, Seconds]):
    """The methods of a client or an engine that a lock uses."""

    def put(
        self, key: Text, value: Any, *, ttl: float | None = ..., if_version: int | None = ..., if_absent: bool = ...
    ) -> Number: ...

    def delete(self, key: Text, *, if_version: int | None = ...) -> Flag: ...

    def ttl(self, key: Text) -> Seconds: ...


Store = TypeVar("Store")


class _Acquisition:
    """One acquisition of a lock. With `fence` 0, it stands for a lock that is not held."""

    def __init__(self, fence: int, mutex: Any) -> None:
        self.fence = fence
        self.version = fence
        """Version of the key after this holder's last write; 0: not held."""
        self.mutex = mutex
        """Held during each write, because the next one needs its version."""
        self.released = False
        """Whether a release was tried, or its block has ended."""
        self.pid = os.getpid()
        self.until = 0.0
        """The time (monotonic) until which it is certainly held."""
        self.loss: LockLost | None = None
        """What an automatic extension has found, until the program was told."""
        self.stop_extending: Callable[[], object] = lambda: None
        self.is_ending = False
        """Set before a release waits for `mutex`: if that wait is interrupted, the lock must still expire."""

    @property
    def is_wanted(self) -> bool:
        return bool(self.version) and not self.is_ending


class _Sleep:
    """The sleep of a waiter that watches the key. `ttl`: of the key, None if it was gone already."""

    def __init__(self, ttl: float | None, deadline: float) -> None:
        self._until, self._deadline = time.monotonic() + (ttl or 0), deadline

    @property
    def left_s(self) -> float:
        return min(self._until, self._deadline) - time.monotonic()

    def on_events(self, events: Sequence[Any]) -> None:
        """Sleep on only while the last event shows a holder: the same one, or a waiter that was faster."""
        if events:
            ttl = events[-1].ttl
            self._until = 0.0 if ttl in (None, math.inf) else time.monotonic() + ttl


class _Lock(Generic[Store]):
    """The common part of `Lock` and `AsyncLock`."""

    def __init__(
        self,
        store: Store,
        name: Text,
        *,
        ttl: Ttl,
        wait: float | None,
        auto_extend: bool = False,
        timeout: float | None = None,
    ) -> None:
        if not seconds_to_ms(ttl):
            raise InvalidArgument("A lock needs a TTL, or a holder that crashes would hold it forever.")
        if wait is not None and (isinstance(wait, bool) or not isinstance(wait, int | float) or not wait >= 0):
            raise InvalidArgument(f"`wait` must be a number of seconds >= 0, got {wait!r}.")
        self.name = name
        self._label = repr(name if isinstance(name, str) else bytes(name).decode(errors="backslashreplace"))
        self.ttl = to_seconds(ttl)
        self._store = store
        self._wait = wait
        self._auto_extend = auto_extend
        self._watch: Any = getattr(store, "watch", None)
        """The method of a client. An engine has none, and its calls take no timeout."""
        self._timeout: dict[str, Any] = {} if timeout is None else {"timeout": to_timeout_s(timeout, DEFAULT_TIMEOUT_S)}
        self._latest = _Acquisition(0, None)
        self._by_caller: WeakKeyDictionary[object, _Acquisition] = WeakKeyDictionary()
        self._blocks: list[object] = []
        """The callers that are in a `with` block, the oldest first."""

    @property
    def fence(self) -> int:
        """Fencing number of the caller's acquisition, greater than that of any earlier holder. 0: never held."""
        return (self._own() or self._latest).fence

    def check(self) -> None:
        """Raise LockLost if the lock is not held, or may have expired. It sends no request."""
        held = self._acquisition()
        with self._as_holder(held):
            if time.monotonic() >= held.until:
                raise self._not_extended()

    def _not_extended(self) -> LockLost:
        return LockLost(
            f"The lock {self._label} was not extended in time. Another program may have held it.",
            hint="Use a longer ttl.",
        )

    def _caller(self) -> object:
        return threading.current_thread()

    def _new_mutex(self) -> Any:
        return threading.RLock()

    def _own(self) -> _Acquisition | None:
        """Return the caller's acquisition, unless the caller is done with it."""
        caller = self._caller()
        own = self._by_caller.get(caller)
        return own if own and (own.version or not own.released or caller in self._blocks) else None

    def _acquisition(self) -> _Acquisition:
        """Return the acquisition that `extend` and `release` act on."""
        return self._if_ours(self._own() or self._latest)

    def _if_ours(self, held: _Acquisition | None) -> _Acquisition:
        """Return `held` if this process acquired it, else one that is not held."""
        return held if held and held.fence and held.pid == os.getpid() else _Acquisition(0, self._new_mutex())

    def _leave_block(self) -> _Acquisition:
        """Return the acquisition of the block that ends.

        Some frameworks end a block in another thread or task than the one that entered it. That counts as the oldest
        block: only the newest can still hold the lock, which is then released when all have ended.
        """
        for caller in (self._caller(), *self._blocks):
            with suppress(ValueError):
                self._blocks.remove(caller)
                return self._if_ours(self._by_caller.get(caller))
        return self._acquisition()

    def __repr__(self) -> str:
        state = f"held, fence {self.fence}" if self._acquisition().version else "not held"
        return f"<{type(self).__name__} {self._label}: {state}>"

    def _deadline(self) -> float:
        return math.inf if self._wait is None else time.monotonic() + self._wait

    def _retry_pauses(self, deadline: float) -> Iterator[float]:
        """Yield the pause after each failed attempt. Raises LockHeld when the wait is over."""
        if self._if_ours(self._own()).version:
            raise InvalidArgument(f"The lock {self._label} is held by this object already.", hint="Release it first.")
        pause_s = PAUSE_INITIAL_S
        while True:
            remaining_s = deadline - time.monotonic()
            yield min(pause_s * (0.5 + random.random() / 2), max(remaining_s, 0.0))
            if time.monotonic() >= deadline:
                raise LockHeld(
                    f"The lock {self._label} is held by another program and was not released within {self._wait:g} s."
                )
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def _set_acquired(self, version: int, started_at: float) -> bool:
        """Record the version of the new key. Returns False if the lock may have expired before the answer arrived."""
        if time.monotonic() - started_at >= self.ttl:
            return False
        held = self._by_caller[self._caller()] = _Acquisition(version, self._new_mutex())
        held.until, self._latest = started_at + self.ttl, held
        if self._auto_extend:
            self._start_extending(held)
        return True

    def _watch_options(self, attempt: int, deadline: float) -> dict[str, Any] | None:
        """Return the arguments of `watch`, if it is time to start one after this failed attempt."""
        left_s = deadline - time.monotonic()
        if attempt != PAUSES_BEFORE_WATCH or self._watch is None or left_s <= 0:
            return None
        return {"keys_only": True, "keep": WATCH_KEEP_S, "timeout": min(left_s, WATCH_TIMEOUT_S)}

    def _start_extending(self, held: _Acquisition) -> None:
        raise NotImplementedError

    def _until_extension_s(self, held: _Acquisition) -> float:
        """Return the time until the next automatic extension: after a third of the TTL, or soon after a failure."""
        return max(held.until - time.monotonic() - self.ttl * 2 / 3, self.ttl / 30)

    def _is_extension_due(self, held: _Acquisition) -> bool:
        return held.is_wanted and held.until - time.monotonic() < self.ttl * 0.7

    def _extension_timeout(self, held: _Acquisition) -> dict[str, Any]:
        left_s = max(held.until - time.monotonic(), self.ttl / 3)
        return {} if self._watch is None else {"timeout": min(left_s, EXTEND_TIMEOUT_S)}

    @contextmanager
    def _in_background(self, held: _Acquisition) -> Iterator[None]:
        """Extend the lock in this block, and keep a loss for the program."""
        try:
            yield
        except LockLost as loss:
            held.loss = loss
        except ShardKVError as problem:
            log.warning("lock_not_extended name=%s reason=%s", self._label, problem)
            if isinstance(problem, ClientClosed | StoreClosed):
                held.stop_extending()

    def _check_expires(self, ttl: float | None) -> None:
        """Raise InvalidArgument for a key that never expires: it is not a lock, and waiting for it would never end."""
        if ttl == math.inf:
            raise InvalidArgument(
                f"The key {self._label} never expires, so it is not a lock.", hint="Use another name for the lock."
            )

    @contextmanager
    def _as_holder(self, held: _Acquisition) -> Iterator[int]:
        """Yield the version that the key must have. Raises LockLost if it has another one, or the lock is not held."""
        if not held.version:
            loss, held.loss = held.loss, None
            raise loss or LockLost(f"The lock {self._label} is not held by this object.")
        try:
            yield held.version
        except ConditionFailed:
            held.version = 0
            raise LockLost(
                f"The lock {self._label} expired before it was released or extended. Another program may have held it.",
                hint="Use a longer ttl, or extend the lock while you work.",
            ) from None

    @contextmanager
    def _at_exit(self, held: _Acquisition, *, failed: bool) -> Iterator[None]:
        """Release the lock in this block, at the end of a `with` block.

        Raises LockLost if the lock was lost, unless the `with` block `failed` anyway. Other errors are logged: a lock
        that could not be released expires.
        """
        held.released, ended_at = True, time.monotonic()
        held.stop_extending()
        try:
            yield
        except ShardKVError as problem:
            held.version = 0
            if isinstance(problem, LockLost) and not failed:
                raise
            if self._auto_extend and ended_at >= held.until and not failed:
                raise self._not_extended() from problem
            log.warning("lock_not_released name=%s expires_within_s=%g reason=%s", self._label, self.ttl, problem)


class Lock(_Lock[_Store[int, object, float | None]]):
    """A lock with one holder at a time, among all programs that use its name. See `Client.lock`."""

    def acquire(self) -> int:
        """Wait for the lock and take it; return the fencing number. Raises LockHeld when the time to wait is over."""
        deadline, watch = self._deadline(), None
        try:
            for attempt, pause_s in enumerate(self._retry_pauses(deadline)):
                started_at = time.monotonic()
                try:
                    version = self._store.put(self.name, _holder(), ttl=self.ttl, if_absent=True, **self._timeout)
                    if self._set_acquired(version, started_at):
                        break
                    continue
                except ConditionFailed:
                    self._check_expires(ttl := self._store.ttl(self.name, **self._timeout))
                with suppress(*_WATCH_ERRORS):
                    if options := self._watch_options(attempt, deadline):
                        watch = self._watch(self.name, **options)
                        continue
                    if watch is not None:
                        sleep = _Sleep(ttl, deadline)
                        while (left_s := sleep.left_s) > 0:
                            sleep.on_events(watch.poll(left_s))
                        continue
                time.sleep(pause_s)
        finally:
            if watch is not None:
                watch.close()
        return self.fence

    def _start_extending(self, held: _Acquisition) -> None:
        def extend() -> None:
            while held.is_wanted and not stopped.wait(min(self._until_extension_s(held), threading.TIMEOUT_MAX)):
                with held.mutex, self._in_background(held):
                    if self._is_extension_due(held):
                        self._extend(held, self.ttl, self._extension_timeout(held))

        stopped = threading.Event()
        held.stop_extending = stopped.set
        threading.Thread(target=extend, name="shardkv-lock", daemon=True).start()

    def extend(self, ttl: Ttl | None = None) -> None:
        """Hold the lock for `ttl` seconds from now, or for its own TTL. Raises LockLost if it has expired."""
        held, ttl = self._acquisition(), self.ttl if ttl is None else to_seconds(ttl)
        with held.mutex:
            self._extend(held, ttl, self._timeout)

    def _extend(self, held: _Acquisition, ttl: float, timeout: dict[str, Any]) -> None:
        with self._as_holder(held) as version:
            started_at = time.monotonic()
            held.version = self._store.put(self.name, _holder(), ttl=ttl, if_version=version, **timeout)
            held.until = started_at + ttl

    def release(self) -> None:
        """Release the lock. Raises LockLost if it has expired."""
        held = self._acquisition()
        held.is_ending = True
        with held.mutex:
            self._release(held)

    def _release(self, held: _Acquisition) -> None:
        held.released = True
        held.stop_extending()
        with self._as_holder(held) as version:
            self._store.delete(self.name, if_version=version, **self._timeout)
        held.version = 0

    def __enter__(self) -> Self:
        self.acquire()
        self._blocks.append(self._caller())
        return self

    def __exit__(self, *failure: object) -> None:
        """Release what this block acquired. Raises LockLost if that has expired, unless the block failed anyway."""
        held = self._leave_block()
        held.is_ending = True
        with held.mutex, self._at_exit(held, failed=failure[0] is not None):
            if held.version or held.loss:  # otherwise the block released it, or got LockLost
                self._release(held)


class AsyncLock(_Lock[_Store[Awaitable[int], Awaitable[object], Awaitable[float | None]]]):
    """A `Lock` for asyncio programs. See `AsyncClient.lock`."""

    async def acquire(self) -> int:
        """Wait for the lock and take it; return the fencing number. Raises LockHeld when the time to wait is over."""
        import asyncio  # here, because it takes long to load, and blocking programs do not need it

        deadline, watch = self._deadline(), None
        try:
            for attempt, pause_s in enumerate(self._retry_pauses(deadline)):
                started_at = time.monotonic()
                try:
                    version = await self._store.put(self.name, _holder(), ttl=self.ttl, if_absent=True, **self._timeout)
                    if self._set_acquired(version, started_at):
                        break
                    continue
                except ConditionFailed:
                    self._check_expires(ttl := await self._store.ttl(self.name, **self._timeout))
                with suppress(*_WATCH_ERRORS):
                    if options := self._watch_options(attempt, deadline):
                        watch = await self._watch(self.name, **options)
                        continue
                    if watch is not None:
                        sleep = _Sleep(ttl, deadline)
                        while (left_s := sleep.left_s) > 0:
                            sleep.on_events(await watch.poll(left_s))
                        continue
                await asyncio.sleep(pause_s)
        finally:
            if watch is not None:
                await watch.close()
        return self.fence

    def _start_extending(self, held: _Acquisition) -> None:
        import asyncio

        async def extend() -> None:
            while held.is_wanted:
                await asyncio.sleep(self._until_extension_s(held))
                async with held.mutex:
                    with self._in_background(held):
                        if self._is_extension_due(held):
                            await self._write(held, self.ttl, self._extension_timeout(held))

        held.stop_extending = asyncio.get_running_loop().create_task(extend()).cancel

    async def extend(self, ttl: Ttl | None = None) -> None:
        """Hold the lock for `ttl` seconds from now, or for its own TTL. Raises LockLost if it has expired."""
        import asyncio

        # If the caller is cancelled, the release still needs the new version.
        await asyncio.shield(self._extend(self._acquisition(), self.ttl if ttl is None else to_seconds(ttl)))

    async def _extend(self, held: _Acquisition, ttl: float) -> None:
        async with held.mutex:
            await self._write(held, ttl, self._timeout)

    async def _write(self, held: _Acquisition, ttl: float, timeout: dict[str, Any]) -> None:
        with self._as_holder(held) as version:
            started_at = time.monotonic()
            held.version = await self._store.put(self.name, _holder(), ttl=ttl, if_version=version, **timeout)
            held.until = started_at + ttl

    async def release(self) -> None:
        """Release the lock. Raises LockLost if it has expired."""
        held = self._acquisition()
        held.is_ending = True
        async with held.mutex:
            await self._release(held)

    async def _release(self, held: _Acquisition) -> None:
        held.released = True
        held.stop_extending()
        with self._as_holder(held) as version:
            await self._store.delete(self.name, if_version=version, **self._timeout)
        held.version = 0

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._blocks.append(self._caller())
        return self

    async def __aexit__(self, *failure: object) -> None:
        """Release what this block acquired. Raises LockLost if that has expired, unless the block failed anyway."""
        held = self._leave_block()
        held.is_ending = True
        async with held.mutex:
            with self._at_exit(held, failed=failure[0] is not None):
                if held.version or held.loss:  # otherwise the block released it, or got LockLost
                    await self._release(held)

    def _caller(self) -> object:
        import asyncio

        try:
            return asyncio.current_task() or threading.current_thread()
        except RuntimeError:  # `fence` is read outside of the event loop
            return threading.current_thread()

    def _new_mutex(self) -> Any:
        import asyncio

        return asyncio.Lock()


def _holder() -> str:
    """Return the value of the key, which tells users who holds the lock."""
    return LockValue(f"{socket.gethostname()} pid {os.getpid()}")
