"""The moves that come before any balance: out of a crowded zone or host, and off a disk that is nearly full."""

from shardkv.control.planning.disks import LOW, RELIEVED, PlannedDisk
from shardkv.control.planning.draft import GOAL_MOVES_MAX, PlanDraft
from shardkv.control.planning.layout import ShardLoad

QUICK = 0.2
"""The effort of a search for one copyset, against that for a node."""


def separate(draft: PlanDraft) -> None:
    """Move copies that share a zone or a host to one with fewer of them."""
    for copyset in [*draft.layout.crowded]:
        if draft.has_given_up("zone", copyset):
            continue
        planned = len(draft.moves)
        for shard in [*draft.shards_in(copyset)]:
            if draft.is_over or len(draft.moves) >= GOAL_MOVES_MAX:
                return
            _separate(draft, shard)
        if len(draft.moves) == planned:
            draft.give_up("zone", copyset, effort=QUICK)
        if draft.is_over:
            return


def _separate(draft: PlanDraft, shard: ShardLoad) -> None:
    layout, spread, original = draft.layout, draft.layout.spread, shard.holders
    nodes = [name for name in ([draft.only_to] if draft.only_to else layout.shares) if name not in original]
    while spread.is_crowded(shard.holders):
        others = {name: [other for other in shard.holders if other != name] for name in shard.holders}
        sharing = {name: spread.sharing(name, others[name]) for name in shard.holders if name in original}
        for source in sorted(sharing, key=lambda name: (sharing[name], layout.fill(name)), reverse=True):
            roomy = (name for name in nodes if layout.disks.takes(name, shard.disk_bytes, LOW, source=source))
            target = layout.best_node(shard, others[source], roomy) if any(sharing[source]) else None
            if target is not None and (after := spread.sharing(target, others[source])) < sharing[source]:
                leaves_zone = after[0] < sharing[source][0] and spread.zone[source][0]
                draft.move(shard, [(source, target)], "zone" if leaves_zone else "host")
                shard = layout.shards[shard.shard]
                break
        else:
            return


def relieve_full_disks(draft: PlanDraft) -> None:
    """Move shards off the file systems that near their reserve, the fullest first."""
    disks = draft.layout.disks
    low = [system for system in disks.systems if disks.spare(system.nodes[0], LOW) <= 0]
    for system in sorted(low, key=lambda each: each.available):
        if not draft.is_over and not draft.has_given_up("room", system.nodes[0]):
            planned = len(draft.moves)
            _relieve(draft, system)
            if len(draft.moves) == planned:
                draft.give_up("room", system.nodes[0])


def _relieve(draft: PlanDraft, system: PlannedDisk) -> None:
    layout, spread, disks = draft.layout, draft.layout.spread, draft.layout.disks
    nodes = [name for name in ([draft.only_to] if draft.only_to else layout.shares) if disks.takes(name, 0, RELIEVED)]
    copies = [
        (shard, source)
        for source in (system.nodes if nodes else ())
        for copyset in layout.copysets.of[source]
        for shard in draft.shards_in(copyset)
    ]
    blocked = set[tuple[str, ...]]()
    for shard, source in sorted(copies, key=lambda each: (-each[0].disk_bytes, each[0].shard)):
        if draft.is_over or disks.spare(source, RELIEVED) > 0:
            return
        beside = [name for name in shard.holders if name != source]
        if not draft.is_free(shard.shard) or (source, *beside) in blocked:
            continue
        sharing = spread.sharing(source, beside)
        spread_out = [name for name in nodes if name not in beside and spread.sharing(name, beside) <= sharing]
        if not spread_out:
            blocked.add((source, *beside))
        roomy = (name for name in spread_out if disks.takes(name, shard.disk_bytes, RELIEVED))
        if (target := layout.best_node(shard, beside, roomy)) is not None:
            draft.move(shard, [(source, target)], "room")
