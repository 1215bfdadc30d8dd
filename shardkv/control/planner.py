"""Plans which shards to move so that all nodes store about the same. Previews and jobs use the same functions.

A plan moves each shard at most once and prefers a few large moves. It moves no more than the excess of a node over the
mean where that is possible. It balances bytes first, then load as far as the bytes stay balanced.
Bytes count for each replica, and load for the primary.
Invariants: a balanced cluster gets an empty plan. Balancing never gathers the replicas of a shard on fewer hosts.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain

import msgspec

from shardkv.topology.documents import PlannedMove

ASSUMED_BYTES_S = 100_000_000
"""Transfer rate assumed for an ETA if no rate is set."""
SHARD_BYTES = 64 * 1024
"""Minimum weight added to the size of each shard, so that a nearly empty cluster gets equal numbers of shards."""
NODE_OPS_MIN = 2_000
"""Keys per second. Load is only balanced if a node has at least this much."""
SWAP_CANDIDATES = 40
"""Shards per node that are considered for a swap: the busiest of one node, the least busy of the other."""


class ShardLoad(msgspec.Struct, frozen=True):
    """A shard with its node, size and load."""

    shard: int
    node: str
    bytes: int
    ops_s: float = 0.0
    followers: tuple[str, ...] = ()

    @property
    def holders(self) -> tuple[str, ...]:
        return (self.node, *self.followers)

    def moved(self, source: str, target: str) -> ShardLoad:
        """Return the shard after the copy on `source` has moved, unless `target` already has one."""
        if target in self.holders:
            return self
        node, *followers = (target if name == source else name for name in self.holders)
        return ShardLoad(self.shard, node, self.bytes, self.ops_s, tuple(followers))


class Plan(msgspec.Struct, frozen=True, omit_defaults=True):
    """Preview of the moves of a job."""

    moves: list[PlannedMove]
    """(shard, source, target, bytes) each. A new replica has no source, and a removed one has no target."""
    bytes: int
    eta_s: float
    """Seconds that the busiest node needs to send and receive its shards, at the given rate or 100 MB/s."""
    before: dict[str, int] = {}
    """Bytes by node before the moves."""
    after: dict[str, int] = {}
    """Bytes by node after the moves."""
    ttl_cut_ms: int = 0
    """By how much new replicas can shorten running TTLs, because the clocks of the nodes differ."""


def preview(
    shards: Iterable[ShardLoad], nodes: Iterable[str], moves: Sequence[PlannedMove], rate_bytes_s: int = 0
) -> Plan:
    """Return the effect of `moves` on the nodes that own `shards`, and on `nodes`."""
    before = dict.fromkeys(nodes, 0)
    for shard in shards:
        for node in shard.holders:
            before[node] = before.get(node, 0) + shard.bytes
    after, traffic = dict(before), dict[str, int]()
    for move in moves:
        after[move.source] = after.get(move.source, 0) - move.bytes
        after[move.target] = after.get(move.target, 0) + move.bytes
        for node in filter(None, (move.source, move.target) if move.target else ()):
            traffic[node] = traffic.get(node, 0) + move.bytes
    after.pop("", None)
    eta_s = max(traffic.values(), default=0) / (rate_bytes_s or ASSUMED_BYTES_S)
    return Plan(list(moves), sum(move.bytes for move in moves if move.target), eta_s, before, after)


def after_moves(loads: list[ShardLoad], moves: list[PlannedMove]) -> list[ShardLoad]:
    """Return the shards as they will be after these moves."""
    by_id = {each.shard: each for each in loads}
    for move in moves:
        by_id[move.shard] = by_id[move.shard].moved(move.source, move.target)
    return [*by_id.values()]


def plan_rebalance(
    shards: Sequence[ShardLoad],
    nodes: Sequence[str],
    *,
    slack: float = 0.1,
    moves_max: int | None = None,
    only_to: str | None = None,
    leave_out: Collection[int] = (),
    hosts: Mapping[str, str] | None = None,
) -> list[PlannedMove]:
    """Plan moves after which each of `nodes` stores about the mean.

    There are none if all of them are within `slack` of the mean. Otherwise it aims for half of that. Shards on other
    nodes and those in `leave_out` do not move. `only_to`: move shards only to this node. `hosts`: of each node.
    """
    layout = Layout(shards, nodes, leave_out, hosts)
    groups = [[*nodes]]
    if len(layout.by_host) > 1 and any(shard.followers for shard in shards):
        _separate(layout, shards, moves_max, only_to)
        groups += layout.by_host.values()  # a host with few nodes can be stuck above the mean
    for group in groups:
        if only_to in group or (only_to is None and _spread([layout.weights[name] for name in group]) > slack):
            _balance(layout, group, slack / 2, moves_max, only_to)
    loaded = max(layout.ops.values(), default=0) >= NODE_OPS_MIN
    if only_to is None and loaded and _spread(layout.ops.values()) > 2 * slack:
        _balance_load(layout, slack, moves_max)
    return layout.moves


def plan_drain(
    shards: Sequence[ShardLoad],
    source: str,
    nodes: Sequence[str],
    *,
    leave_out: Collection[int] = (),
    hosts: Mapping[str, str] | None = None,
    room: Mapping[str, int] | None = None,
) -> list[PlannedMove]:
    """Plan moves of the copies on `source` to the emptiest other `nodes`. Omits those that no node can take.

    `leave_out`: shards that are already planned or moving. `room`: the bytes that a node can take, if limited.
    """
    layout, free = Layout(shards, [name for name in nodes if name != source], leave_out, hosts), dict(room or {})
    leaving = [shard for shard in shards if source in shard.holders and shard.shard not in leave_out]
    for shard in sorted(leaving, key=lambda each: (-each.bytes, each.shard)):
        targets = (name for name in layout.weights if free.get(name, shard.bytes) >= shard.bytes)
        target = layout.emptiest(targets, beside=[name for name in shard.holders if name != source])
        if target is not None:
            layout.move(shard, source, target)
            if target in free:
                free[target] -= shard.bytes
    return layout.moves


class Layout:
    """Weight and load of each node during planning. A fixed weight per shard also balances their number."""

    def __init__(
        self, shards: Sequence[ShardLoad], nodes: Iterable[str], fixed: Collection[int], hosts: Mapping[str, str] | None
    ) -> None:
        self.weights = dict.fromkeys(nodes, 0.0)
        self.ops = dict.fromkeys(self.weights, 0.0)
        self.movable: dict[str, list[ShardLoad]] = {name: [] for name in self.weights}
        """By node, the shards that may still be moved, the smallest first."""
        self.free: set[int] = set()
        """Their ids. A shard with a copy on an unavailable node is left for the job that replaces that copy."""
        self.moves: list[PlannedMove] = []
        self._host_of = (hosts or {}).get
        self.by_host: dict[str | None, list[str]] = {}
        for name in self.weights:
            self.by_host.setdefault(self._host_of(name), []).append(name)
        self._weight_min = max(SHARD_BYTES, sum(shard.bytes for shard in shards) // (100 * len(shards) or 1))
        for shard in sorted(shards, key=_by_size):
            present, weight = [name for name in shard.holders if name in self.weights], self.weight(shard)
            if shard.shard not in fixed and len(present) > len(shard.followers):
                self.free.add(shard.shard)
            for name in present:
                self.weights[name] += weight
                if shard.shard in self.free:
                    self.movable[name].append(shard)
            if shard.node in self.ops:
                self.ops[shard.node] += shard.ops_s

    def weight(self, shard: ShardLoad) -> int:
        """Return the weight of a shard: an integer, so that a move between equal loads has no gain by rounding."""
        return shard.bytes + self._weight_min

    def mean(self, by: str = "weights") -> float:
        amounts: dict[str, float] = getattr(self, by)
        return sum(amounts.values()) / len(amounts) if amounts else 0.0

    def shifted(self, shard: ShardLoad, target: str) -> int:
        """Return the weight that a move adds to its target. A move to a follower is only a handover."""
        return 0 if target in shard.followers else self.weight(shard)

    def sharing(self, shard: ShardLoad, source: str, node: str) -> int:
        """Return how many copies of a shard, apart from that on `source`, are on the host of `node`."""
        return [self._host_of(name) for name in shard.holders if name != source].count(self._host_of(node))

    def may_move(self, shard: ShardLoad, source: str, target: str) -> bool:
        return target not in shard.holders and self.sharing(shard, source, target) <= self.sharing(
            shard, source, source
        )

    def primaries(self, source: str, target: str) -> list[ShardLoad]:
        """Return the shards whose load can go from one node to the other, by a move or a handover."""
        led = (shard for shard in self.movable[source] if shard.node == source)
        return [shard for shard in led if target in shard.followers or self.may_move(shard, source, target)]

    def emptiest(self, nodes: Iterable[str], *, beside: Collection[str]) -> str | None:
        """Return the best node for a copy whose siblings are on the nodes `beside`: on another host, if possible."""
        taken = [*map(self._host_of, beside)]
        return min(
            (name for name in nodes if name not in beside),
            key=lambda name: (taken.count(self._host_of(name)), self.weights[name], self.ops[name], name),
            default=None,
        )

    def count(self, shard: ShardLoad, node: str, copies: int) -> None:
        """Add the weight of a copy to a node; with -1, subtract it."""
        if node in self.weights:
            self.weights[node] += copies * self.weight(shard)

    def move(self, shard: ShardLoad, source: str, target: str) -> None:
        copies = int(target not in shard.followers)
        for node, sign in ((source, -1), (target, 1)):
            self.count(shard, node, sign * copies)
            if source == shard.node and node in self.ops:
                self.ops[node] += sign * shard.ops_s
        for node in shard.holders if shard.shard in self.free else ():
            del self.movable[node][bisect_left(self.movable[node], _by_size(shard), key=_by_size)]
        self.free.discard(shard.shard)
        self.moves.append(PlannedMove(shard.shard, source, target, copies * shard.bytes))


def _by_size(shard: ShardLoad) -> tuple[int, int]:
    return shard.bytes, -shard.shard


def _spread(amounts: Collection[float]) -> float:
    """The largest deviation from the mean, as a fraction of the mean."""
    mean = sum(amounts) / (len(amounts) or 1)
    return max(abs(amount - mean) / mean for amount in amounts) if mean else 0.0


def _separate(layout: Layout, shards: Sequence[ShardLoad], moves_max: int | None, only_to: str | None) -> None:
    """Move replicas that share a host to a host with fewer of them."""
    for shard in shards:
        if len(layout.moves) == moves_max:
            return
        if shard.shard not in layout.free:
            continue
        sharing, _, source = max((layout.sharing(shard, n, n), layout.weights[n], n) for n in shard.holders)
        target = layout.emptiest([only_to] if only_to else layout.weights, beside=shard.holders) if sharing else None
        if target is not None and layout.sharing(shard, source, target) < sharing:
            layout.move(shard, source, target)


def _balance(layout: Layout, nodes: list[str], slack: float, moves_max: int | None, only_to: str | None) -> None:
    """Move shards to the emptiest of `nodes`, one at a time. A node that cannot take any is not tried again."""
    mean = sum(layout.weights[name] for name in nodes) / len(nodes)
    targets = {only_to} if only_to is not None else {*nodes}
    while targets and (moves_max is None or len(layout.moves) < moves_max):
        target = min(targets, key=lambda name: (layout.weights[name], name))
        for source in sorted(nodes, key=lambda name: (-layout.weights[name], name)):
            room, excess = mean - layout.weights[target], layout.weights[source] - mean
            if min(room, excess) <= 0 or max(room, 0 if only_to else excess) <= slack * mean:
                continue
            if shard := _pick_shard(layout, source, target, min(room, excess)):
                layout.move(shard, source, target)
                break
        else:
            targets.remove(target)


def _pick_shard(layout: Layout, source: str, target: str, fit: float) -> ShardLoad | None:
    """The largest shard up to the weight `fit`; otherwise the smallest that narrows the gap between the nodes."""
    shards, gap = layout.movable[source], layout.weights[source] - layout.weights[target]
    fitting, narrowing = bisect_right(shards, fit, key=layout.weight), bisect_left(shards, gap, key=layout.weight)
    ranked = map(shards.__getitem__, chain(reversed(range(fitting)), range(fitting, narrowing)))
    return next((shard for shard in ranked if layout.may_move(shard, source, target)), None)


def _balance_load(layout: Layout, slack: float, moves_max: int | None) -> None:
    """Move or swap shards to relieve the busiest node, while the bytes stay within the slack."""
    mean = layout.mean("ops")
    while moves_max is None or len(layout.moves) < moves_max:
        source = max(layout.ops, key=lambda name: (layout.ops[name], name))
        target = min(layout.ops, key=lambda name: (layout.ops[name], name))
        excess = min(layout.ops[source] - mean, mean - layout.ops[target])
        if excess <= slack * mean:
            return
        moves = _best_load_move(layout, source, target, excess, slack)
        if not moves or (moves_max is not None and len(layout.moves) + len(moves) > moves_max):
            return
        for shard, node in moves:
            layout.move(shard, shard.node, node)


def _best_load_move(
    layout: Layout, source: str, target: str, excess: float, slack: float
) -> list[tuple[ShardLoad, str]]:
    """The move or swap that transfers the most load up to `excess`, if any."""
    mean = layout.mean()
    busiest = sorted(layout.primaries(source, target), key=lambda each: (-each.ops_s, each.shard))[:SWAP_CANDIDATES]
    least_busy = sorted(layout.primaries(target, source), key=lambda each: (each.ops_s, each.shard))[:SWAP_CANDIDATES]
    by_rank: dict[tuple[float, int, int, int], list[tuple[ShardLoad, str]]] = {}
    for shard in busiest:
        for other in [None, *least_busy]:
            gain = shard.ops_s - (other.ops_s if other else 0.0)
            shift = layout.shifted(shard, target) - (layout.shifted(other, source) if other else 0.0)
            after = (layout.weights[source] - shift, layout.weights[target] + shift)
            if not excess / 10 < gain <= excess or any(abs(each - mean) > slack * mean for each in after):
                continue
            rank = (gain, -1 if other else 0, -shard.shard, -(other.shard if other else 0))
            by_rank[rank] = [(shard, target)] + ([(other, source)] if other else [])
    return by_rank[max(by_rank)] if by_rank else []
