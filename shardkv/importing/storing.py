"""Stores the batches of an import, through short outages of the cluster."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from itertools import compress
from typing import TYPE_CHECKING

from shardkv.errors import DeadlineExceeded, OutcomeUnknown, ShardKVError, from_wire
from shardkv.importing.rows import ImportRow
from shardkv.units import TTL_MS_MAX

if TYPE_CHECKING:
    from shardkv.client.blocking.client import Client

RETRY_S = 30.0
"""How long to retry a failed batch. A crashed node restarts well within this time."""
RETRY_PAUSE_S = 0.2


def store_rows(db: Client[bytes], rows: list[ImportRow], warn: Callable[[str], object]) -> list[bool]:
    """Like `store_columns`, for a list of rows."""
    expiries = [row.expires_at_ms for row in rows]
    return store_columns(db, [row.key for row in rows], [row.value for row in rows], expiries, warn)


def store_columns(
    db: Client[bytes],
    keys: list[bytes],
    values: list[bytes],
    expiries: list[int],
    warn: Callable[[str], object],
    ttl: float | None = None,
) -> list[bool]:
    """Store one batch, and return for each row whether it was stored: expired rows are skipped.

    `ttl` applies to the rows without an expiry.
    Retries for up to RETRY_S, then raises the last error. Storing a row twice is harmless.
    """
    end = None
    while True:
        now_ms = int(time.time() * 1000)
        is_live = [not expiry or expiry > now_ms for expiry in expiries]
        live_expiries = list(compress(expiries, is_live))
        ttls: list[float] | float | None = ttl
        if any(live_expiries):
            ttls = [min(expiry - now_ms, TTL_MS_MAX) / 1000 if expiry else ttl or math.inf for expiry in live_expiries]
        try:
            db.batch_put(list(compress(keys, is_live)), list(compress(values, is_live)), ttl=ttls)
            return is_live
        except ShardKVError as error:
            if not (error.retriable or isinstance(error, OutcomeUnknown | DeadlineExceeded)):
                raise
            now = time.monotonic()
            if end is None:
                end = now + RETRY_S
                if RETRY_S:
                    warn(f"{error.message} Retrying for up to {RETRY_S:g} s.")
            if now >= end:
                raise
        time.sleep(RETRY_PAUSE_S)


def with_progress(error: ShardKVError, stop_message: str) -> ShardKVError:
    """Return the error with `stop_message` added to its hint.

    The hint of OutcomeUnknown is dropped: it is about a single write, and an import can simply be resumed.
    """
    hint = "" if isinstance(error, OutcomeUnknown) else f" {error.hint}"
    return from_wire(error.code, error.message, error.detail, f"{hint} {stop_message}".strip())
