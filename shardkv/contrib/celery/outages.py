"""What the broker does while the cluster is unavailable: workers wait, and other publishers fail soon."""

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from shardkv.base.log_events import event
from shardkv.base.outages import OutagePolicy, is_outage
from shardkv.base.retrying import retry, wait_or_raise
from shardkv.client.blocking.client import Client
from shardkv.errors import OutcomeUnknown, ShardKVError, StorageError, TryAgain

log = logging.getLogger("shardkv.contrib.celery.consumers")

OUTAGES = (TryAgain, OutcomeUnknown)
"""`is_outage` as classes, for kombu. Catch them around `storage_as_outage`."""
PROBE_TIMEOUT_S = 0.5
OPEN_S = 10.0
"""How long a breaker stays open after a failure. Celery's three retries take about four seconds."""
OPEN_MAX_S = 60.0
"""After this long, a call gets its whole timeout again. The cluster may be back, but too slow for the short reads."""


class _StorageOutage(StorageError, OutcomeUnknown):
    """The disk of a node fails."""


@contextmanager
def storage_as_outage() -> Iterator[None]:
    """Make a StorageError that passes one of `OUTAGES`. kombu tells errors apart only by their classes."""
    try:
        yield
    except StorageError as error:
        if isinstance(error, OUTAGES) or not is_outage(error):
            raise
        raise _StorageOutage(error.message, detail=error.detail, hint=error.hint) from error


def _report(action: str, error: ShardKVError) -> None:
    log.warning(event("broker_unavailable", action=action, error=error))


def pause_after(policy: OutagePolicy, error: ShardKVError, action: str) -> None:
    wait_or_raise(policy, error, partial(_report, action))


def retried[Result](call: Callable[[], Result], action: str) -> Result:
    """Repeat a call until no outage interrupts it."""
    return retry(call, OutagePolicy(), partial(_report, action))


class OutageBreaker:
    """Keeps Celery's retries from multiplying the time for which a publisher waits.

    A call waits for its whole timeout, which outlasts a failover. For a while after one has failed, each call first
    makes a short read in its shard, and fails if that does. No write gets a shorter timeout, which would leave more
    outcomes unknown. All connections of a client share one breaker, because Celery retries on a new connection.
    """

    def __init__(self, db: Client[bytes]) -> None:
        self._db = db
        self._open_until = -math.inf
        self._opened_at = -math.inf

    def call[Result](self, place: str, call: Callable[[], Result]) -> Result:
        """Return the result of `call`. `place`: a key in the shard that it needs."""
        is_open = time.monotonic() < self._open_until
        try:
            if is_open:
                self._db.exists(place, timeout=PROBE_TIMEOUT_S)
            return call()
        except OUTAGES:
            now = time.monotonic()
            if not is_open:
                self._opened_at = now
            self._open_until = min(now + OPEN_S, self._opened_at + OPEN_MAX_S)
            raise

    def ping(self, timeout_s: float | None) -> None:
        """Check that a router answers. A failure opens no breaker, since its timeout may be shorter than a failover."""
        is_open = time.monotonic() < self._open_until
        self._db.ping(timeout=min(timeout_s or math.inf, PROBE_TIMEOUT_S) if is_open else timeout_s)
