"""Finds out whether a standby has expired keys that its source still has (Y13).

A node's expiry clock never goes back, so the keys that it has lost too early are those that expire between the
source's time and its own. To tell whether there can be any, each position has the span of its keyspace's expiries.
"""

import time
from collections.abc import Iterable
from typing import NamedTuple

from shardkv.backup.background import read_ahead
from shardkv.backup.cluster import Cluster
from shardkv.backup.consistent_snapshot import saved_keyspaces
from shardkv.backup.restoring.swap_checks import report_of
from shardkv.control.state.standby import CLOCK_TOLERANCE_MS
from shardkv.standby.positions import Positions
from shardkv.topology.role import EarlyExpiry
from shardkv.wire.messages import ReportRequest


class ClockReading(NamedTuple):
    """The clocks of a node, each less the reader's monotonic clock, in milliseconds."""

    expiry_offset_ms: int
    wall_offset_ms: int


def _monotonic_ms() -> int:
    return round(1000 * time.monotonic())


def read_clocks(cluster: Cluster) -> dict[str, ClockReading]:
    """Return, for each keyspace, the reading of the primary whose expiry clock is furthest ahead.

    It leaves out the nodes that do not answer. A slow answer makes a clock look earlier, never later.
    """
    topology = cluster.topology()
    owners = {name: topology.keyspaces[name].shards for name in saved_keyspaces(topology)}

    def read(node: str) -> ClockReading | None:
        report = report_of(cluster, topology, node, ReportRequest(shards=[]))
        if report is None or report.wall_ms is None or not report.replication.clock_ms:
            return None
        return ClockReading(report.replication.clock_ms - _monotonic_ms(), report.wall_ms - _monotonic_ms())

    nodes = sorted({shard.node for shards in owners.values() for shard in shards})
    readings = dict(zip(nodes, read_ahead(read, nodes), strict=True))
    found = {name: [each for shard in shards if (each := readings[shard.node])] for name, shards in owners.items()}
    return {name: max(each) for name, each in found.items() if each}


def note_early_expiry(positions: Positions, clocks: dict[str, ClockReading], age_s: float | None) -> None:
    """Update `positions.early`. `age_s`: that of the standby's data by `ReplicationLag`, or None.

    It is proven only if a node's expiry clock is ahead of both the source and the node's own wall clock. That lasts
    while the keyspace has keys with a TTL, since a shard that moves to another node takes its early expiries along.
    """
    now_ms, proven, suspected, lead_ms = _monotonic_ms(), [], [], 0
    source_now_ms = positions.taken_ms + round(1000 * (age_s or 0))
    for name, position in sorted(positions.keyspaces.items()):
        if not position.may_expire_after(positions.taken_ms):
            position.early_ms = 0
        elif (reading := clocks.get(name)) is not None and position.point:
            clock_ms = now_ms + reading.expiry_offset_ms
            of_source, of_wall = clock_ms - source_now_ms, reading.expiry_offset_ms - reading.wall_offset_ms
            if of_source > CLOCK_TOLERANCE_MS and position.may_expire_between(source_now_ms, clock_ms):
                if of_wall > CLOCK_TOLERANCE_MS and age_s is not None:
                    position.early_ms = position.early_ms or min(of_source, of_wall)
                elif of_wall > CLOCK_TOLERANCE_MS or age_s is not None:
                    suspected.append(name)
                    lead_ms = max(lead_ms, of_wall if age_s is None else of_source)
        if position.early_ms:
            proven.append(name)
    if proven:
        lead_ms = max(positions.keyspaces[name].early_ms for name in proven)
    positions.early = EarlyExpiry(proven or suspected, lead_ms, bool(proven)) if proven or suspected else None


def compare_clocks(
    positions: Positions, ours: dict[str, ClockReading], theirs: dict[str, ClockReading]
) -> EarlyExpiry | None:
    """Judge by the expiry clocks of the source itself, which no location can delay."""
    now_ms, leads = _monotonic_ms(), {}
    for name in sorted(ours.keys() & theirs.keys() & positions.keyspaces.keys()):
        own_ms, source_ms = (now_ms + each[name].expiry_offset_ms for each in (ours, theirs))
        if own_ms - source_ms > CLOCK_TOLERANCE_MS and positions.keyspaces[name].may_expire_between(source_ms, own_ms):
            leads[name] = own_ms - source_ms
    return EarlyExpiry([*leads], max(leads.values()), is_proven=True) if leads else None


def span_of(expiries: Iterable[int]) -> tuple[int, int]:
    """Return the first and the last of some expiries, of which 0 means never. (0, 0): there is none."""
    times = [*filter(None, expiries)]
    return (min(times), max(times)) if times else (0, 0)
