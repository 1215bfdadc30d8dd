"""`CacheLock`: a shardkv lock with the interface that django-redis's `cache.lock` has."""

import threading
from types import SimpleNamespace
from typing import Any, Self

from shardkv.client.blocking.client import Client
from shardkv.errors import LockHeld, LockLost
from shardkv.locks.lock import Lock

RENEWED_TTL_S = 30
"""The TTL of a lock without a timeout. It is renewed, and so is free this long after its holder has crashed."""


class CacheLock:
    """A lock in a key of the cache: see `ShardKVCache.lock`."""

    def __init__(
        self,
        db: Client[bytes],
        name: str,
        *,
        timeout: float | None,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        self.name = name
        self.timeout = timeout or None
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self._db = db
        self._holder: Any = threading.local() if thread_local else SimpleNamespace()

    def acquire(
        self, sleep: float | None = None, blocking: bool | None = None, blocking_timeout: float | None = None
    ) -> bool:
        """Take the lock, and return whether that has succeeded in time. The arguments override those of the lock."""
        try:
            self._acquire(blocking, blocking_timeout)
        except LockHeld:
            return False
        return True

    def _acquire(self, blocking: bool | None, blocking_timeout: float | None) -> None:
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            wait = 0
        lock = self._db.lock(self.name, ttl=self.timeout or RENEWED_TTL_S, wait=wait, auto_extend=self.timeout is None)
        lock.acquire()
        self._holder.lock = lock

    def release(self) -> None:
        """Raises LockLost if the lock is not held, or has expired."""
        lock = self._held()
        self._holder.lock = None
        lock.release()

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add seconds to the time that is left, or with `replace_ttl`, replace it. Raises LockLost."""
        lock = self._held()
        left_s = 0 if replace_ttl else self._db.ttl(self.name) or 0
        lock.extend(left_s + additional_time)
        return True

    def reacquire(self) -> bool:
        """Restart the timeout. Raises LockLost."""
        self._held().extend()
        return True

    def locked(self) -> bool:
        """Return whether anyone holds the lock."""
        return self._db.exists(self.name)

    def owned(self) -> bool:
        """Return whether the caller holds the lock."""
        try:
            lock = self._held()
            row = self._db.get(self.name, with_version=True)
            lock._confirm(0 if row is None else row[1])
        except LockLost:
            return False
        return True

    def __enter__(self) -> Self:
        """Raises LockHeld."""
        self._acquire(None, None)
        return self

    def __exit__(self, *failure: object) -> None:
        """Raises LockLost if the lock has expired, unless the block failed anyway."""
        try:
            self.release()
        except LockLost:
            if failure[0] is None:
                raise

    def _held(self) -> Lock:
        lock: Lock | None = getattr(self._holder, "lock", None)
        if lock is None:
            raise LockLost(f"The lock {self.name!r} is not held by this caller.")
        return lock
