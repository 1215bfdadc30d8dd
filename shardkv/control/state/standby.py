"""How a router, a backup and the status read the summary of a standby (Y4 of shardkv/standby/STANDBY.md). Pure."""

from collections.abc import Iterable

import msgspec

from shardkv.errors import ShardUnavailable
from shardkv.limits import MIB
from shardkv.topology.documents import ShardDocument
from shardkv.topology.role import AGE_ROW, SUMMARY_ROW, StandbyAge, StandbySummary
from shardkv.topology.view import Topology
from shardkv.wire.messages import Page, ScanRequest

MOMENT_POLL_S = 0.02
"""Well below the shortest pause of the applier."""
CLOCK_TOLERANCE_MS = 5_000
"""Clocks that differ by no more than this count as equal."""


def summary_request(topology: Topology) -> tuple[ShardDocument, ScanRequest]:
    """Return the shard that has the summary, and the request for its node. Raises ShardUnavailable."""
    view = topology.keyspaces.get(topology.role.keyspace)
    if view is None:
        raise ShardUnavailable("The positions of this standby are not available.")
    shard = view.shard_for(SUMMARY_ROW)
    shards = [(shard.id, shard.epoch)]
    return shard, ScanRequest(
        SUMMARY_ROW, AGE_ROW + b"\0", reverse=False, keys_only=False, limit=2, page_bytes=MIB, shards=shards
    )


def summary_in(topology: Topology, answer: msgspec.Raw) -> StandbySummary:
    """Without a summary, no keyspace is known to be at a moment."""
    page = Page.decode(answer)
    if not page.values or SUMMARY_ROW not in page.keys:
        return StandbySummary(between=sorted(topology.keyspaces))
    return msgspec.msgpack.decode(page.values[0], type=StandbySummary)


def aged_summary_in(topology: Topology, answer: msgspec.Raw, now_ms: int) -> StandbySummary:
    """Return the summary with its age. That stays unknown if this clock is behind the applier's (Y12)."""
    summary, values = summary_in(topology, answer), Page.decode(answer).values
    if values is None or len(values) < 2:
        return summary
    age = msgspec.msgpack.decode(values[1], type=StandbyAge)
    if age.age_ms is None or now_ms < age.at_ms - CLOCK_TOLERANCE_MS // 2:
        return summary
    return msgspec.structs.replace(summary, age_ms=age.age_ms + max(0, now_ms - age.at_ms))


def is_settled(summary: StandbySummary, keyspaces: Iterable[str]) -> bool:
    return {*summary.between}.isdisjoint(keyspaces)


def between_moments() -> ShardUnavailable:
    return ShardUnavailable(
        "This standby is between two moments of its source.",
        hint="Retry. If it lasts, see `shardkv cluster status`.",
    )
