"""`LockWaiter`: one call of `acquire`, for `Lock` and `AsyncLock` alike.

A waiter asks for its position in the lock's queue (queues.py), and tries to create the key only when it is first,
or its time is over. It never writes to a key that is held. Without an answer from the queue,
it counts as first.

It pauses twice, and then watches the key: it sleeps until it is first, or the TTL is over. A watch takes no
connection from the pool. Without a watch, it keeps polling. An engine wakes it directly.

Of the threads or tasks of one client, only the first few wait like that. The others stand in a line behind them and
send nothing, so the cost of a handover does not grow with their number.
"""

import logging
import math
import os
import random
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from shardkv.base.backoff import backoff_s
from shardkv.base.this_program import signature
from shardkv.base.units import printable_value
from shardkv.errors import ConditionFailed, InvalidArgument, LockHeld, ShardKVError
from shardkv.layers.contexts import context_of
from shardkv.locks.calls import Calls
from shardkv.locks.queues import ASK_INTERVAL_S
from shardkv.value_codec import LockValue
from shardkv.write_batch import Text, pack_text

PAUSE_INITIAL_S = 0.005
PAUSE_MAX_S = 0.25
"""Below the queue's GRACE_S, so that a waiter that polls keeps its place."""
PAUSES_BEFORE_WATCH = 2
RECHECK_S = 0.1
"""How long a waiter watches a free lock before it asks whether those ahead of it are still there."""
WATCH_KEEP_S = 10
WATCH_TIMEOUT_S = 2.0
WAITER_BYTES = 16
ACTIVE_WAITERS = 3
"""Waiters of one client that queue for one lock. With several, the next is queued in time, and passes a frozen one."""
LONG_WAIT_S = 10.0
"""A waiter logs the holder after this long, and whenever its wait has doubled. No TTL ends a deadlock of two blocks."""

log = logging.getLogger("shardkv.locks")

_HOLDER = re.compile(r'"?(?:.{0,3}#[0-9a-f]{16} )?(.{0,300} pid \d+)"?', re.DOTALL)
"""Finds `holder_value` in a value of any codec. Other values are not for messages."""
_WATCH_ERRORS = ShardKVError, UnicodeError
"""After these a waiter polls. With `decode_responses`, a name that is not text cannot be decoded."""


class WantedLock(NamedTuple):
    """The arguments of a lock."""

    name: Text
    label: str
    ttl: float
    wait: float | None
    options: dict[str, Any]
    """For each call of the store."""


class WaitPrimitives(NamedTuple):
    """The sleep and the event with which threads wait, or the tasks of one event loop."""

    sleep: Callable[[float], Any]
    new_event: Callable[[], Any]
    """Returns an object with `set()` and `wait(seconds)`."""
    loop: object


class _Line(list[Any]):
    """An event for each waiter, in the order of their arrival. Each operation is atomic, so it needs no mutex."""


_LINES: WeakValueDictionary[object, _Line] = WeakValueDictionary()


