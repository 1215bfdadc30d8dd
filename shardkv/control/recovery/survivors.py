"""Chooses the copy with which a shard continues: after a rebuild of the metadata, or after an accepted loss of data.

`meta rebuild` surveys the directories of the nodes; the controller, `cluster recover` and `remove-node` survey their
reports. All of them get the next document of a shard from here.

Invariant: a doubt ends only on proof that the chosen copy has every acknowledged write (`settled`), or because the
operator has given up every copy that could have more (`after_loss`).
"""

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from shardkv.control.shards.node_report import TabletReport
from shardkv.control.shards.replicas import copies_of, majority, next_epoch, with_isr
from shardkv.topology.documents import SALVAGED, Loss, Replica, ShardDocument

EPOCH_GAP = 1_000
"""Epochs to skip when a doubt ends, since an absent node may have seen later ones."""
LOSS_ACCEPTED = "A loss of data was accepted during the change."
REBUILT = "The metadata was rebuilt during the change."

Remains = Literal["older", "repaired", "empty"]
Copies = dict[str, TabletReport]
"""By node."""


class Survey(msgspec.Struct, frozen=True):
    """What some nodes have on their disks."""

    disks: Mapping[str, str]
    """`NodeDocument.disk` of each of these nodes."""
    tablets: Mapping[int, Sequence[tuple[str, TabletReport]]]
    """By shard: the tablets that are not in service, each with its node."""
    takers: Sequence[str] = ()
    """Nodes that can take a shard without any copy."""


# A shard in doubt


def unheard(shard: ShardDocument, survey: Survey) -> list[str]:
    """Return the nodes that may have had writes of a shard, and are not in the survey or have lost their copy."""
    copies = _listed_copies(shard, survey)
    heard = {
        each.node
        for each in shard.replicas
        if _has_disk(shard, each, survey) and (each.node in copies or not _needs_tablet(shard, each, survey))
    }
    others = shard.doubt.nodes if shard.doubt is not None else []
    return sorted(({*shard.holders} - heard) | ({*others} - survey.disks.keys()))


def is_proven(shard: ShardDocument, survey: Survey) -> bool:
    """Return whether the surveyed copies include one with every acknowledged write.

    Every commit is on `min_isr` disks, so fewer than that may be unheard or outside the saved ISR. That holds for the
    saved list of replicas. A log that has reached a later epoch shows that there may be another list.
    """
    missing = {*unheard(shard, survey)}
    ends = (copy.end for copy in _listed_copies(shard, survey).values() if copy.end is not None)
    if any(epoch > shard.epoch for epoch, _ in ends):
        return not missing
    return not missing or len(missing | ({*shard.holders} - {*shard.isr})) < shard.min_isr


def settled(shard: ShardDocument, survey: Survey) -> ShardDocument | None:
    """Return the document that ends the doubt about a shard without a loss. None: that needs more nodes."""
    shard = _with_later_owner(shard, survey)
    if not is_proven(shard, survey):
        return None
    missing = unheard(shard, survey)
    copies = {node: copy for node, copy in _listed_copies(shard, survey).items() if node not in missing}
    if copies:
        best = latest(shard, copies)
        equal = [node for node in shard.isr if node in copies and copies[node].end == copies[best].end]
        shard = replace(with_isr(shard, {best, *equal}), node=best, min_isr=_min_isr(shard, survey))
    return next_epoch(_out_of_doubt(shard, survey), REBUILT)


def _min_isr(shard: ShardDocument, survey: Survey) -> int:
    """A shard may be saved while it gains copies. Any learner may have joined since, unless its log shows otherwise."""
    epochs = {node: copy.end[0] for node, copy in _listed_copies(shard, survey).items() if copy.end is not None}
    missing = unheard(shard, survey)
    joined = [each for each in shard.replicas if each.node in missing or epochs.get(each.node, -1) >= each.since]
    return max(shard.min_isr, min(len(joined), majority(copies_of(shard))))


def latest(shard: ShardDocument, copies: Copies) -> str:
    """Return the node with the latest writes. Only the positions count: the saved primary and ISR may be outdated.

    An epoch that has only begun counts for nothing, since its primary may have forgotten writes.
    """
    return max(
        sorted(copies),
        key=lambda node: (_progress(shard, node, copies[node]), copies[node].end or (), node == shard.node),
    )


def _progress(shard: ShardDocument, node: str, copy: TabletReport) -> tuple[int, int]:
    if copy.end is None and shard.min_isr == 1 and node == shard.node and _is_listed(shard, node, copy):
        return shard.epoch + EPOCH_GAP, 0  # it has not started its log, so no other copy has had a batch
    return copy.data_end or copy.end or (0 if copy.change else copy.since - 1, 0)


def _out_of_doubt(shard: ShardDocument, survey: Survey) -> ShardDocument:
    """The primary appoints itself, as after a restart."""
    if shard.doubt is None:
        return replace(shard, incarnation=0)
    seen = [copy.end[0] for _, copy in survey.tablets.get(shard.id, ()) if copy.end is not None]
    return replace(shard, doubt=None, incarnation=0, epoch=max([shard.epoch, *seen]) + EPOCH_GAP)


