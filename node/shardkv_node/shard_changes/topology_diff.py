"""Finds the part of a new topology for which a node may have steps to take."""

from collections.abc import Iterable

import msgspec

from shardkv.control.shards.node_steps import (
    Fence,
    takes_part,
)
from shardkv.topology.documents import ShardDocument
from shardkv.topology.shard_map import ShardMap
from shardkv.topology.view import Topology
from shardkv_node.shard_changes.tablet_index import TabletIndex


class TopologyDiff(msgspec.Struct, frozen=True):
    """The part of a topology for which a node may have new steps: `shards`, and the labels of their tablets.

    `shards` is None if it has all shards. The required steps for a shard depend on its document, the node's tablets and
    fences for it, the documents of its successors, and those of its change. So a shard can be skipped if its document
    has not changed since the last time, and the node has no staging, fence, change or report for it. With 10,000
    shards, computing the steps of all would take about 30 ms.
    """

    topology: Topology
    labels: list[bytes]
    shards: set[int] | None

    def covers(self, shard: int) -> bool:
        """Whether the diff contains everything that the steps for the shard depend on."""
        return self.shards is None or shard in self.shards


def full_diff(topology: Topology, labels: Iterable[bytes]) -> TopologyDiff:
    return TopologyDiff(topology, list(labels), None)


def diff_topology(
    topology: Topology,
    before: Topology,
    node: str,
    tablets: TabletIndex,
    fences: Iterable[Fence],
    reported: Iterable[int],
) -> TopologyDiff:
    """Return what may differ from `before`, the last topology carried out.

    `reported`: shards that this node reports as orphaned or missing.
    """
    ids = topology.shards.changed_since(before.shards)
    ids |= {fence.shard for fence in fences}
    ids.update(reported, topology.shards.in_doubt)
    ids.update(shard.id for shard in topology.shards.changing.values() if takes_part(shard, node))
    ids |= tablets.with_stagings()
    for name in {*topology.repartitions, *before.repartitions}:
        if topology.is_sealed(name) != before.is_sealed(name):
            ids.update(topology.shards.copies.get(name, {}).get(node, ()))
    ids |= {shard.change.partner for shard in _documents(topology, ids) if shard.change and shard.change.partner}
    deleted = ids - topology.shards.keys()
    if deleted:
        with_parents = topology.shards.with_parents.values()
        ids |= {shard.id for shard in with_parents if not deleted.isdisjoint(shard.parents)}
    reduced = msgspec.structs.replace(topology, shards=ShardMap(_documents(topology, ids)))
    return TopologyDiff(reduced, tablets.labels_of(ids), ids)


def _documents(topology: Topology, ids: Iterable[int]) -> list[ShardDocument]:
    return [topology.shards[shard] for shard in ids if shard in topology.shards]
