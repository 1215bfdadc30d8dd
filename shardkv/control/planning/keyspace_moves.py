"""The moves that spread each keyspace over the nodes, so that a busy one can use them all.

Invariants: a move leaves its target with less of the keyspace than its source had, so these moves come to an end. They
give `size_moves` nothing to take back: where the nodes would become uneven, shards of other keyspaces go the other way.
Light shards are spread by number whatever that does to the sizes, and `size_moves` keeps them so.
"""

from collections import Counter
from collections.abc import Iterator
from math import inf

from shardkv.base.sizing import RANGE_SPLIT_BYTES_MIN
from shardkv.control.planning.disks import AMPLE
from shardkv.control.planning.draft import PlanDraft, replaced
from shardkv.control.planning.layout import Layout, ShardLoad
from shardkv.control.planning.peer_moves import exceeds_peers
from shardkv.control.planning.size_moves import ROUNDING, may_leave

SLACK_FACTOR = 2
"""A keyspace may miss its share of a node by this many times the slack, since it has fewer shards than the node."""
KEYSPACES_PER_STEP = 32
"""Keyspaces that one step of the automatic balance checks. The next step continues with the others."""
PARTNERS = 3
"""The most uneven nodes that a search tries, and the partners of each in its zone and anywhere."""
EXCHANGED_MAX = 6
"""Shards that two nodes exchange at once."""


def spread_keyspaces(draft: PlanDraft) -> None:
    """Even out each keyspace. The bytes of one with nearly all the data are left to `even_sizes`."""
    layout, unchecked = draft.layout, draft.progress.keyspaces
    if not unchecked:
        unchecked += sorted(layout.keyspace_bytes, reverse=True)
    most = (1 - draft.slack) * sum(layout.stored.values())
    for name in unchecked[::-1][: None if draft.searches_max == inf else KEYSPACES_PER_STEP]:
        planned = len(draft.moves)
        while name in layout.light and not draft.is_over and _deal(draft, name):
            pass
        if name in layout.keyspace_bytes and RANGE_SPLIT_BYTES_MIN <= layout.keyspace_bytes[name].total() <= most:
            while not draft.is_over and any(_exchange(draft, name, *pair) for pair in _pairs(draft, name)):
                pass
        if draft.is_over:
            return
        if len(draft.moves) == planned:
            unchecked.remove(name)


def move_tail(draft: PlanDraft, shard: ShardLoad, gap_bytes: int) -> None:
    """Move a shard that is about to grow to the nodes with the least of its keyspace, if they have `gap_bytes` less."""
    layout = draft.layout
    stored, fair = layout.keyspace_bytes[shard.keyspace], _fair_bytes(layout, shard.keyspace)
    ranked = sorted(fair, key=lambda name: stored[name] / fair[name])
    for source in [name for name in reversed(ranked) if name in shard.holders]:
        for target in ranked:
            if (stored[target] + gap_bytes) / fair[target] > stored[source] / fair[source]:
                break
            is_full = layout.fill(target) > max(1 + draft.slack, layout.fill(source))
            if not is_full and may_move(draft, shard, source, target):
                draft.move(shard, [(source, target)], "growth")
                shard = shard.moved(source, target)
                break


def _deal(draft: PlanDraft, keyspace: str) -> bool:
    """Move a light shard for a node that has too many or too few of those of its keyspace. Return whether it did."""
    layout = draft.layout
    for source, target in _light_pairs(draft, keyspace):
        wanted = (layout.fill(source) - layout.fill(target)) * layout.shares[target] / 2
        shards = [each for each in layout.keyspace_shards[keyspace].values() if source in each.holders]
        for shard in sorted(shards, key=lambda each: (abs(layout.weight(each) - wanted), each.shard)):
            if draft.is_free(shard.shard) and layout.is_typical(shard) and may_move(draft, shard, source, target):
                draft.move(shard, [(source, target)], "keyspace")
                return True
    return False


def _light_pairs(draft: PlanDraft, keyspace: str) -> Iterator[tuple[str, str]]:
    """Yield sources above their share of light shards and targets below it, of which one misses it by a whole shard."""
    layout, held = draft.layout, draft.layout.light[keyspace]
    if sum(held.values()) < 2 or keyspace in draft.leeway_bytes:  # where keys expire, light shards come and go
        return
    surplus = layout.light_surplus(keyspace, layout.shares)
    slack = SLACK_FACTOR * draft.slack if draft.only_to is None else 0
    uneven = [name for name, extra in surplus.items() if abs(extra) >= max(1, slack * (held[name] - extra))]
    if draft.only_to is not None:  # it takes one more than it must from a node that has too many
        uneven = [draft.only_to] if draft.only_to in uneven or any(surplus[name] > 0 for name in uneven) else []
    for source, target in _with_partners(layout, uneven, surplus):
        if surplus[source] > 0 > surplus[target] and draft.only_to in (None, target):
            yield source, target


