"""Stores the batches of an import, through short outages of the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import compress
from typing import TYPE_CHECKING

from shardkv.client.core.requests import put_columns
from shardkv.errors import DeadlineExceeded, InvalidArgument, OutcomeUnknown, ShardKVError, from_wire
from shardkv.importing.rows import ImportRow
from shardkv.units import TTL_MS_MAX, to_ttl_ms
from shardkv.wire.frames import EXPIRES_AT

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
    *,
    exact: bool = False,
) -> list[bool]:
    """Store one batch, and return for each row whether it was stored: expired rows are skipped.

    `ttl` applies to the rows without an expiry. `exact`: send expiries as times, not as what remains of them.
    Retries for up to RETRY_S, then raises the last error. Storing a row twice is harmless.
    """
    default_ms = to_ttl_ms(ttl)
    end = None
    while True:
        now_ms = int(time.time() * 1000)
        is_live = [not expiry or expiry > now_ms for expiry in expiries]
        live_expiries = list(compress(expiries, is_live))
        ttl_ms: list[int] | int = default_ms
        if any(live_expiries):
            base, origin_ms = (EXPIRES_AT, 0) if exact else (0, now_ms)
            ttl_ms = [base + min(expiry - origin_ms, TTL_MS_MAX) if expiry else default_ms for expiry in live_expiries]
        try:
            calls = put_columns(list(compress(keys, is_live)), list(compress(values, is_live)), ttl_ms, db._limits)
            db._run(calls, None)
            return is_live
        except ShardKVError as error:
            if exact and isinstance(error, InvalidArgument) and "TTL" in error.message:  # servers up to 0.6.0
                warn("Warning: until all servers are upgraded, keys expire later by the time that their writes take.")
                exact = False
                continue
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
