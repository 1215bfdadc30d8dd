"""Decides whether a node is ready, which tells a rolling update that it can stop the next one.

An open port is not enough: until the node is in sync again, its shards cannot afford to lose another replica.
"""

from shardkv.control.shards.replicas import intact_members
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import Topology
from shardkv_node.ownership import Ownership


def why_unready(name: str, topology: Topology, ownership: Ownership) -> str:
    """Return why the node is not ready, or "" if it serves its shards and all its replicas are in sync."""
    if not ownership.revision:
        return "Waiting to register with a metadata process."
    held = [shard for shard in topology.shards.values() if _holds(name, shard)]
    if any(shard.replicated and name not in intact_members(shard, topology.nodes) for shard in held):
        return "Catching up with other replicas."
    if any(shard.node == name and not shard.change and ownership.epoch_of(shard.id) is None for shard in held):
        return "Some shards are not served."
    return ""


def _holds(name: str, shard: ShardDocument) -> bool:
    """Whether a shard relies on the node. It does not rely on the target of a move."""
    is_target = shard.change is not None and shard.change.target == name
    return name in shard.holders and not shard.dropped and shard.doubt is None and not is_target
