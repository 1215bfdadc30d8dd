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
    UniqueViolation,
    from_wire,
)
from shardkv.importing.parts import BATCH_ROWS
from shardkv.importing.patience import Patience
from shardkv.importing.progress_files import RESUME_HINT
from shardkv.importing.reader import ImportBatch
from shardkv.importing.tasks import Note
from shardkv.wire.frames import EXPIRES_AT
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.tables.reports import TableProgress
lazy from shardkv.tables.untyped import UntypedTable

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
    patience = Patience(warn, RETRY_S)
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
            patience.pause_or_raise(error)


class RecordLoader:
    """Puts the batches of one part into a table, with their index entries."""

    def __init__(self, db: Client[Any], table: UntypedTable, warn: Note) -> None:
        self._table = table
        self._load = db.table(table).load
        self._patience = Patience(warn, RETRY_S)
        self._step = BATCH_ROWS
        """The records that fit into a transaction. Each call of `load` would find that out again, by failing."""

    def store(self, batch: ImportBatch) -> list[bool]:
        """Like `store_columns`. An error gets the number of its records that are stored as `loaded`."""
        done = 0
        while done < len(batch.keys):
            some = slice(done, done + self._step)
            steps: list[TableProgress] = []
            try:
                records = self._table.with_known_keys(batch.keys[some], batch.values[some])
                done += self._load(records, progress=steps.append)
                self._patience.reset()
            except ShardKVError as error:
                done += error.detail.get("loaded", 0)
                error.detail["loaded"] = done
                if isinstance(error, UniqueViolation):
                    error.hint = "Change one of them, in the file or in the table."
                self._patience.pause_or_raise(error)
            self._step = steps[0].done if len(steps) > 1 else min(BATCH_ROWS, self._step + self._step // 16 + 1)
        return [True] * done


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
