"""`Lock` and `AsyncLock`: locks shared by all programs that use a keyspace, or by all threads that use an engine.

A lock is stored as a key. The program that creates the key holds the lock until it deletes the key or the key expires.
The version of the key is the fencing number.

Invariant: only the holder deletes or extends the key, because its writes require the version of its previous write.
If the reply to an extension is lost, the holder reads that version: the value has a mark of its acquisition.
An extension keeps the size of the value, so that it works in a full keyspace.

Threads or tasks may share a lock object, so it remembers the acquisition of each. A call acts on the caller's own, even
if that has expired. A caller without one, such as a thread that only extends the lock, acts on the latest. In a forked
child, the acquisitions of the parent count as not held.

`_Lock` has the logic, as generators of `Calls`. `Lock` and `AsyncLock` make those calls, and hold the mutex.
waiting.py has the wait for a lock, and owner_lifetime.py says when an automatic extension ends.
"""

import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol, Self
from weakref import WeakKeyDictionary, ref
lazy import asyncio

from shardkv.base.units import DEFAULT_TIMEOUT_S, Ttl, plain_number, seconds_to_ms, to_seconds, to_timeout_s
from shardkv.errors import ClientClosed, ConditionFailed, InvalidArgument, LockLost, ShardKVError, StoreClosed
from shardkv.layers.contexts import before_lease_ends, context_of
from shardkv.locks.alarms import call_later
from shardkv.locks.blocks import LockBlock, is_inside_block
from shardkv.locks.calls import Calls, await_calls, make_calls
from shardkv.locks.owner_lifetime import LockReference
from shardkv.locks.waiting import LockWaiter, WaitPrimitives, WantedLock, holder_value
from shardkv.public import public
from shardkv.write_batch import Text, pack_text

EXTEND_TIMEOUT_S = 30.0
"""The timeout of an automatic extension. A lock with a long TTL then has time for further tries."""

log = logging.getLogger("shardkv.locks")


class _Store[Number, Flag, Seconds](Protocol):
    """The methods of a client or an engine that a lock uses."""

    def put(
        self, key: Text, value: Any, *, ttl: float | None = ..., if_version: int | None = ..., if_absent: bool = ...
    ) -> Number: ...

    def delete(self, key: Text, *, if_version: int | None = ...) -> Flag: ...

    def ttl(self, key: Text) -> Seconds: ...


class _Acquisition:
    """One acquisition of a lock. With `fence` 0, it stands for a lock that is not held."""

    def __init__(self, fence: int, mutex: Any, mark: str = "") -> None:
        self.fence = fence
        self.mark = mark
        self.version = fence
        """Version of the key after this holder's last write; 0: not held."""
        self.is_in_doubt = False
        """Whether an extension without a reply may have replaced that version, or may still do so."""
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

    def is_certain(self) -> bool:
        """Return whether this process certainly holds it now."""
        return self.is_wanted and self.pid == os.getpid() and time.monotonic() < self.until


