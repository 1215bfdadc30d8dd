"""The moves that bring each node to its share of the bytes.

Invariant: a move leaves its targets emptier than its fullest source was, so these moves come to an end.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, filterfalse, islice

from shardkv.control.planning.copysets import Copyset
from shardkv.control.planning.disks import AMPLE
from shardkv.control.planning.draft import PlanDraft, replaced
from shardkv.control.planning.layout import ShardLoad
from shardkv.control.planning.peer_moves import FILL_BAND, exceeds_peers

PARTNERS = 3
"""Nodes that a search tries of each kind: nearby, on the same host, in the same zone, and anywhere."""
COPYSETS = 6
"""Copysets of a node that a search tries, among those with a shard of a suitable size."""
SHARDS = 8
"""Shards of a copyset that are tried, if room or load rule some out."""
EMPTY_BYTES = 4096
"""A shard up to this size moves only to even out the number of shards."""
CRUMB_PART = 0.1
"""A light shard with less than this part of the mean weight of its node's shards is not worth a move for size."""
ROUNDING = 1 - 1e-9


@dataclass(frozen=True, slots=True)
class _Route:
    """A shard that can go from one copyset to another."""

    shard: ShardLoad
    pairs: list[tuple[str, str]]
    destination: Copyset
    cost: tuple[bool, int, bool, int]
    """Whether it exceeds a limit of peers, how many of its nodes it takes away from their share, whether it makes new
    peers, and the most peers that one of its nodes then has."""


def even_sizes(draft: PlanDraft) -> None:
    """Start if a node misses its share by more than the slack, and then aim for half of that."""
    layout, begun = draft.layout, draft.progress.begun
    fills = {name: layout.fill(name) for name in layout.shares}
    leeway = max(draft.leeway_bytes.values(), default=0)
    is_even = all(abs(fill - 1) <= max(draft.slack, leeway / layout.shares[name]) for name, fill in fills.items())
    if draft.only_to is None and "size" not in begun and is_even:
        return
    begun.add("size")
    while not draft.is_over:
        nodes = [draft.only_to] if draft.only_to and fills[draft.only_to] < 1 else [] if draft.only_to else fills
        uneven = (name for name in nodes if abs(fills[name] - 1) > draft.slack / 2)
        hopeful = (name for name in uneven if not (draft.has_given_up("size", name) or draft.is_occupied(name)))
        if (node := max(hopeful, key=lambda name: abs(fills[name] - 1), default=None)) is None:
            if not any(move.reason == "size" for move in draft.moves):
                begun.discard("size")
            return
        if (route := _best_route(draft, node, fills)) is None:
            draft.give_up("size", node, for_now=any(map(draft.is_occupied, fills)))
            continue
        _follow(draft, route)
        fills |= {name: layout.fill(name) for pair in route.pairs for name in pair}


def _follow(draft: PlanDraft, route: _Route) -> None:
    """Move the shard, and further ones of its copyset until one of the nodes has its share."""
    origin = route.shard.copyset
    draft.move(route.shard, route.pairs, "size")
    while not (draft.is_over or route.cost[0] or any(map(draft.is_occupied, chain(*route.pairs)))):
        fit = _fit(draft, *zip(*route.pairs, strict=True))
        if (found := _pick(draft, origin, route.destination, fit, fit)) is None:
            return
        draft.move(*found, "size")


def _best_route(draft: PlanDraft, node: str, fills: dict[str, float]) -> _Route | None:
    """The cheapest way to bring a node nearer to its share. Within the slack, it must cost nothing but the bytes."""
    layout, best = draft.layout, None
    miss, is_restricted = abs(fills[node] - 1), any(map(draft.is_occupied, fills))
    for source, target in _partners(draft, node, fills):
        for origin in islice(_origins(draft, source, target, fills), COPYSETS):
            for destination in _destinations(draft, origin, source, target, fills):
                sources = [name for name in origin if name not in destination]
                targets = [name for name in destination if name not in origin]
                wasted = sum(fills[name] <= 1 for name in sources) + sum(fills[name] >= 1 for name in targets)
                _, added, peers = layout.copysets.cost(destination, layout.peers_max)
                cost = (exceeds_peers(draft, destination), wasted, added > 0, peers if added else 0)
                if (best and cost >= best.cost) or (miss <= draft.slack and (cost[0] or wasted)):
                    continue
                # A cheaper route may lead to an occupied node. The next plan finds it.
                if is_restricted and (cost[0] or wasted or cost[3] >= len(origin)):
                    continue
                if added and miss <= draft.slack and not draft.only_to:
                    continue
                most, share = _most(draft, sources, targets, fills), layout.shares[node]
                step = miss - draft.slack / 2 if wasted else min(miss, draft.slack / 4)  # or crumbs would move
                fit = max(_fit(draft, sources, targets), min(most / 2, step * share))
                if cost[0] and not draft.only_to:  # it must not be what `tidy_peers` would take back
                    most = min(most, (miss - FILL_BAND * draft.slack) * share)
                if found := _pick(draft, origin, destination, fit, most):
                    best = _Route(*found, destination, cost)
                    if not any(cost):
                        return best
    return best


