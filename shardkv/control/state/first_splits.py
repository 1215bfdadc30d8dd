"""The first splits of a range keyspace, which give each node a part of it. The nodes choose the bounds.

Invariant: without a command, a keyspace gets at most one such split for each further node, and no merge takes one back.
So an idle keyspace causes no further jobs.
"""

from collections.abc import Iterator
from typing import Any

from shardkv.base import sizing
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.shard_sizes import SizeLimits
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView

RANGE_SHARDS_MAX = 256
"""For each node. With more, whole keyspaces spread the load well enough, and further shards would slow down writes."""
SHARED_PARTS = 2
"""The parts for each node into which a command cuts a keyspace. With one, a new node would get half of its share."""


def first_splits(cluster: ClusterState, limits: SizeLimits, nodes: int, *, is_shared: bool) -> Iterator[dict[str, Any]]:
    """Yield the arguments of a job for each shard that must be split to give `nodes` nodes a part of its keyspace.

    These shards may be in a job already. `is_shared`: whether a command is about to even out the nodes.
    """
    views = [view for view in cluster.topology.keyspaces.values() if view.partition == "range"]
    if nodes < 2 or not limits.splits_early or sum(len(view.shards) for view in views) >= RANGE_SHARDS_MAX * nodes:
        return
    for view in views:
        allowed = _spread_shards(cluster, view.name, nodes) - len(view.shards)
        if (allowed > 0 or is_shared) and limits.keys_of(view.name) >= sizing.SPREAD_KEYS:
            yield from _splits_of(cluster, limits, view, nodes, allowed, is_shared=is_shared)


def _splits_of(
    cluster: ClusterState, limits: SizeLimits, view: KeyspaceView, nodes: int, allowed: int, *, is_shared: bool
) -> Iterator[dict[str, Any]]:
    reports = sorted(map(cluster.measurement_of, view.shards), key=lambda each: (-each.keys, each.shard))
    if any(report.stored_bytes is None for report in reports):  # not measured yet
        return
    total = limits.keys_of(view.name)
    missing = min(allowed, nodes - sum(sizing.is_part(report.keys) for report in reports))
    divisible = [(report, report.part_bounds) for report in reports if report.part_bounds is not None]
    for rank, (report, (third, half)) in enumerate(divisible):
        is_coarse = is_shared and report.bytes >= limits.node_part_bytes
        parts = round(report.keys * nodes * (SHARED_PARTS if is_coarse else 1) / total)
        is_due = (is_coarse or rank < missing) if parts > 1 else rank == 0 < missing
        if is_due:
            reason = f"Keyspace {view.name} has about {total:,} keys, so each of {nodes} nodes gets a part."
            at = third if parts > 1 and parts % 2 else half
            yield {"shard": report.shard, "at": at, "by": "size", "reason": reason}


def keeps_spread(cluster: ClusterState, limits: SizeLimits, left: ShardDocument, right: ShardDocument) -> bool:
    """Whether the merge of these shards would leave their keyspace enough parts, and none too large to share."""
    if not isinstance(left.start, bytes) or not limits.splits_early or limits.nodes < 2:
        return True
    name = left.keyspace
    if 2 * (total := limits.keys_of(name)) < sizing.SPREAD_KEYS:
        return True
    if len(cluster.topology.keyspaces[name].shards) <= _spread_shards(cluster, name, limits.nodes):
        return False
    keys = [cluster.measurement_of(shard).keys for shard in (left, right)]
    return not all(keys) or sum(keys) * limits.nodes * SHARED_PARTS <= total


def _spread_shards(cluster: ClusterState, keyspace: str, nodes: int) -> int:
    """The shards of a keyspace after all first splits. Those that it was created with may have stayed empty."""
    return max(1, cluster.topology.keyspace_documents[keyspace].shards) + nodes - 1
