"""Lets the reads of an export outlast the outages that those of a partition do."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import ShardKVError
from shardkv.importing.retry_policy import ImportRetryPolicy
lazy from shardkv.client.blocking import client_partitions
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot


class RowsWithTtls(NamedTuple):
    keys: list[bytes]
    values: list[bytes]
    ttls_ms: list[int]
    """At the time of the snapshot, or else of the page. 0: the key never expires."""


def _retry_policy(advice: str = "") -> ImportRetryPolicy:
    return ImportRetryPolicy(lambda text: _warn(f"{text} {advice}".rstrip()), client_partitions.PATIENCE_S)


def _warn(text: str) -> None:
    cancel_slow_message()
    echo(text, err=True)


def despite_overload[Result](read: Callable[[], Result]) -> Result:
    """Make the first call of a command. A wrong address is no outage to wait for.

    Once the cluster has answered, a slow file, pipe or source must not look like a failed connection.
    """
    result = ImportRetryPolicy(_warn).call(read)
    cancel_slow_message()
    return result


def patiently[Result](read: Callable[[], Result], advice: str = "") -> Result:
    """`advice`: follows each message about a wait."""
    return _retry_policy(advice).call(read)


def patient_pages(source: Client[bytes] | Snapshot[bytes], **bounds: Any) -> Iterator[RowsWithTtls]:
    """Yield the rows of a scan in pages, of which none is empty. After an outage, continue at the next row."""
    scan = source.scan(with_ttl=True, **bounds)
    policy = _retry_policy()
    cursor = None
    while True:
        try:
            for page in scan._whole_pages():
                if page.keys:
                    yield RowsWithTtls(page.keys, page.values or [], page.ttls or [])
            return
        except ShardKVError as error:
            if scan.cursor != cursor:  # it has advanced since the last one
                policy.reset()
                cursor = scan.cursor
            policy.pause_or_raise(error)
            scan = source.scan(with_ttl=True, cursor=cursor, **bounds)
