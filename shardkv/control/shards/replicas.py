"""The membership of a shard: each function takes its document and returns the next one, for a compare-and-set.

The rules are in REPLICATION.md, beside the node's replication code. Invariants:
  - the primary is in the ISR, and only the primary adds members to it;
  - a new primary, or a change of the list of replicas, raises the epoch, and that aborts the shard's change;
  - only a lost disk takes the ISR below `min_isr`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from shardkv.topology.documents import NodeDocument, Replica, ShardDocument


def majority(copies: int) -> int:
    """Return the `min_isr` of a shard with this many copies."""
    return copies // 2 + 1


def copies_of(shard: ShardDocument) -> int:
    """Return the number of copies of a shard, without the extra one of a move."""
    return len(shard.holders) - (shard.change is not None and bool(shard.change.leaving))


def intact_members(shard: ShardDocument, nodes: Mapping[str, NodeDocument]) -> list[str]:
    """Return the members of the ISR that are still registered with the disk that has their replica."""
    members = [replica for replica in shard.replicas if replica.in_sync and replica.node in nodes]
    return [replica.node for replica in members if replica.is_on(nodes[replica.node].disk)]


def placed(shard: ShardDocument, nodes: Sequence[NodeDocument]) -> ShardDocument:
    """Return a new, empty shard with a replica on each node. The first is its primary."""
    replicas = [Replica(node.name, node.disk, shard.owned_since, in_sync=True) for node in nodes]
    primary = nodes[0]
    return replace(
        shard, node=primary.name, incarnation=primary.incarnation, replicas=replicas, min_isr=majority(len(nodes))
    )


def with_isr(shard: ShardDocument, isr: Collection[str]) -> ShardDocument:
    """Return the shard with these in-sync replicas. In a shard that gains copies, `min_isr` rises with the ISR."""
    replicas = [replace(replica, in_sync=replica.node in isr) for replica in shard.replicas]
    min_isr = max(shard.min_isr, min(len(isr), majority(copies_of(shard))))
    return replace(shard, replicas=replicas, min_isr=min_isr)


def next_epoch(shard: ShardDocument, problem: str) -> ShardDocument:
    """Raise the epoch, and abort the shard's change for this reason. The partner in a merge needs the same."""
    after = replace(shard, epoch=shard.epoch + 1, change=None, successor="")
    if shard.change is None:
        return after
    if shard.change.leaving:
        after = _without(after, {_spare_replica(shard, shard.change.target, shard.change.leaving)})
    return replace(after, problem=problem)


def _spare_replica(shard: ShardDocument, target: str, leaving: str) -> str:
    """The replica that an aborted move removes: its target, unless the shard depends on that by now."""
    isr = shard.isr
    if target not in isr or (target != shard.node and len(isr) > shard.min_isr):
        return target
    return next((node for node in (leaving, *shard.holders) if node not in isr), leaving)


def _without(shard: ShardDocument, nodes: Collection[str]) -> ShardDocument:
    replicas = [replica for replica in shard.replicas if replica.node not in nodes]
    owned_since = replicas[0].since if len(replicas) == 1 else shard.owned_since
    return replace(shard, replicas=replicas, owned_since=owned_since)


def appointed(shard: ShardDocument, primary: NodeDocument) -> ShardDocument:
    """Make a member of the ISR the primary of a new epoch (P3)."""
    assert primary.name in shard.isr
    event = "restarted" if primary.name == shard.node else "became the primary"
    shard = replace(shard, node=primary.name, incarnation=primary.incarnation)
    return next_epoch(shard, f"Node {primary.name} {event} during the change.")


def taken_over(shard: ShardDocument, candidate: NodeDocument, reachable: Collection[str]) -> ShardDocument:
    """Appoint a follower. The failed primary leaves the ISR if enough members that are `reachable` remain (P8)."""
    others = {*shard.isr} - {shard.node}
    remaining = others & {candidate.name, *reachable}
    if len(remaining) >= shard.min_isr:
        is_moving = shard.change is not None and bool(shard.change.leaving)
        shard = with_isr(shard, remaining if is_moving else others)  # the abort must not remove one that was counted
    return appointed(shard, candidate)


def disowned(shard: ShardDocument, node: NodeDocument, primary: NodeDocument) -> ShardDocument:
    """Replace the replica that `node` has lost with a new learner (P10). `primary`: another member of the ISR."""
    learner = Replica(node.name, node.disk, shard.epoch + 1)
    replicas = [learner if replica.node == node.name else replica for replica in shard.replicas]
    return appointed(replace(shard, replicas=replicas), primary)


def with_learners(shard: ShardDocument, primary: NodeDocument, nodes: Sequence[NodeDocument]) -> ShardDocument:
    """Add a learner on each node. Requires: no change in progress. Compare the documents of all these nodes."""
    assert shard.change is None
    owner = Replica(primary.name, primary.disk, shard.owned_since, in_sync=True)
    learners = [Replica(node.name, node.disk, shard.epoch + 1) for node in nodes]
    return appointed(replace(shard, replicas=[*(shard.replicas if shard.replicated else [owner]), *learners]), primary)


def without_followers(shard: ShardDocument, nodes: Collection[str]) -> ShardDocument | None:
    """Remove followers, and lower `min_isr` to match. None: too few in-sync replicas would remain.

    Requires: no change in progress.
    """
    assert shard.change is None and shard.node not in nodes
    after = _without(next_epoch(shard, ""), nodes)
    min_isr = min(shard.min_isr, majority(len(after.replicas)))
    return replace(after, min_isr=min_isr) if len(after.isr) >= min_isr else None


def moved(shard: ShardDocument) -> ShardDocument | None:
    """Complete a move: remove the replica that leaves. If that is the primary, the target succeeds it.

    None: the target is not in sync, or too few in-sync replicas would remain.
    """
    change = shard.change
    assert change is not None
    remaining = {*shard.isr} - {change.leaving}
    if change.target not in remaining or len(remaining) < shard.min_isr:
        return None
    shard = next_epoch(replace(shard, change=None, last_change=change.id, source=change.leaving, problem=""), "")
    if shard.node == change.leaving:
        shard = replace(shard, node=change.target, incarnation=change.target_incarnation)
    return _without(shard, {change.leaving})


def inherited(parents: Sequence[ShardDocument], ready: Collection[str], epoch: int) -> list[Replica]:
    """Return the replicas of the children of a split or merge. In sync are those that have `ready` stagings."""
    isr = {parents[0].node, *ready}.intersection(*(parent.isr for parent in parents))
    return [replace(replica, since=epoch, in_sync=replica.node in isr) for replica in parents[0].replicas]