class _Lock[Store: _Store[Any, Any, Any]]:
    """The common part of `Lock` and `AsyncLock`."""

    def __init__(
        self,
        store: Store,
        name: Text,
        *,
        ttl: Ttl,
        wait: float | None,
        auto_extend: bool | None = None,
        timeout: float | None = None,
    ) -> None:
        if not seconds_to_ms(ttl):
            raise InvalidArgument("A lock needs a TTL, or a holder that crashes would hold it forever.")
        wait = plain_number(wait)
        if wait is not None and (isinstance(wait, bool) or not isinstance(wait, int | float) or not wait >= 0):
            raise InvalidArgument(f"`wait` must be a number of seconds >= 0, got {wait!r}.")
        self.name = name
        self._label = repr(name if isinstance(name, str) else bytes(name).decode(errors="backslashreplace"))
        self.ttl = to_seconds(ttl)
        self._store = store
        self._wait = wait
        self._auto_extend = auto_extend
        self._timeout: dict[str, Any] = {} if timeout is None else {"timeout": to_timeout_s(timeout, DEFAULT_TIMEOUT_S)}
        self._latest = _Acquisition(0, None)
        self._by_caller: WeakKeyDictionary[object, _Acquisition] = WeakKeyDictionary()
        self._blocks: list[object] = []
        """The callers that are in a `with` block, the oldest first."""
        self._block_of: dict[_Acquisition, LockBlock] = {}
        self._creator = ref(self._caller())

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

    def _acquiring(self, primitives: WaitPrimitives) -> Calls[int]:
        """Implement `acquire`."""
        if self._if_ours(self._own()).version:
            raise InvalidArgument(f"The lock {self._label} is held by this object already.", hint="Release it first.")
        wanted = WantedLock(name=self.name, label=self._label, ttl=self.ttl, wait=self._wait, options=self._timeout)
        waiter = LockWaiter(self._store, wanted, primitives, is_nested=is_inside_block(self._identity()))
        version, written_at = yield from waiter.acquire()
        held = self._by_caller[self._caller()] = _Acquisition(version, self._new_mutex(), waiter.mark)
        held.until = written_at + self.ttl
        self._latest = held
        if self._auto_extend:
            self._start_extending(held)
        return version

    def _enter_block(self) -> None:
        """Start the `with` block of the caller's new acquisition."""
        self._blocks.append(self._caller())
        held = self._acquisition()
        self._block_of[held] = LockBlock(self._identity(), held.is_certain)
        if self._auto_extend is None:
            self._start_extending(held)

    def _extending(self, held: _Acquisition, ttl: float, timeout: dict[str, Any]) -> Calls[None]:
        """Implement `extend`. Requires `held.mutex`."""
        with self._as_holder(held):
            started_at = time.monotonic()
            put = partial(self._store.put, self.name, holder_value(self._store, held.mark), ttl=ttl, **timeout)
            try:
                held.version = yield from self._writing(held, put, timeout)
            except BaseException:
                held.is_in_doubt, held.until = True, min(held.until, started_at + ttl)
                raise
            held.is_in_doubt, held.until = False, started_at + ttl

    def _writing(self, held: _Acquisition, write: Callable[..., Any], timeout: dict[str, Any]) -> Calls[Any]:
        """Write with the holder's version, ahead of the client's other calls. Raises ConditionFailed."""
        with before_lease_ends(held.until):
            while True:
                try:
                    return (yield partial(write, if_version=held.version))
                except ConditionFailed:
                    if not (yield from self._catching_up(held, timeout)):
                        raise

    def _catching_up(self, held: _Acquisition, timeout: dict[str, Any]) -> Calls[bool]:
        """Adopt the version of an extension that had no reply, and return whether there is one. Requires the mutex."""
        if not (held.is_in_doubt and held.version):
            return False
        without_codec: Any = getattr(self._store, "_raw", self._store)
        row = yield partial(without_codec.get, self.name, with_version=True, **timeout)
        if row is None or row[1] == held.version or held.mark.encode() not in row[0]:
            return False
        held.version = row[1]
        return True

    def _extending_if_due(self, held: _Acquisition) -> Calls[None]:
        """Implement an automatic extension. Requires `held.mutex`."""
        with self._in_background(held):
            if self._is_extension_due(held):
                yield from self._extending(held, self.ttl, self._extension_timeout())

    def _releasing(self, held: _Acquisition) -> Calls[None]:
        """Implement `release`. Requires `held.mutex`."""
        held.released = True
        held.stop_extending()
        with self._as_holder(held):
            yield from self._writing(held, partial(self._store.delete, self.name, **self._timeout), self._timeout)
        held.version = 0
        if wakeups := context_of(self._store).lock_wakeups:
            wakeups.on_release(pack_text(self.name, "key"))

    def _identity(self) -> tuple[object, bytes, object]:
        """Return what a caller's objects of this lock have in common. Another client counts as another program."""
        return id(self._store), pack_text(self.name, "key"), self._caller()

    def _require_version(self, held: _Acquisition, version: int) -> None:
        """Raise LockLost unless `held` wrote this version of the key. Each of its writes replaces the one before."""
        with self._as_holder(held) as latest:
            if not held.fence <= version <= latest:
                raise self._not_extended()

    def _start_extending(self, held: _Acquisition) -> None:
        raise NotImplementedError

    def _until_extension_s(self, held: _Acquisition) -> float:
        """Return the time until the next automatic extension: after a third of the TTL, or soon after a failure."""
        return max(held.until - time.monotonic() - self.ttl * 2 / 3, self.ttl / 30)

    def _is_extension_due(self, held: _Acquisition) -> bool:
        return held.is_wanted and held.until - time.monotonic() < self.ttl * 0.7

    def _extension_timeout(self) -> dict[str, Any]:
        """Return a timeout that allows another try before `check` fails. It is fixed, so extensions share windows."""
        return {"timeout": min(self.ttl / 2, EXTEND_TIMEOUT_S)} if context_of(self._store).takes_timeouts else {}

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

    def _exiting(self, held: _Acquisition, *, failed: bool) -> Calls[None]:
        """Release the lock at the end of a `with` block. Requires `held.mutex`.

        Raises LockLost if the lock was lost, unless the block `failed` anyway. Other errors are logged: a lock that
        could not be released expires.
        """
        held.released, ended_at = True, time.monotonic()
        self._block_of.pop(held, None)
        held.stop_extending()
        try:
            if held.version or held.loss:  # otherwise the block released it, or got LockLost
                yield from self._releasing(held)
        except ShardKVError as problem:
            held.version = 0
            if isinstance(problem, LockLost) and not failed:
                raise
            if self._auto_extend is not False and ended_at >= held.until and not failed:
                raise self._not_extended() from problem
            log.warning("lock_not_released name=%s expires_within_s=%g reason=%s", self._label, self.ttl, problem)


