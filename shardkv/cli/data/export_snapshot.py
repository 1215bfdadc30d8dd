"""The snapshot of an export.

Invariant: whatever refuses or ends it names --no-snapshot. An export never does without one by itself.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click

from shardkv.cli.data.outages import patiently
from shardkv.client.core.snapshot_calls import renew_call
from shardkv.errors import AuthError, DiskFull, RouterUnavailable, ShardKVError, SnapshotLost, UnknownKeyspace
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot

KEEP_S = 600.0
"""How long the snapshot outlives a command that was killed or suspended."""
WITHOUT_SNAPSHOT = "To export without a snapshot, pass --no-snapshot; the export may then have half a transaction."

snapshot_option = click.option(
    "--snapshot/--no-snapshot", default=None, help="Export one moment, with whole transactions.  [default: snapshot]"
)


def take_snapshot(db: Client[bytes], prefix: bytes | None, keep_s: float) -> Snapshot[bytes]:
    """Take a snapshot, through outages and overload. A full disk is not waited for, since it still serves scans."""

    def attempt() -> Snapshot[bytes]:
        try:
            return db.snapshot(prefix=prefix, keep=keep_s, spare=True)
        except DiskFull as error:
            raise ShardKVError(f"Cannot take a snapshot: {error.message}", hint=error.hint) from error

    try:
        return patiently(attempt, advice=WITHOUT_SNAPSHOT)
    except AuthError, RouterUnavailable, UnknownKeyspace:  # a scan would fail too
        raise
    except ShardKVError as error:
        error.hint = f"{error.hint} {WITHOUT_SNAPSHOT}".strip()
        raise


@contextmanager
def export_source(
    db: Client[bytes], prefix: bytes | None, *, snapshot: bool | None
) -> Iterator[Client[bytes] | Snapshot[bytes]]:
    """Yield what an export reads. A snapshot stays open for the whole block, however long the reader of a pipe pauses.

    `snapshot`: the value of `snapshot_option`.
    """
    if snapshot is False:
        yield db
        return
    finished = threading.Event()
    with take_snapshot(db, prefix, KEEP_S) as taken:
        threading.Thread(target=_renew, args=(db, taken, finished), daemon=True).start()
        try:
            yield taken
        except SnapshotLost as error:
            error.hint = f"Repeat the export. {WITHOUT_SNAPSHOT}"
            raise
        finally:
            finished.set()


def _renew(db: Client[bytes], snapshot: Snapshot[bytes], finished: threading.Event) -> None:
    while not finished.wait(KEEP_S / 10):
        with suppress(ShardKVError):  # the next page reports it
            db._run_one(renew_call(snapshot._name), None)
