"""The handovers, moves and swaps that relieve busy nodes, as far as the sizes stay even.

Invariant: the node that gets load ends clearly less busy than the one that gives it was. So these moves come to an end,
and noise in the load does not reverse them.
"""

from collections import Counter
from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice

from shardkv.control.planning.copysets import Copyset
from shardkv.control.planning.disks import AMPLE
from shardkv.control.planning.draft import PlanDraft, replaced
from shardkv.control.planning.layout import ShardLoad
from shardkv.control.planning.peer_moves import exceeds_peers

CANDIDATES = 4
"""Nodes, copysets and shards that a search tries."""
GAIN_MIN = 0.002
"""The least part of a node's load that is worth a move."""

_Relocation = tuple[ShardLoad, list[tuple[str, str]]]


def even_load(draft: PlanDraft) -> None:
    """Start if a node is twice the slack above the mean, and then aim for the slack."""
    ops, nodes, begun = draft.layout.ops, draft.layout.shares, draft.progress.begun
    if draft.ops_mean and any(ops[name] > draft.ops_mean * (1 + 2 * draft.slack) for name in nodes):
        begun.add("load")
    while "load" in begun and not draft.is_over:
        busy = (name for name in nodes if ops[name] > draft.ops_mean * (1 + draft.slack) > 0)
        hopeful = (name for name in busy if not draft.has_given_up("load", name))
        if (source := max(hopeful, key=ops.__getitem__, default=None)) is None:
            if not any(move.reason == "load" for move in draft.moves):
                begun.discard("load")
            return
        led = (each for each in draft.layout.led[source].values() if each.ops_s > GAIN_MIN * ops[source])
        shards = [each for each in led if draft.is_free(each.shard) and draft.is_available(each.holders)]
        if not _hand_over(draft, shards) and not _relocate(draft, source, shards):
            draft.give_up("load", source)


def _peak(draft: PlanDraft, source: str, target: str, gain: float) -> float | None:
    """The higher load of the two nodes once `gain` has moved; None if that is no clear improvement."""
    ops = draft.layout.ops
    if not draft.layout.disks.takes(target, 0):  # it is only idle because it refuses writes
        return None
    if gain <= GAIN_MIN * ops[source] or ops[target] + gain > ops[source] * (1 - max(draft.slack, GAIN_MIN)):
        return None
    return max(ops[source] - gain, ops[target] + gain)


def _hand_over(draft: PlanDraft, shards: list[ShardLoad]) -> bool:
    options = [
        (peak, draft.layout.ops[follower], shard.shard, follower)
        for shard in shards
        for follower in shard.followers
        if (peak := _peak(draft, shard.node, follower, shard.ops_s)) is not None
    ]
    if options:
        *_, number, follower = min(options)
        shard = draft.layout.shards[number]
        draft.move(shard, [(shard.node, follower)], "load")
    return bool(options)


def _relocate(draft: PlanDraft, source: str, shards: list[ShardLoad]) -> bool:
    """Move a busy shard to one of the least busy nodes, if necessary in exchange for a quiet one."""
    layout, ops = draft.layout, draft.layout.ops
    idle = sorted(layout.shares, key=ops.__getitem__)
    same_zone = (name for name in idle if layout.spread.zone[name] == layout.spread.zone[source])
    for target in dict.fromkeys([*idle[:CANDIDATES], *islice(same_zone, CANDIDATES)]):
        peaks = [(peak, each.shard) for each in shards if (peak := _peak(draft, source, target, each.ops_s))]
        for _, number in nsmallest(CANDIDATES, peaks):
            shard = layout.shards[number]
            for destination in _destinations(draft, shard, target):
                for plan in _with_swaps(draft, shard, destination, target):
                    if _is_acceptable(draft, plan, target):
                        for each, pairs in plan:
                            draft.move(each, pairs, "load")
                        if (landed := layout.shards[number]).node != target:  # it had to stay in its zone
                            draft.move(landed, [(landed.node, target)], "load")
                        return True
    return False


def _destinations(draft: PlanDraft, shard: ShardLoad, target: str) -> Iterator[Copyset]:
    """Yield the copysets with `target` instead of the primary. Those that exist make no new peers, and come first."""
    layout, origin = draft.layout, shard.copyset
    existing = (each for each in layout.copysets.of[target] if len(each) == len(origin) and shard.node not in each)
    plain = [replaced(origin, shard.node, target)] if target not in origin else []
    for each in dict.fromkeys([*islice(existing, CANDIDATES), *plain]):
        is_spread = layout.spread.crowding(each) <= layout.spread.crowding(origin)
        if is_spread and draft.is_available(each) and not exceeds_peers(draft, each):
            yield each


def _with_swaps(draft: PlanDraft, shard: ShardLoad, destination: Copyset, target: str) -> Iterator[list[_Relocation]]:
    layout, there = draft.layout, (shard, draft.pairs(shard, destination, primary=target))
    yield [there]
    if layout.spread.crowding(shard.holders) <= layout.spread.crowding(destination):
        similar = islice(draft.shards_in(destination, fit=layout.weight(shard)), 4 * CANDIDATES)
        for other in nsmallest(CANDIDATES, similar, key=lambda each: each.ops_s):
            yield [there, (other, draft.pairs(other, shard.copyset))]


def _is_acceptable(draft: PlanDraft, plan: list[_Relocation], primary: str) -> bool:
    """Whether these moves relieve the first shard's node, and keep the sizes as even as the draft requires.

    `primary`: the node that then leads the first shard.
    """
    layout, weights, gains = draft.layout, Counter[str](), dict[str, float]()
    for shard, pairs in plan:
        for source, target in pairs:
            weights[source] -= layout.weight(shard)
            weights[target] += layout.weight(shard)
            if source == shard.node:
                gains[source] = gains.get(source, 0) - shard.ops_s
                leader = primary if shard is plan[0][0] else target
                gains[leader] = gains.get(leader, 0) + shard.ops_s
    busy = plan[0][0].node
    return (
        -gains[busy] > GAIN_MIN * layout.ops[busy]
        and all(_peak(draft, busy, name, gain) for name, gain in gains.items() if gain > GAIN_MIN * layout.ops[busy])
        and all(
            draft.is_relief or abs(layout.fill(name, added) - 1) <= max(draft.slack, abs(layout.fill(name) - 1))
            for name, added in weights.items()
        )
        and all(draft.has_disk_space(shard, pairs, AMPLE) for shard, pairs in plan)
    )
