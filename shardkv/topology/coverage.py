"""Checks that a node's answer to a scan or a step over a range covers what was requested. Pure.

Routers and direct clients both use them, so a scan is never silently incomplete, whichever way it takes.
"""

from collections.abc import Sequence
from operator import attrgetter

from shardkv.errors import RemoteProtocolError
from shardkv.topology.documents import ShardDocument
from shardkv.wire.messages import Page, ScanRequest

_id_of = attrgetter("id")
_id_and_epoch_of = attrgetter("id", "epoch")


def with_epochs(shards: Sequence[ShardDocument]) -> list[tuple[int, int]]:
    """Return the `shards` field of a request to their node."""
    return [*map(_id_and_epoch_of, shards)]


def check_page(page: Page, scan: ScanRequest, shards: Sequence[ShardDocument]) -> None:
    """Check the page that the node of `shards` returned. Raises RemoteProtocolError."""
    node = shards[0].node
    if page.shards != [*map(_id_of, shards)]:
        requested = with_epochs(shards)
        raise RemoteProtocolError(f"Node {node} was queried for shards {requested} but answered for {page.shards}.")
    if scan.with_versions and len(page.versions or ()) < len(page.keys):
        raise RemoteProtocolError(f"Node {node} returned keys without their versions.")


def check_progress(start: bytes, frontier: bytes, shard_id: int) -> None:
    """Raise RemoteProtocolError if a step from `start` covered nothing, so that the next one would be the same."""
    if frontier <= start:
        raise RemoteProtocolError(f"A step over shard {shard_id} covered nothing: it ended at {frontier[:40]!r}.")
