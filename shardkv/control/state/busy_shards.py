"""The shards that keep a node busy. One node has one core for its requests, however cheap or dear each key is."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from shardkv.control.shards.node_report import ShardReport
lazy from shardkv.control.state.cluster_state import ClusterState

SHARD_SHARE_MIN = 0.4
"""Share of a node's load from which the node is busy *with* a shard. Smaller shards can be moved whole."""
SHARD_OPS_MIN = 50
"""Keys per second. With fewer, the node is busy with something else, such as its work as a follower."""
RELIEF_BUSY_MAX = 0.6
"""Another node can take a half if it is at most this busy, relative to the one that has the shard. Above a
half, so that a node with two of four equal parts is relieved."""


class BusyShard(NamedTuple):
    node: str
    busy: float
    """The share of a core that the node uses, or of its CPU quota if that is less."""
    report: ShardReport


def busy_shards(cluster: ClusterState, busy_min: float, nodes: Iterable[str] | None = None) -> Iterator[BusyShard]:
    """Yield the shards that cause much of the load of a node that is at least this busy. Default: on all nodes."""
    shards = cluster.topology.shards
    for name in cluster.last_reports if nodes is None else nodes:
        last = cluster.last_reports[name]
        busy = last.report.busy if last.report is not None else None
        if busy is None or busy < busy_min or not cluster.is_up(name):
            continue
        ops_min = max(SHARD_OPS_MIN, SHARD_SHARE_MIN * sum(report.steady_ops_s for report in last.shards.values()))
        for report in last.shards.values():
            if ops_min <= report.steady_ops_s and report.shard in shards and shards[report.shard].node == name:
                yield BusyShard(name, busy, report)


def relievable_shards(cluster: ClusterState, nodes: list[str]) -> list[BusyShard]:
    """Return the shards that are busy enough to split, if one of `nodes` has the time for a half."""
    reports = (cluster.last_reports[name].report for name in nodes)
    least = min((report.busy for report in reports if report is not None and report.busy is not None), default=1.0)
    return [*busy_shards(cluster, max(cluster.settings.split_busy_share, least / RELIEF_BUSY_MAX))]


def has_busy_node(cluster: ClusterState, *, share: float = 1.0) -> bool:
    """Whether a node has this share of a busy one's requests, so that load matters even if it serves few keys."""
    return any(
        last.report is not None
        and (last.report.busy or 0.0) >= share * cluster.settings.split_busy_share
        and sum(report.steady_ops_s for report in last.shards.values()) >= SHARD_OPS_MIN
        for last in cluster.last_reports.values()
    )
