"""How a router, a backup and the status read the summary of a standby (Y4 of shardkv/standby/STANDBY.md). Pure."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from shardkv.errors import ShardUnavailable
from shardkv.limits import MIB
from shardkv.topology.documents import ShardDocument
from shardkv.topology.role import SUMMARY_ROW, StandbySummary
from shardkv.topology.view import Topology
from shardkv.wire.messages import Page, ScanRequest

MOMENT_POLL_S = 0.02
"""Well below the shortest pause of the applier."""


def summary_request(topology: Topology) -> tuple[ShardDocument, ScanRequest]:
    """Return the shard that has the summary, and the request for its node. Raises ShardUnavailable."""
    view = topology.keyspaces.get(topology.role.keyspace)
    if view is None:
        raise ShardUnavailable("The positions of this standby are not available.")
    shard = view.shard_for(SUMMARY_ROW)
    shards = [(shard.id, shard.epoch)]
    return shard, ScanRequest(
        SUMMARY_ROW, SUMMARY_ROW + b"\0", reverse=False, keys_only=False, limit=1, page_bytes=MIB, shards=shards
    )


def summary_in(topology: Topology, answer: msgspec.Raw) -> StandbySummary:
    """Without a summary, no keyspace is known to be at a moment."""
    values = Page.decode(answer).values
    if not values:
        return StandbySummary(between=sorted(topology.keyspaces))
    return msgspec.msgpack.decode(values[0], type=StandbySummary)


def is_settled(summary: StandbySummary, keyspaces: Iterable[str]) -> bool:
    return {*summary.between}.isdisjoint(keyspaces)


def between_moments() -> ShardUnavailable:
    return ShardUnavailable(
        "This standby is between two moments of its source.",
        hint="Retry. If it lasts, see `shardkv cluster status`.",
    )
