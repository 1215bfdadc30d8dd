"""Stores the batches of an import, through short outages of the cluster."""

import time
from collections.abc import Callable
from itertools import compress
from typing import Any

from shardkv.base.units import TTL_MS_MAX, to_ttl_ms
from shardkv.client.core.requests import put_columns
from shardkv.errors import (
    ClusterMismatch,
    OutcomeUnknown,
    ReadOnly,
    RouterUnavailable,
    ShardKVError,
    from_wire,
)
from shardkv.importing.progress_files import RESUME_HINT
from shardkv.importing.retry_policy import ImportRetryPolicy
from shardkv.wire.frames import EXPIRES_AT
lazy from shardkv.client.blocking.client import Client

RETRY_S = 30.0
"""How long to retry a failed batch. A crashed node restarts well within this time."""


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
    policy = ImportRetryPolicy(warn, RETRY_S)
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
            policy.pause_or_raise(error)


def check_site(db: Client[Any], since: float) -> None:
    """Raise ClusterMismatch if a client has continued in a promoted standby after this monotonic time."""
    me = db._locator.identity
    if me is not None and me.bond is not None and me.bond.moved_at >= since:
        raise ClusterMismatch(
            f"Cluster {me.bond.cluster_id} has taken over during the import.",
            detail={"found": me.bond.cluster_id, "has_taken_over": True},
        )


def has_lost_site(error: ShardKVError) -> bool:
    """Return whether a standby has taken over that may lack rows which were acknowledged."""
    if isinstance(error, ReadOnly):
        return error.detail.get("role") == "superseded" and bool(error.detail.get("cluster_id"))
    return isinstance(error, ClusterMismatch) and error.detail.get("has_taken_over") is True


def with_progress(error: ShardKVError, stop_message: str) -> ShardKVError:
    """Return the error with `stop_message` added to its hint.

    The hint of OutcomeUnknown is dropped: it is about a single write, and an import can simply be resumed.
    """
    hint = "" if isinstance(error, OutcomeUnknown) else f" {error.hint}"
    if isinstance(error, ReadOnly | RouterUnavailable) and RESUME_HINT in stop_message:
        stop_message += " After `standby promote`, omit --resume: the new cluster may lack the last rows."
    return from_wire(error.code, error.message, error.detail, f"{hint} {stop_message}".strip())
