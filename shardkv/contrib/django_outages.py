"""`CacheOutages`: lets a cache with IGNORE_EXCEPTIONS treat an outage as a miss, without making every page wait.

After a call has waited in vain, the next ones get a short timeout. They are not skipped: other shards may be healthy,
and a skipped write or delete would leave an outdated value there.
"""

import logging
import time
from collections.abc import Callable
from weakref import WeakKeyDictionary

from shardkv.base.outages import is_outage
from shardkv.client.blocking.client import Client
from shardkv.errors import KeyspaceFull, ShardKVError

log = logging.getLogger("shardkv.contrib.django")


SHORT_TIMEOUT_SHARE = 0.05
SHORT_PERIOD_S = 30.0
"""Only a call with the full timeout starts such a period. So it ends even on a cluster that is merely slow."""
FULL_WARNING_PAUSE_S = 30.0


class CacheOutages:
    """The recent failures of one client. Any thread may use it."""

    def __init__(self, timeout_s: float) -> None:
        self._short_timeout_s = timeout_s * SHORT_TIMEOUT_SHARE
        self._short_until = 0.0
        self._quiet_until = 0.0

    def attempt[Result](self, call: Callable[[float | None], Result], fallback: Result) -> Result:
        """Return the result of `call`, which takes a timeout, or `fallback` if the cluster is unavailable."""
        is_short = time.monotonic() < self._short_until
        try:
            return call(self._short_timeout_s if is_short else None)
        except KeyspaceFull as error:  # it came at once, so the next calls need no short timeout
            if time.monotonic() >= self._quiet_until:
                self._quiet_until = time.monotonic() + FULL_WARNING_PAUSE_S
                log.warning("cache_full reason=%r", error.message)
            return fallback
        except ShardKVError as error:
            if not is_outage(error):
                raise
            if not is_short and time.monotonic() >= self._short_until:
                self._short_until = time.monotonic() + SHORT_PERIOD_S
                log.warning("cache_unavailable reason=%r", error.message)
            return fallback


_of_clients: WeakKeyDictionary[Client[bytes], CacheOutages] = WeakKeyDictionary()


def outages_of(db: Client[bytes]) -> CacheOutages:
    """Django creates a cache for each thread or request, so the state belongs to their shared client."""
    return _of_clients.setdefault(db, CacheOutages(db._timeout_s))
