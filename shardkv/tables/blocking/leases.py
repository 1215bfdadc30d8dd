"""Generated from tables/aio/leases.py by `python -m tests.make_client`: change that file."""

import time
from contextlib import suppress

from shardkv.errors import AuthError, ConditionFailed, KeyspaceFull, ReadOnly, ShardKVError
from shardkv.layers.blocking import RawStore

LEASE_S = 10.0
"""How long the others wait for a program that has died or is frozen."""
RENEW_AFTER_S = 2.0


class TableLease:
    """The lease on one key."""

    def __init__(self, store: RawStore, key: bytes) -> None:
        self._store = store
        self._key = key
        self._version = 0
        """The version of the key while this program holds it, else 0."""
        self._renewed_at = 0.0

    def acquire(self, *, is_stored: bool) -> bool:
        """Try to take the lease. Return whether this program should do the work: it has the lease, or cannot write."""
        try:
            if self._store.get(self._key) is not None:
                return False
            self._write()
        except ConditionFailed:
            return False
        except AuthError:  # it can still check an index that is ready
            pass
        except KeyspaceFull, ReadOnly:  # the same, but a new index would stay unfinished
            if not is_stored:
                raise
        return True

    def renew(self) -> None:
        if self._version and time.monotonic() - self._renewed_at >= RENEW_AFTER_S:
            try:
                self._write()
            except ConditionFailed:
                self._version = 0

    def release(self) -> None:
        if self._version:
            with suppress(ShardKVError):  # it expires anyway
                self._store.delete(self._key, if_version=self._version)

    def _write(self) -> None:
        self._renewed_at = time.monotonic()
        self._version = self._store.put(self._key, b"", ttl=LEASE_S, if_version=self._version)
