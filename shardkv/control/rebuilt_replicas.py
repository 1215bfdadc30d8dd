"""Chooses the primary of a shard when the metadata is rebuilt from the directories of the nodes.

A saved topology has the current list of replicas, but its primary and ISR may be outdated. So the replica with the
highest position, by epoch first, becomes the only member of the ISR, and the others join it. Every commit is on
`min_isr` disks. The choice is therefore safe if all replicas are present, or if fewer than `min_isr` are absent or
outside the saved ISR. Otherwise the shard is *in doubt*, and is not served until the operator accepts the loss.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from shardkv.control.replicas import next_epoch
from shardkv.control.terms import TERM_GAP
from shardkv.topology.documents import Replica, ShardDocument

EPOCH_GAP = 1_000
"""Epochs to skip, since an absent node may have seen later ones."""
IN_DOUBT = "+?"
"""Added to the disk of an absent replica. If its node just starts again, it does not serve data that may be old."""


class Survey(msgspec.Struct, frozen=True):
    """What the directories that are present say about a shard."""

    disks: Mapping[str, str]
    """Of all these nodes."""
    ends: Mapping[str, tuple[int, int]]
    """By node with the tablet of its replica: the end of its log as (epoch, version)."""
    term: int
    """The highest store term of any node."""


def rebuilt(shard: ShardDocument, survey: Survey, accepted: Collection[str]) -> tuple[ShardDocument, list[str]]:
    """Return the new document of a shard that lists replicas, and the absent nodes that may have had newer data.

    The shard is in doubt unless all of those are `accepted` as lost.
    """
    replicas = [replace(each, disk=each.disk.removesuffix(IN_DOUBT)) for each in shard.replicas]
    epoch = max([shard.epoch, *(epoch for epoch, _ in survey.ends.values())]) + EPOCH_GAP
    shard = replace(shard, replicas=replicas, epoch=epoch, incarnation=0, successor="")
    present = [each.node for each in replicas if survey.disks.get(each.node) == each.disk]
    absent = [node for node in shard.holders if node not in present]
    if shard.dropped or (not shard.replicated and shard.node in survey.ends):
        return replace(shard, change=None), []
    if shard.min_isr == 1 and shard.node in survey.ends:  # it may have stopped writing the log, or not started yet
        best = shard.node
    else:
        best = max(survey.ends, key=lambda node: (node in present, survey.ends[node]), default=shard.node)
    if not absent or len(shard.holders) - len({*present} & {*shard.isr}) < shard.min_isr:
        return next_epoch(_with_only_member(shard, best), ""), []
    if not {*absent} <= {*accepted}:
        return _in_doubt(shard, min({*absent} - {*accepted})), absent
    return _after_loss(replace(shard, term_min=max(survey.term, shard.term_min) + TERM_GAP), best, survey), absent


def _with_only_member(shard: ShardDocument, node: str) -> ShardDocument:
    return replace(shard, node=node, replicas=[replace(each, in_sync=each.node == node) for each in shard.replicas])


def _in_doubt(shard: ShardDocument, absent: str) -> ShardDocument:
    """Keep all replicas, also the extra one of a move, and serve none."""
    if not shard.replicated:
        return replace(shard, change=None, last_change=shard.last_change or "rebuild")
    replicas = [replace(each, disk=each.disk + IN_DOUBT * (each.node == absent)) for each in shard.replicas]
    return _with_only_member(replace(shard, replicas=replicas, change=None), absent)


def _after_loss(shard: ShardDocument, best: str, survey: Survey) -> ShardDocument:
    """Continue with the best copy, or empty. The others get new entries, so that they discard their data."""
    if best not in survey.ends:
        best = next((node for node in shard.holders if node in survey.disks), shard.node)
    shard = next_epoch(_with_only_member(shard, best), "")
    entry, primary = shard.replica_on(best), best
    if entry is None or best not in survey.ends:
        primary = best if best in survey.disks else sorted(survey.disks)[shard.id % len(survey.disks)]
        shard, since = replace(shard, owned_since=shard.epoch, last_change=""), shard.epoch
    else:
        since = entry.since
    member = Replica(primary, survey.disks[primary], since, in_sync=True)
    replicas = [member if each.node == best else replace(each, since=shard.epoch) for each in shard.replicas]
    return replace(shard, node=primary, replicas=replicas)