def _fair_bytes(layout: Layout, keyspace: str) -> dict[str, float]:
    """Return each node's share of a keyspace."""
    stored = layout.keyspace_bytes[keyspace]
    scale = max(1, sum(stored[name] for name in layout.shares)) / (sum(layout.shares.values()) or 1)
    return {name: share * scale for name, share in layout.shares.items()}


def _pairs(draft: PlanDraft, keyspace: str) -> Iterator[tuple[str, str]]:
    """Yield the sources and targets to try, for the nodes that miss their share of the keyspace most."""
    layout = draft.layout
    stored, fair = layout.keyspace_bytes[keyspace], _fair_bytes(layout, keyspace)
    misses = {name: stored[name] / fair[name] - 1 for name in fair}
    if draft.only_to is not None:
        uneven = [draft.only_to] if misses[draft.only_to] < 0 else []
    else:
        slack, leeway = SLACK_FACTOR * draft.slack, draft.leeway_bytes.get(keyspace, 0)
        uneven = [name for name in fair if abs(misses[name]) > max(slack, leeway / fair[name])]
    return _with_partners(layout, uneven, misses)


def _with_partners(layout: Layout, uneven: list[str], misses: dict[str, float]) -> Iterator[tuple[str, str]]:
    """Yield sources and targets: the most uneven nodes, each with those that miss their share the other way."""
    zone = layout.spread.zone
    for node in sorted(uneven, key=lambda name: -abs(misses[name]))[:PARTNERS]:
        is_source = misses[node] > 0
        others = sorted((name for name in misses if name != node), key=misses.__getitem__, reverse=not is_source)
        nearby = [name for name in others if zone[name] == zone[node]]
        for other in dict.fromkeys(others[:PARTNERS] + nearby[:PARTNERS]):
            yield (node, other) if is_source else (other, node)


def _exchange(draft: PlanDraft, keyspace: str, source: str, target: str) -> bool:
    """Move shards of a keyspace, and others back until both nodes are as even as before. Return whether it did."""
    layout, stored = draft.layout, draft.layout.keyspace_bytes[keyspace]
    fair = _fair_bytes(layout, keyspace)
    wanted = min(stored[source] - fair[source], fair[target] - stored[target])
    chosen: dict[int, tuple[str, str]] = {}
    sent = Counter[str]()
    """By keyspace: the bytes that go to the target, minus those that come back."""
    weight = 0

    def evens_out(shard: ShardLoad, giver: str, taker: str) -> bool:
        held, given = layout.keyspace_bytes[shard.keyspace], abs(sent[shard.keyspace])
        after = (held[taker] + given + shard.bytes) / layout.shares[taker]
        limit = (held[giver] - given) / layout.shares[giver]
        return after <= limit * (ROUNDING if giver == source else 1 / ROUNDING)

    while len(chosen) < EXCHANGED_MAX:
        if weight <= 0:
            pair, shards = (source, target), [*layout.keyspace_shards[keyspace].values()]
            if draft.only_to is not None:  # the rest is for the nodes that were added with it
                shards = [shard for shard in shards if shard.bytes < 2 * (fair[target] - stored[target])]
        elif draft.only_to is None:
            pair = target, source
            held = (shard for copyset in layout.copysets.of[target] for shard in draft.shards_in(copyset))
            shards = [shard for shard in held if shard.keyspace != keyspace]
        else:
            return False
        shards = [each for each in shards if pair[0] in each.holders and not each.is_light]
        shards = [each for each in shards if each.shard not in chosen and evens_out(each, *pair)]
        shards.sort(key=lambda each: (abs(each.bytes - (abs(weight) or wanted)), each.shard))
        shard = next((each for each in shards if draft.is_free(each.shard) and may_move(draft, each, *pair)), None)
        if shard is None:
            return False
        sign, chosen[shard.shard] = 1 if pair[0] == source else -1, pair
        sent[shard.keyspace] += sign * shard.bytes
        weight += sign * layout.weight(shard)
        if _stays_even(draft, source, -weight) and _stays_even(draft, target, weight):
            for number, pair in chosen.items():
                draft.move(layout.shards[number], [pair], "keyspace")
            return True
    return False


def _stays_even(draft: PlanDraft, node: str, added: int) -> bool:
    """Whether a node with this much more weight is as near its share as before, or as `even_sizes` asks."""
    layout = draft.layout
    slack = draft.slack / 2 if "size" in draft.progress.begun else draft.slack
    return abs(layout.fill(node, added) - 1) <= max(slack, abs(layout.fill(node) - 1))


def may_move(draft: PlanDraft, shard: ShardLoad, source: str, target: str) -> bool:
    """Whether the move of one copy does no harm to the other goals, apart from size."""
    origin, pairs = shard.copyset, [(source, target)]
    return (
        draft.is_available(origin)
        and may_leave(draft, origin, source, target)
        and draft.layout.keeps_parts(shard, [source], [target])
        and not exceeds_peers(draft, replaced(origin, source, target))
        and draft.has_disk_space(shard, pairs, AMPLE)
        and not draft.overloads(shard, pairs)
    )
