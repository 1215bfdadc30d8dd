"""Lets the reads of an export outlast the outages that an import does."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import ShardKVError
from shardkv.importing import storing

if TYPE_CHECKING:
    from shardkv.client.blocking.client import Client
    from shardkv.client.blocking.snapshot import Snapshot

Result = TypeVar("Result")

SNAPSHOT_KEEP_S = 600
"""How long the reader of a pipe may pause."""


class _Outage:
    def __init__(self) -> None:
        self._give_up_at: float | None = None

    def pause_or_raise(self, error: ShardKVError) -> None:
        from shardkv.client.core.partitions import is_outage, waiting_text

        if not is_outage(error) or time.monotonic() >= (self._give_up_at or float("inf")):
            raise error
        if self._give_up_at is None:
            self._give_up_at = time.monotonic() + storing.RETRY_S
            cancel_slow_message()
            echo(waiting_text(error, storing.RETRY_S), err=True)
        time.sleep(storing.RETRY_PAUSE_S)


def patiently(read: Callable[[], Result]) -> Result:
    outage = _Outage()
    while True:
        try:
            return read()
        except ShardKVError as error:
            outage.pause_or_raise(error)


def patient_snapshot(db: Client[bytes], prefix: bytes | None, keep_s: float = SNAPSHOT_KEEP_S) -> Snapshot[bytes]:
    return patiently(partial(db.snapshot, prefix=prefix, keep=keep_s, spare=True))


def patient_scan(source: Client[bytes] | Snapshot[bytes], **bounds: Any) -> Iterator[tuple[bytes, bytes, float]]:
    """Yield keys, values and TTLs. After an outage, continue at the next row."""
    scan = source.scan(with_ttl=True, **bounds)
    outage, cursor = _Outage(), None
    while True:
        try:
            yield from scan
            return
        except ShardKVError as error:
            if scan.cursor != cursor:  # it has advanced since the last one
                outage, cursor = _Outage(), scan.cursor
            outage.pause_or_raise(error)
            scan = source.scan(with_ttl=True, cursor=cursor)
