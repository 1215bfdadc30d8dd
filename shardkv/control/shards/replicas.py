"""The membership of a shard: each function takes its document and returns the next one, for a compare-and-set.

The rules are in REPLICATION.md, beside the node's replication code. Invariants:
  - the primary is in the ISR, and only the primary adds members to it;
  - a new primary, or a change of the list of replicas, raises the epoch, and that aborts the shard's change;
  - only a lost disk takes the ISR below `min_isr`;
  - a member is given up only once `min_isr` others have synced the primary's epoch (P8);
  - a replica's entry never changes its store (P24).
`check_members` asserts them for every document that a transaction replaces.
"""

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


def check_members(before: ShardDocument, after: ShardDocument, synced: Collection[str], lost: str = "") -> None:
    """Assert that `after` may replace `before`, as its next document or as its child.

    `synced`: the replicas that are known to have synced the first batch of the epoch of `before`.
    `lost`: a node that disowns its own replica (P10).
    """
    name = f"shard {after.id}"
    assert after.node in after.isr, f"the primary of {name} is not in sync (P3)"
    is_loss_accepted = after.id == before.id and len(after.losses) > len(before.losses)
    if is_loss_accepted or before.doubt is not None or after.awaits_upload:
        return  # survivors.py has compared the remaining copies, or a restore brings a new one
    assert after.node in before.isr, f"a learner becomes the primary of {name} (P3)"
    is_same_list = (after.node, after.holders) == (before.node, before.holders)
    assert is_same_list or after.epoch > before.epoch, f"{name} changes its replicas within an epoch (P3)"
    assert {*after.isr} <= {*before.isr, *synced}, f"a replica joins the ISR of {name} without its epoch (P9)"
    given_up = {*before.isr} - {*after.isr, lost}
    for old in before.replicas if after.id == before.id else ():
        new = after.replica_on(old.node)
        if new is not None and new.since == old.since:
            assert _is_in_store(old, new.disk), f"the replica of {name} on {old.node} changes its store (P24)"
        elif new is not None:
            assert old.node == lost and not new.in_sync, f"the replica of {name} on {old.node} is replaced (P10)"
    if (change := before.change) is not None and change.leaving and after.change is None:
        if after.last_change != change.id:
            given_up -= {spare_replica(replace(before, node=after.node))}
        elif _may_leave(before, change.leaving, synced):
            given_up.discard(change.leaving)
    if given_up and copies_of(after) >= copies_of(before):  # only an operator lowers the number of copies
        assert may_give_up(before, given_up, synced), f"{name} gives up {sorted(given_up)} without proof (P8)"


def may_give_up(shard: ShardDocument, members: Collection[str], synced: Collection[str]) -> bool:
    """Return whether `min_isr` other members have synced the primary's epoch (P8).

    A member that answers, or that is registered with its disk, proves nothing: the disk may be dead or rolled back.
    """
    return len({*shard.isr}.intersection(synced).difference(members)) >= shard.min_isr


def _is_in_store(replica: Replica, disk: str) -> bool:
    """Whether this disk is that of the replica, before or after a repair."""
    return replica.disk.partition("+")[0] in ("", disk.partition("+")[0])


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
    if spare := spare_replica(shard):
        after = _without(after, {spare})
    return replace(after, problem=problem)


def spare_replica(shard: ShardDocument) -> str:
    """Return the replica that the abort of a move removes; empty without a move.

    Any process may abort, without knowing who has synced what. So it removes a learner if there is one. Otherwise all
    replicas are members: either they have all synced the move's epoch, or no write has committed since the move began.
    """
    change = shard.change
    if change is None or not change.leaving:
        return ""
    learners = (node for node in (change.target, change.leaving, *shard.holders) if node not in shard.isr)
    return next(learners, change.leaving if change.target == shard.node else change.target)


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


def disowned(shard: ShardDocument, node: NodeDocument, primary: NodeDocument) -> ShardDocument:
    """Replace the replica that `node` has lost with a new learner (P10). `primary`: another member of the ISR."""
    learner = Replica(node.name, node.disk, shard.epoch + 1)
    replicas = [learner if replica.node == node.name else replica for replica in shard.replicas]
    return appointed(replace(shard, replicas=replicas), primary)


def with_learners(shard: ShardDocument, primary: NodeDocument, nodes: Sequence[NodeDocument]) -> ShardDocument:
    """Add a learner on each node. Requires: no change in progress. Compare the documents of all these nodes."""
    assert shard.change is None
    replicas = shard.replicas
    if not shard.replicated:  # an only copy serves what a repair has saved, and may not have recorded its disk
        disk = primary.disk if _is_in_store(replicas[0], primary.disk) else replicas[0].disk
        replicas = [Replica(primary.name, disk, shard.owned_since, in_sync=True)]
    learners = [Replica(node.name, node.disk, shard.epoch + 1) for node in nodes]
    return appointed(replace(shard, replicas=[*replicas, *learners]), primary)


def without_followers(shard: ShardDocument, nodes: Collection[str]) -> ShardDocument | None:
    """Remove followers, and lower `min_isr` to match. None: too few in-sync replicas would remain.

    Requires: no change in progress.
    """
    assert shard.change is None and shard.node not in nodes
    after = _without(next_epoch(shard, ""), nodes)
    min_isr = min(shard.min_isr, majority(len(after.replicas)))
    return replace(after, min_isr=min_isr) if len(after.isr) >= min_isr else None


def moved(shard: ShardDocument, synced: Collection[str]) -> ShardDocument | None:
    """Complete a move: remove the replica that leaves. If that is the primary, the target succeeds it.

    `synced`: as for `check_members`. None: the target is not in sync, or too few in-sync replicas would remain.
    """
    change = shard.change
    assert change is not None
    remaining = {*shard.isr} - {change.leaving}
    if (
        change.target not in remaining
        or len(remaining) < shard.min_isr
        or not _may_leave(shard, change.leaving, synced)
    ):
        return None
    shard = next_epoch(replace(shard, change=None, last_change=change.id, source=change.leaving, problem=""), "")
    if shard.node == change.leaving:
        shard = replace(shard, node=change.target, incarnation=change.target_incarnation)
    return _without(shard, {change.leaving})


def _may_leave(shard: ShardDocument, leaving: str, synced: Collection[str]) -> bool:
    """P8 for a move whose target has joined, so that the target and the primary have synced the epoch.

    With five replicas, these two are too few. They still replace a silent member, or a shard that has lost four nodes
    could never be repaired. The target has joined only after P18 was satisfied.
    """
    assert shard.change is not None
    synced = {shard.node, shard.change.target, *synced}
    return may_give_up(shard, [leaving], synced) or leaving not in synced


def inherited(parents: Sequence[ShardDocument], ready: Collection[str], epoch: int) -> list[Replica]:
    """Return the replicas of the children of a split or merge. In sync are those that have `ready` stagings."""
    isr = {parents[0].node, *ready}.intersection(*(parent.isr for parent in parents))
    return [replace(replica, since=epoch, in_sync=replica.node in isr) for replica in parents[0].replicas]