def _with_later_owner(shard: ShardDocument, survey: Survey) -> ShardDocument:
    """Version 0.1.0 saved the topology only after a move. Until then, only the label of the tablet shows it."""
    tablets = () if shard.replicated else survey.tablets.get(shard.id, ())
    later = [(copy.since, node) for node, copy in tablets if not copy.change and copy.end is None]
    since, node = max(later, default=(0, ""))
    if since <= shard.epoch:
        return shard
    owner = Replica(node, "", since, in_sync=True)
    return replace(shard, node=node, epoch=since, owned_since=since, replicas=[owner], last_change="rebuild")


# Copies


def _listed_copies(shard: ShardDocument, survey: Survey) -> Copies:
    return {node: copy for node, copy in survey.tablets.get(shard.id, ()) if _is_listed(shard, node, copy)}


def _is_listed(shard: ShardDocument, node: str, copy: TabletReport) -> bool:
    """Whether a tablet is a replica of the shard, or the staging that its node adopts as one."""
    entry = shard.replica_on(node)
    if entry is None:
        return False
    return entry.in_sync and copy.change == shard.last_change if copy.change else copy.since == entry.since


def _has_disk(shard: ShardDocument, entry: Replica, survey: Survey) -> bool:
    """An only copy serves what `store repair` has saved."""
    disk = survey.disks.get(entry.node)
    if disk is None:
        return False
    return entry.is_on(disk) or (not shard.replicated and entry.disk.partition("+")[0] == disk.partition("+")[0])


def _needs_tablet(shard: ShardDocument, entry: Replica, survey: Survey) -> bool:
    """Whether a replica without a tablet has lost data, as opposed to not having started yet."""
    if shard.last_change == SALVAGED and entry.node in _parent_copies(shard, survey):
        return False
    return entry.in_sync and (bool(shard.last_change) or entry.since != shard.owned_since)


def _parent_copies(shard: ShardDocument, survey: Survey) -> Copies:
    """The newest tablet that each node has of the shards from which this one was split or merged."""
    found = [each for parent in shard.parents for each in survey.tablets.get(parent, ()) if not each[1].change]
    return dict(sorted(found, key=lambda each: _reach(each[1])))


def _reach(copy: TabletReport) -> tuple[int, int]:
    return copy.data_end or copy.end or (copy.since, 0)


# An accepted loss


def after_loss(
    shard: ShardDocument, survey: Survey, term: int, *, keeps_deletes: bool = True
) -> tuple[ShardDocument, Remains] | None:
    """Continue with the best copy that remains, or empty. `term`: a granted one. None: no node can take the shard.

    The chosen copy is the only member of the ISR. The others get new entries, so they fetch it.
    `keeps_deletes`: as in `Loss`.
    """
    if shard.doubt is not None:
        shard = _with_later_owner(shard, survey)
        shard = replace(shard, min_isr=_min_isr(shard, survey))
    copies = _remaining_copies(shard, survey)
    intact = {node: copy for node, copy in copies.items() if not _is_repaired(shard, node, survey)}
    parents = _parent_copies(shard, survey)
    after = replace(next_epoch(_out_of_doubt(shard, survey), LOSS_ACCEPTED), term_min=max(term, shard.term_min))
    after = replace(after, losses=[*shard.losses, Loss(shard.start, shard.stop, after.term_min, keeps_deletes)])
    if copies:
        node = latest(shard, intact or copies)
        entry, copy = shard.replica_on(node), copies[node]
        since = entry.since if entry is not None and copy.change else copy.since
        after = replace(after, last_change=after.last_change or ("" if since == after.owned_since else "recover"))
        return _with_only_member(after, node, since, survey), "older" if intact else "repaired"
    after = replace(after, owned_since=after.epoch, source=after.node)
    if parents:
        node = max(sorted(parents), key=lambda name: _reach(parents[name]))
        return _with_only_member(replace(after, last_change=SALVAGED), node, after.epoch, survey), "older"
    takers = [node for node in after.holders if node in survey.disks] or survey.takers
    if not takers:
        return None
    node = takers[shard.id % len(takers)]
    return _with_only_member(replace(after, last_change=""), node, after.epoch, survey), "empty"


def _remaining_copies(shard: ShardDocument, survey: Survey) -> Copies:
    """The newest tablet of the shard on each node, also if it is no longer listed."""
    found = sorted(survey.tablets.get(shard.id, ()), key=lambda each: each[1].since)
    unlisted = {node: copy for node, copy in found if not copy.change and copy.since <= shard.epoch}
    return unlisted | _listed_copies(shard, survey)


def _is_repaired(shard: ShardDocument, node: str, survey: Survey) -> bool:
    entry = shard.replica_on(node)
    return entry is not None and not entry.is_on(survey.disks[node])


def _with_only_member(shard: ShardDocument, node: str, since: int, survey: Survey) -> ShardDocument:
    replaced = node if node in shard.holders else shard.node
    replicas = [
        Replica(node, survey.disks[node], since, in_sync=True)
        if each.node == replaced
        else Replica(each.node, survey.disks.get(each.node, each.disk), shard.epoch)
        for each in shard.replicas
    ]
    return replace(shard, node=node, replicas=replicas, owned_since=shard.owned_since if shard.replicated else since)