@public("shardkv")
class Lock(_Lock[_Store[int, object, float | None]]):
    """A lock with one holder at a time, among all programs that use its name. See `Client.lock`.

    A lock is as durable and available as any key. Only its holder can release or extend it. If it has expired, or an
    automatic extension has failed, the end of the block raises LockLost. Do not pass `fence` in `if_versions`, because
    each extension gives the key a new version.

    - A `with` block extends its lock automatically, unless you pass `auto_extend=False`. A lock from `acquire` expires
      after its `ttl`, unless you pass `auto_extend=True`.
    - LockHeld names the holder by its `client_name`, host and pid, also in `detail["holder"]`. A caller that has waited
      for 10 seconds logs `lock_still_held` with the holder, and again whenever its wait has doubled.
    - Automatic extension continues until you release the lock or close the client. It also ends once both the lock
      object and the thread or task that took the lock are gone; the client then logs `lock_abandoned`, and the lock
      expires. So keep the object if a helper task takes the lock.
    - Waiters get the lock in the order of their arrival, and hold no pooled connection. A dead or frozen waiter delays
      the others by about half a second. A caller whose `wait` is over takes a free lock out of turn, and so do all
      clients while the routers are unreachable. If you cancel a waiting call, the lock may remain held until it
      expires.
    - A lock is not reentrant. Inside its block, taking the same name through the same client raises LockHeld
      immediately, and entering the same object raises InvalidArgument.
    - Threads or tasks can share a lock object, and then take turns. The end of a block releases only what that block
      acquired. Any thread can call `extend` and `release` on behalf of the holder, but a forked child cannot.
    """

    def acquire(self) -> int:
        """Wait for the lock and take it; return the fencing number. Raises LockHeld when the time to wait is over."""
        return make_calls(self._acquiring(WaitPrimitives(sleep=time.sleep, new_event=threading.Event, loop=None)))

    def _start_extending(self, held: _Acquisition) -> None:
        def extend() -> None:
            stopped = threading.Event()
            pause_s: float | None = 0.0
            while pause_s is not None and not stopped.wait(min(pause_s, threading.TIMEOUT_MAX)):
                held.stop_extending = stopped.set  # an earlier release shows in `is_wanted`
                pause_s = step(held) if (step := weak_step()) else _abandoned(label, held)
                del step

        def start() -> None:
            threading.Thread(target=extend, name="shardkv-lock", daemon=True).start()

        weak_step = LockReference(self._extend_if_due)
        label = self._label
        held.stop_extending = call_later(self._until_extension_s(held), start)

    def _extend_if_due(self, held: _Acquisition) -> float | None:
        """Extend the lock if that is due. Return the time until the next call; None: there is none."""
        with held.mutex:
            make_calls(self._extending_if_due(held))
        return self._until_extension_s(held) if held.is_wanted else None

    def _confirm(self, version: int) -> None:
        """Raise LockLost unless this version of the key is the caller's."""
        held = self._acquisition()
        if version > held.version:
            with held.mutex:  # it may be that of an extension whose answer is on its way, or lost
                make_calls(self._catching_up(held, self._timeout))
        self._require_version(held, version)

    def extend(self, ttl: Ttl | None = None) -> None:
        """Hold the lock for `ttl` seconds from now, or for its own TTL. Raises LockLost if it has expired."""
        held, ttl = self._acquisition(), self.ttl if ttl is None else to_seconds(ttl)
        with held.mutex:
            make_calls(self._extending(held, ttl, self._timeout))

    def release(self) -> None:
        """Release the lock. Raises LockLost if it has expired."""
        held = self._acquisition()
        held.is_ending = True
        with held.mutex:
            make_calls(self._releasing(held))

    def __enter__(self) -> Self:
        self.acquire()
        self._enter_block()
        return self

    def __exit__(self, *failure: object) -> None:
        """Release what this block acquired. Raises LockLost if that has expired, unless the block failed anyway."""
        held = self._leave_block()
        held.is_ending = True
        with held.mutex:
            make_calls(self._exiting(held, failed=failure[0] is not None))