def _partners(draft: PlanDraft, node: str, fills: dict[str, float]) -> list[tuple[str, str]]:
    """The pairs of source and target to try for a node, the widest gap first."""
    layout, spread, is_source = draft.layout, draft.layout.spread, fills[node] > 1
    if is_source:
        others = [
            name for name in fills if fills[name] < fills[node] and layout.disks.takes(name, 0, AMPLE, source=node)
        ]
    else:
        others = [
            name for name in fills if fills[name] > fills[node] and layout.disks.takes(node, 0, AMPLE, source=name)
        ]
    others = sorted(filterfalse(draft.is_occupied, others), key=fills.__getitem__, reverse=not is_source)
    peers = layout.copysets.peers
    near = {*peers[node]}.union(*(peers[peer] for peer in islice(peers[node], 2 * COPYSETS)))
    kinds = (
        (name for name in others if name in near),
        (name for name in others if name in near and spread.zone[name] == spread.zone[node]),
        (name for name in others if spread.host[name] == spread.host[node]),
        (name for name in others if spread.zone[name] == spread.zone[node]),
        others,
    )
    chosen = {name for kind in kinds for name in islice(kind, PARTNERS)}
    return [(node, name) if is_source else (name, node) for name in others if name in chosen]


def _origins(draft: PlanDraft, source: str, target: str, fills: dict[str, float]) -> Iterator[Copyset]:
    """Yield the copysets of `source` with a shard that could go to `target`, and is small enough to narrow the gap."""
    layout = draft.layout
    most = (fills[source] - fills[target]) * layout.shares[target] * ROUNDING
    for each in layout.copysets.of[source]:
        is_small = layout.copysets.shards[each][0][0] + layout.unit <= most
        if is_small and may_leave(draft, each, source, target) and any(draft.shards_in(each, most=most)):
            yield each


def may_leave(draft: PlanDraft, origin: Copyset, source: str, target: str) -> bool:
    """Whether the copy on `source` can go to `target` without sharing more zones or hosts."""
    spread, beside = draft.layout.spread, [name for name in origin if name != source]
    return target not in origin and spread.sharing(target, beside) <= spread.sharing(source, beside)


def _destinations(
    draft: PlanDraft, origin: Copyset, source: str, target: str, fills: dict[str, float]
) -> Iterator[Copyset]:
    """Yield copysets with `target` instead of `source`: with no other change, those that exist, and a new one."""
    layout, spread, plain = draft.layout, draft.layout.spread, replaced(origin, source, target)
    yield plain
    if draft.only_to or len(origin) == 1:
        return
    backbone = draft.progress.backbone or ()
    existing = [each for each in layout.copysets.of[target] if each in backbone] or layout.copysets.of[target]
    for each in islice(existing, COPYSETS):
        is_other = len(each) == len(origin) and source not in each and each != plain
        if is_other and draft.is_available(each) and spread.crowding(each) <= spread.crowding(origin):
            yield each
    if not layout.held[target]:  # nodes that were added together can form a copyset of their own
        fresh, empty = plain, [name for name in fills if not layout.held[name]]
        for old in (name for name in origin if name != source):
            new = next((name for name in empty if may_leave(draft, fresh, old, name)), old)
            fresh = replaced(fresh, old, new)
        yield fresh


def _fit(draft: PlanDraft, sources: Sequence[str], targets: Sequence[str]) -> float:
    """The weight that can move before one of these nodes passes its share."""
    layout = draft.layout
    excess = min(layout.weight_on(name) - layout.shares[name] for name in sources)
    return min(excess, *(layout.shares[name] - layout.weight_on(name) for name in targets)) / ROUNDING


def _most(draft: PlanDraft, sources: list[str], targets: list[str], fills: dict[str, float]) -> float:
    """The largest weight whose move makes these nodes more even."""
    shares, fullest = draft.layout.shares, max(map(fills.__getitem__, sources))
    most = min((fullest - fills[name]) * shares[name] for name in targets)
    if len(sources) > 1:  # the sum of squares must fall too, or one node would gain at the cost of several
        gap = sum(map(fills.__getitem__, sources)) - sum(map(fills.__getitem__, targets))
        most = min(most, 2 * gap / sum(1 / shares[name] for name in (*sources, *targets)))
    return most * draft.gap_share * ROUNDING


def _pick(
    draft: PlanDraft, origin: Copyset, destination: Copyset, fit: float, most: float
) -> tuple[ShardLoad, list[tuple[str, str]]] | None:
    spare = min(draft.layout.spare_weight(name) for name in destination if name not in origin)
    fit = min(fit, spare + draft.layout.unit) if spare > 0 else fit
    shards = draft.shards_in(origin, fit, most)
    if not _evens_out_numbers(draft, origin, destination):
        shards = (shard for shard in shards if shard.bytes > EMPTY_BYTES)
    sources = [name for name in origin if name not in destination]
    targets = [name for name in destination if name not in origin]
    shards = (shard for shard in shards if not shard.is_light or _light_may_move(draft, shard, sources, targets))
    shards = (shard for shard in shards if draft.layout.keeps_parts(shard, sources, targets))
    for shard in islice(shards, SHARDS):
        pairs = draft.pairs(shard, destination)
        if draft.has_disk_space(shard, pairs, AMPLE) and not draft.overloads(shard, pairs):
            return shard, pairs
    return None


def _light_may_move(draft: PlanDraft, shard: ShardLoad, sources: list[str], targets: list[str]) -> bool:
    """Whether a light shard makes a difference beside the others of its nodes, and leaves its keyspace spread."""
    layout = draft.layout
    if any(layout.weight(shard) * layout.held[name] < CRUMB_PART * layout.weight_on(name) for name in sources):
        return False
    if not layout.is_typical(shard):
        return True
    surplus = layout.light_surplus(shard.keyspace, sources + targets)
    return all(surplus[name] > 0 for name in sources) and all(surplus[name] < 0 for name in targets)


def _evens_out_numbers(draft: PlanDraft, origin: Copyset, destination: Copyset) -> bool:
    """Whether a move leaves its targets with no more shards, for their shares, than one of its sources had."""
    held, shares = draft.layout.held, draft.layout.shares
    most = max(held[name] / shares[name] for name in origin if name not in destination)
    return all((held[name] + 1) / shares[name] <= most for name in destination if name not in origin)
