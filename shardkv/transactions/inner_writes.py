"""Stops a transaction's function that keeps outdating its own reads, with writes that are not part of the transaction.

Such a write is applied, makes the attempt conflict, and would be applied again by every further attempt. Once is
legitimate: the function may create a key that it has found missing. So the write is refused, before it is sent, only if
an earlier attempt made one like it.

A write belongs to a function if it is made in its context: by its thread or task, or by a task that it has started.
"""

from collections.abc import Iterable
from contextvars import ContextVar
from typing import NamedTuple
from weakref import ref

from shardkv.errors import InvalidArgument
from shardkv.layers.contexts import IS_BOOKKEEPING
from shardkv.transactions.attempt import Attempt


class InnerWrite(NamedTuple):
    """One row of a write."""

    key: bytes
    needs_key: bool
    """Whether it changes nothing if the key does not exist, like a delete."""
    if_version: int | None


RUNNING: ContextVar[tuple[tuple[InnerWrites, ref[Attempt]], ...]] = ContextVar("shardkv_attempts", default=())
"""The attempts around the current code. The references are weak, because a task or an interrupt may outlast them."""


class InnerWrites:
    """The inner writes of one call of `transact`. `scope`: equal for all clients of one keyspace."""

    def __init__(self, scope: object) -> None:
        self.scope = scope
        self._first_attempts: dict[bytes | None, ref[Attempt]] = {}
        """By key: the first attempt that outdated its read of it. None stands for all keys in ranges, because a
        function may pick another one each time."""

    def enter(self, attempt: Attempt) -> None:
        """Attribute the writes of this context to an attempt, until it ends."""
        RUNNING.set((*_still_running(), (self, ref(attempt))))

    def leave(self) -> None:
        """Forget the attempts that have ended."""
        RUNNING.set(_still_running())

    def check(self, attempt: Attempt, write: InnerWrite) -> None:
        """Raise InvalidArgument if a write outdates this attempt as it did an earlier one."""
        version = attempt.footprint.expected(write.key)
        if version is None or write.if_version not in (None, version) or (write.needs_key and not version):
            return
        read = None if attempt.footprint.in_ranges(write.key) else write.key
        if self._first_attempts.setdefault(read, ref(attempt))() is not attempt:
            raise InvalidArgument(
                f"The transaction conflicts with itself: its function reads the key {write.key[:40]!r}, and then "
                "writes it outside the transaction. That write was made in one attempt, and is refused now.",
                detail={"key": write.key},
                hint="Write through `tx`, and pass `tx` to the functions that it calls.",
            )


def _still_running() -> tuple[tuple[InnerWrites, ref[Attempt]], ...]:
    """Return `RUNNING` without the attempts that have ended. A plain loop, since each transaction runs it twice."""
    running: tuple[tuple[InnerWrites, ref[Attempt]], ...] = ()
    for call, weak in RUNNING.get():
        if (attempt := weak()) and not attempt.has_ended:
            running += ((call, weak),)
    return running


def _open_attempts() -> list[tuple[InnerWrites, Attempt]]:
    return [(call, attempt) for call, weak in RUNNING.get() if (attempt := weak()) and not attempt.has_ended]


def is_inside_attempt() -> bool:
    """Return whether the current code belongs to the function or block of a running attempt."""
    return bool(RUNNING.get() and _still_running())


def check_inner_writes(scope: object, writes: Iterable[InnerWrite]) -> None:
    """Call this before a write, if `RUNNING` is not empty. Raises InvalidArgument; see `InnerWrites.check`."""
    if IS_BOOKKEEPING.get():
        return
    if not _still_running():
        return  # as for the commit of a transaction that is inside no other
    around = [(call, attempt) for call, attempt in _open_attempts() if call.scope == scope]
    for write in writes if around else ():
        for call, attempt in around:
            call.check(attempt, write)


def check_inner_range_delete(scope: object, start: bytes, stop: bytes | None) -> None:
    """Apply `check_inner_writes` to a delete of all keys in [start, stop)."""
    read = (key for _, attempt in _open_attempts() for key in attempt.footprint.versions)
    deleted = (key for key in read if start <= key and (stop is None or key < stop))
    check_inner_writes(scope, (InnerWrite(key, needs_key=True, if_version=None) for key in deleted))