@public("shardkv")
class AsyncLock(_Lock[_Store[Awaitable[int], Awaitable[object], Awaitable[float | None]]]):
    """A `Lock` for asyncio programs. See `AsyncClient.lock`."""

    async def acquire(self) -> int:
        """Wait for the lock and take it; return the fencing number. Raises LockHeld when the time to wait is over."""
        primitives = WaitPrimitives(sleep=asyncio.sleep, new_event=_TaskEvent, loop=asyncio.get_running_loop())
        return await await_calls(self._acquiring(primitives))

    def _start_extending(self, held: _Acquisition) -> None:
        async def extend() -> None:
            while (pause_s := await step(held) if (step := weak_step()) else _abandoned(label, held)) is not None:
                del step
                await asyncio.sleep(pause_s)

        def start() -> None:
            held.stop_extending = loop.create_task(extend()).cancel

        weak_step = LockReference(self._extend_if_due, self._taker())
        label = self._label
        loop = asyncio.get_running_loop()
        held.stop_extending = loop.call_later(self._until_extension_s(held), start).cancel

    def _taker(self) -> ref[object] | None:
        """Return the task that takes the lock. None: there is none, so the thread counts.

        `wait_for` and `gather` run `acquire` as a task of its own, which ends at once. It acts for the task that has
        created this object.
        """
        task: Any = self._caller()
        code = getattr(task.get_coro(), "cr_code", None) if hasattr(task, "get_coro") else None
        if code is not type(self).acquire.__code__:
            return ref(task) if hasattr(task, "get_coro") else None
        creator = self._creator()
        return self._creator if creator is None or hasattr(creator, "get_coro") else None

    async def _extend_if_due(self, held: _Acquisition) -> float | None:
        """Extend the lock if that is due. Return the time until the next call; None: there is none."""
        async with held.mutex:
            await await_calls(self._extending_if_due(held))
        return self._until_extension_s(held) if held.is_wanted else None

    async def _confirm(self, version: int) -> None:
        """Raise LockLost unless this version of the key is the caller's."""
        held = self._acquisition()
        if version > held.version:
            async with held.mutex:  # it may be that of an extension whose answer is on its way, or lost
                await await_calls(self._catching_up(held, self._timeout))
        self._require_version(held, version)

    async def extend(self, ttl: Ttl | None = None) -> None:
        """Hold the lock for `ttl` seconds from now, or for its own TTL. Raises LockLost if it has expired."""
        # If the caller is cancelled, the release still needs the new version.
        await asyncio.shield(self._extend(self._acquisition(), self.ttl if ttl is None else to_seconds(ttl)))

    async def _extend(self, held: _Acquisition, ttl: float) -> None:
        async with held.mutex:
            await await_calls(self._extending(held, ttl, self._timeout))

    async def release(self) -> None:
        """Release the lock. Raises LockLost if it has expired."""
        held = self._acquisition()
        held.is_ending = True
        async with held.mutex:
            await await_calls(self._releasing(held))

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._enter_block()
        return self

    async def __aexit__(self, *failure: object) -> None:
        """Release what this block acquired. Raises LockLost if that has expired, unless the block failed anyway."""
        held = self._leave_block()
        held.is_ending = True
        async with held.mutex:
            await await_calls(self._exiting(held, failed=failure[0] is not None))

    def _caller(self) -> object:
        try:
            return asyncio.current_task() or threading.current_thread()
        except RuntimeError:  # `fence` is read outside of the event loop
            return threading.current_thread()

    def _new_mutex(self) -> Any:
        return asyncio.Lock()


class _TaskEvent:
    """An event of asyncio whose wait has a timeout, like that of a thread."""

    def __init__(self) -> None:
        self._done = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        if not self._done.done() and not self._done.get_loop().is_closed():
            self._done.set_result(None)

    async def wait(self, seconds: float) -> None:
        await asyncio.wait([self._done], timeout=seconds)


def _abandoned(label: str, held: _Acquisition) -> Any:
    """Report the end of an automatic extension, and return None as its next pause."""
    if held.is_wanted:
        log.warning("lock_abandoned name=%s reason=its object and its thread or task are gone, so it expires", label)
