"""The moves that give each node a part of a range keyspace, however small that is beside the other data.

A node is due as many copies as one shard has, so that it can lead one shard of the keyspace.
Invariant: a copy leaves a node that has more than its due for one that has less, so these moves come to an end. The
moves for size and for keyspaces take none back: see `Layout.keeps_parts`.
"""

from shardkv.control.planning.draft import PlanDraft
from shardkv.control.planning.keyspace_moves import may_move
from shardkv.control.planning.layout import ShardLoad


def give_parts(draft: PlanDraft) -> None:
    layout = draft.layout
    for keyspace in [*filter(layout.is_spread, layout.parts)]:
        shards, held = layout.keyspace_shards[keyspace].values(), layout.parts[keyspace]
        due = len(next(iter(shards)).holders)
        if max(held.values()) <= due or keyspace in draft.leeway_bytes:  # where keys expire, the nodes take turns
            continue
        fair_keys = layout.keys[keyspace] / (len(layout.shares) or 1)
        movable = [shard for shard in shards if shard.is_small_part and draft.is_free(shard.shard)]
        spare = {each.shard: max(map(held.__getitem__, each.holders)) for each in movable}
        for shard in sorted(movable, key=lambda each: (-spare[each.shard], abs(each.keys - fair_keys), each.shard)):
            if draft.is_over:
                return
            _give(draft, shard)


def _give(draft: PlanDraft, shard: ShardLoad) -> None:
    """Move each copy that its node can spare. Several go together, which creates the fewest peers."""
    layout, due = draft.layout, len(shard.holders)
    held = layout.parts[shard.keyspace]
    for source in [name for name in shard.holders if held[name] > due]:
        lacking = (name for name in layout.shares if held[name] < due and draft.only_to in (None, name))
        targets = sorted(lacking, key=lambda name: (held[name], layout.fill(name)))
        if (target := next((name for name in targets if may_move(draft, shard, source, name)), None)) is not None:
            draft.move(shard, [(source, target)], "part")
            shard = shard.moved(source, target)