class LockWaiter:
    """Takes a lock in a client or an engine. `is_nested`: the caller is in a block that holds this lock."""

    def __init__(self, store: Any, wanted: WantedLock, primitives: WaitPrimitives, *, is_nested: bool) -> None:
        self._store = store
        self._context = context_of(store)
        self._wanted = wanted
        self._primitives = primitives
        self._is_nested = is_nested
        self._key = pack_text(wanted.name, "key")
        self._id = os.urandom(WAITER_BYTES)
        self.mark = f"#{self._id[:8].hex()} "
        """Starts the value of this acquisition and its extensions. No codec escapes it."""
        self._started_at = time.monotonic()
        self._deadline = math.inf if wanted.wait is None else self._started_at + wanted.wait
        self._position = 0
        self._logs_at = math.inf
        self._is_queued = False
        self._watch: Any = None

    def acquire(self) -> Calls[tuple[int, float]]:
        """Return the version of the new key, and the time (monotonic) from which its TTL counts. Raises LockHeld."""
        line = _LINES.setdefault((os.getpid(), id(self._store), self._primitives.loop, self._key), _Line())
        event = self._primitives.new_event()
        try:
            line.append(event)
            while not self._is_nested and event not in line[:ACTIVE_WAITERS]:
                if (left_s := self._deadline - time.monotonic()) <= 0:
                    break
                yield partial(event.wait, min(left_s, ASK_INTERVAL_S))
            return (yield from self._acquire())
        finally:
            line.remove(event)
            for active in line[:ACTIVE_WAITERS]:
                active.set()

    def _acquire(self) -> Calls[tuple[int, float]]:
        while True:
            version = 0
            try:
                version, written_at = yield from self._take()
                yield from self._end()
            except GeneratorExit:
                raise
            except BaseException:
                with suppress(ShardKVError):
                    if version:  # the caller was cancelled at the last moment
                        yield partial(self._store.delete, self._key, if_version=version, **self._wanted.options)
                    yield from self._end()
                raise
            if time.monotonic() - written_at < self._wanted.ttl:  # or it may have expired already
                return version, written_at
            if time.monotonic() >= self._deadline:
                raise self._held_error(None)

    def _take(self) -> Calls[tuple[int, float]]:
        wanted = self._wanted
        if time.monotonic() < self._deadline and not self._is_nested:
            yield from self._ask()
        self._logs_at = time.monotonic() + LONG_WAIT_S
        for failures in count():
            now = time.monotonic()
            is_last = now >= self._deadline or self._is_nested
            if self._position <= 1 or is_last:
                value = holder_value(self._store, self.mark)
                put = partial(self._store.put, self._key, value, ttl=wanted.ttl, if_absent=True)
                with suppress(ConditionFailed):
                    return (yield partial(put, **wanted.options)), now
                if not is_last:
                    yield from self._ask()
            ttl = yield partial(self._store.ttl, self._key, **wanted.options)
            if ttl == math.inf:  # waiting for it would never end
                raise InvalidArgument(
                    f"The key {wanted.label} never expires, so it is not a lock.", hint="Use another name for the lock."
                )
            if is_last:
                raise self._held_error(None if self._is_nested or ttl is None else (yield from self._holder()))
            if ttl is not None and now >= self._logs_at:
                yield from self._log_holder()
            yield from self._wait(ttl, failures)
            if self._position > 1:
                yield from self._ask()
        raise AssertionError

    def _ask(self) -> Calls[None]:
        if self._context.orders_lock_waiters:
            ask = self._store._ask_lock_position
            waited_s = time.monotonic() - self._started_at
            was_queued = self._is_queued
            self._is_queued = True  # in case the request is cancelled
            self._position = yield partial(ask, self._key, self._id, waited_s, **self._wanted.options)
            self._is_queued = was_queued or self._position > 0

    def _log_holder(self) -> Calls[None]:
        waited_s = time.monotonic() - self._started_at
        self._logs_at = self._started_at + 2 * waited_s
        holder = (yield from self._holder()) or "unknown"
        log.warning("lock_still_held name=%s holder=%r waited_s=%d", self._wanted.label, holder, waited_s)

    def _holder(self) -> Calls[str | None]:
        """Return who holds the lock, as printable text. None: that is not known."""
        try:
            value = yield partial(self._store.get, self._key, **self._wanted.options)
        except ShardKVError as error:  # a program's own codec cannot decode it
            value = error.detail.get("value")
        except UnicodeError:  # with `decode_responses`, that of another codec is no text
            return None
        found = _HOLDER.fullmatch(value.decode(errors="ignore") if isinstance(value, bytes) else str(value))
        return printable_value(found[1].encode(errors="replace")) if found else None

    def _wait(self, ttl: float | None, failures: int) -> Calls[None]:
        """Wait until it is worth trying again. `ttl`: of the key; None if it is absent."""
        left_s = self._deadline - time.monotonic()
        with suppress(*_WATCH_ERRORS):
            if failures == PAUSES_BEFORE_WATCH and left_s > 0 and self._context.can_watch:
                watch = partial(self._store.watch, self._key, keys_only=True, keep=WATCH_KEEP_S)
                self._watch = yield partial(watch, timeout=min(left_s, WATCH_TIMEOUT_S))
                return
            if self._watch is not None:
                sleep = _Sleep(ttl, self._position, self._deadline)
                while (sleep_s := sleep.left_s) > 0:
                    logs_in_s = math.inf if ttl is None else self._logs_at - time.monotonic()
                    if logs_in_s <= 0:
                        yield from self._log_holder()
                    else:
                        sleep.on_events((yield partial(self._watch.poll, min(sleep_s, logs_in_s))))
                return
        pause_s = backoff_s(failures, initial_s=PAUSE_INITIAL_S, max_s=PAUSE_MAX_S) * (0.5 + random.random() / 2)
        pause_s = max(0.0, min(pause_s, self._deadline - time.monotonic()))
        if wakeups := self._context.lock_wakeups:
            yield partial(wakeups.pause, self._id, pause_s)
        else:
            yield partial(self._primitives.sleep, pause_s)

    def _end(self) -> Calls[None]:
        watch, self._watch = self._watch, None
        if watch is not None:
            yield watch.close
        if self._is_queued:
            yield partial(self._store._ask_lock_position, self._key, self._id, None, **self._wanted.options)
            self._is_queued = False

    def _held_error(self, holder: str | None) -> LockHeld:
        label = self._wanted.label
        if self._is_nested:
            return LockHeld(
                f"The lock {label} is held by a block around this call, so waiting for it cannot succeed.",
                hint="A lock is not reentrant. Take it only once.",
            )
        return LockHeld(
            f"The lock {label} is held by {holder or 'another program, thread or task'}, and was not released within "
            f"{self._wanted.wait:g} s.",
            detail={"holder": holder},
        )


class _Sleep:
    """The sleep of a waiter that watches the key. It counts the releases, so that each wakes only one waiter."""

    def __init__(self, ttl: float | None, position: int, deadline: float) -> None:
        self._limit = min(deadline, time.monotonic() + ASK_INTERVAL_S)
        self._releases_left = position - (ttl is None)
        self._set_end(ttl)

    @property
    def left_s(self) -> float:
        return min(self._until, self._limit) - time.monotonic()

    def on_events(self, events: Sequence[Any]) -> None:
        if events:
            self._releases_left -= sum(event.kind != "put" for event in events)
            self._set_end(events[-1].ttl)

    def _set_end(self, ttl: float | None) -> None:
        if ttl is None or ttl == math.inf:
            ttl = RECHECK_S if self._releases_left > 0 else 0.0
        self._until = time.monotonic() + ttl


def holder_value(store: object = None, mark: str = "") -> str:
    """Return the value of a lock's key, which tells users who holds the lock. `mark`: that of `LockWaiter`."""
    return LockValue(mark + signature(context_of(store).client_name))
