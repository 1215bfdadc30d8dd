"""The moves that bring each node within its limit of peers: shards leave their copysets for those of the backbone."""

from shardkv.control.planning.copysets import Copyset
from shardkv.control.planning.disks import AMPLE
from shardkv.control.planning.draft import GOAL_MOVES_MAX, PlanDraft
from shardkv.control.planning.layout import ShardLoad

FILL_BAND = 1.5
"""A node that misses its share by this many times the slack is not taken further from it."""


def find_backbone(draft: PlanDraft) -> None:
    """Note the nodes with too many peers, and choose a backbone if there are any."""
    layout, progress = draft.layout, draft.progress
    progress.tidying &= layout.shares.keys()
    progress.tidying |= {name for name, limit in layout.peers_max.items() if len(layout.copysets.peers[name]) > limit}
    if not progress.tidying:
        progress.backbone = None
    elif progress.backbone is None:
        progress.backbone = layout.copysets.backbone(layout.peers_max, lambda each: each not in layout.crowded)


def exceeds_peers(draft: PlanDraft, destination: Copyset) -> bool:
    """Whether a shard on these nodes would have to move again for the sake of their peers."""
    layout, progress = draft.layout, draft.progress
    if len(destination) == 1 or destination in (progress.backbone or ()):
        return False
    return not progress.tidying.isdisjoint(destination) or layout.copysets.cost(destination, layout.peers_max)[0]


def tidy_peers(draft: PlanDraft) -> None:
    """Move the shards outside the backbone into it, those of the fullest nodes first."""
    layout, progress = draft.layout, draft.progress
    backbone = progress.backbone or set()
    homes: dict[str, list[Copyset]] = {name: [] for name in layout.shares}
    for copyset in sorted(filter(draft.is_available, backbone)):
        for name in copyset:
            homes[name].append(copyset)
    moves_max = len(draft.moves) + GOAL_MOVES_MAX
    while not draft.is_over and len(draft.moves) < moves_max:
        hopeful = (name for name in layout.shares if name in progress.tidying and not draft.has_given_up("peers", name))
        if (node := max(hopeful, key=layout.fill, default=None)) is None:
            return
        strays = [each for each in layout.copysets.of[node] if len(each) > 1 and each not in backbone]
        if not strays:
            progress.tidying.discard(node)
        elif not any(_rehome(draft, shard, homes) for each in strays for shard in draft.shards_in(each)):
            draft.give_up("peers", node)


def _rehome(draft: PlanDraft, shard: ShardLoad, homes: dict[str, list[Copyset]]) -> bool:
    layout, origin, band = draft.layout, shard.copyset, FILL_BAND * draft.slack
    weight, crowding = layout.weight(shard), layout.spread.crowding(origin)
    ranked = []
    for destination in {each for name in origin for each in homes[name] if len(each) == len(origin)}:
        sources = [layout.fill(name) for name in origin if name not in destination]
        targets = [layout.fill(name, weight / 2) for name in destination if name not in origin]
        if min(sources) >= 1 - band and max(targets) <= 1 + band and layout.spread.crowding(destination) <= crowding:
            ranked.append((max(targets) > 1 + draft.slack / 2, len(targets), sum(targets) - sum(sources), destination))
    for *_, destination in sorted(ranked):
        pairs = draft.pairs(shard, destination)
        if draft.has_disk_space(shard, pairs, AMPLE):
            draft.move(shard, pairs, "peers")
            return True
    return False
