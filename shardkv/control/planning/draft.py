"""`PlanDraft`: a plan in the making. It changes a layout move by move, and checks what every goal must respect.

Invariant: a shard is planned at most once, which may take a move for each of its copies. None of these moves makes it
more crowded, or goes to a node without room.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, product
from typing import Literal

import msgspec

from shardkv.control.planning.copysets import Copyset
from shardkv.control.planning.layout import Layout, ShardLoad
from shardkv.topology.documents import PlannedMove

Reason = Literal["zone", "host", "room", "part", "keyspace", "size", "load", "peers", "growth"]
REASONS: dict[Reason, str] = {
    "zone": "replicas share a zone",
    "host": "replicas share a host",
    "room": "a disk is nearly full",
    "part": "another node lacks a part of its keyspace",
    "keyspace": "its keyspace is unevenly spread",
    "size": "sizes are uneven",
    "load": "load is uneven",
    "peers": "a node shares shards with too many others",
    "growth": "the next keys of its keyspace belong on a node with fewer of them",
}
NODE_OPS_MIN = 2_000
"""Keys per second. Load is only balanced if a node has at least this much."""
GOAL_MOVES_MAX = 2_000
"""Moves for zones, or for peers, in one draft. Nearly every shard can need some, and the controller must not stall."""


class Move(msgspec.Struct, frozen=True):
    """A planned move with its reason. One to a follower is a handover, and has no bytes."""

    shard: int
    source: str
    target: str
    bytes: int
    reason: Reason

    @property
    def planned(self) -> PlannedMove:
        return PlannedMove(self.shard, self.source, self.target, self.bytes)


@dataclass(slots=True)
class PlanProgress:
    """What one plan of a few moves tells the next."""

    begun: set[Reason] = field(default_factory=set)
    """The goals that were missed by more than the slack, and are not yet met by half of it."""
    tidying: set[str] = field(default_factory=set)
    """The nodes that had too many peers, and still have shards outside the backbone."""
    backbone: set[Copyset] | None = None
    given_up: set[tuple[Reason, object]] = field(default_factory=set)
    """The nodes and copysets for which a search found no move."""
    keyspaces: list[str] = field(default_factory=list)
    """The keyspaces whose spread is still to be checked in this round, the next one last."""


@dataclass(slots=True)
class PlanDraft:
    layout: Layout
    slack: float
    moves_max: float = float("inf")
    searches_max: float = float("inf")
    """Searches without a result, after which planning ends for now."""
    node_moves_max: float = float("inf")
    """Moves of one node, after which sizes are evened out on others. A job can then run many moves at once."""
    only_to: str | None = None
    leave_out: Collection[int] = ()
    goals: Collection[str] = tuple(REASONS)
    is_busy: bool = False
    """Whether load matters even with few keys per second, as for scans or large values."""
    is_half_busy: bool = False
    """Whether the loads of two nodes could add up to a busy one, as after a split for load."""
    is_urgent: bool = False
    """Whether a copy may move although another copy of its shard is on an unavailable node."""
    is_relief: bool = False
    """Whether load may move although the sizes become uneven. Quiet shards make up for that later."""
    gap_share: float = 1.0
    """The part of the gap between two nodes that a move for size may carry. With nearly all, they only swap roles."""
    leeway_bytes: Mapping[str, int] = field(default_factory=dict)
    """By keyspace: how far its size on a node rises and falls by itself. Such a difference starts no moves."""
    progress: PlanProgress = field(default_factory=PlanProgress)
    moves: list[Move] = field(default_factory=list)
    before: dict[int, ShardLoad] = field(default_factory=dict)
    """The planned shards as they were."""
    ops_mean: float = field(init=False)
    """The mean load of a node; 0 if the load is too low to matter."""
    _postponed: set[tuple[Reason, object]] = field(init=False, default_factory=set)
    _moves_by_node: Counter[str] = field(init=False, default_factory=Counter)

    def __post_init__(self) -> None:
        loads = [self.layout.ops[name] for name in self.layout.shares]
        matters = max(loads, default=0) >= (1 if self.is_busy else NODE_OPS_MIN)
        self.ops_mean = sum(loads) / len(loads) if matters else 0.0

    @property
    def is_over(self) -> bool:
        return len(self.moves) >= self.moves_max or self.searches_max <= 0

    def give_up(self, reason: Reason, subject: object, *, effort: float = 1, for_now: bool = False) -> None:
        """Note a search without a result. `for_now`: the next plan should try again."""
        (self._postponed if for_now else self.progress.given_up).add((reason, subject))
        self.searches_max -= effort

    def has_given_up(self, reason: Reason, subject: object) -> bool:
        return (reason, subject) in self.progress.given_up or (reason, subject) in self._postponed

    def is_available(self, copyset: Copyset) -> bool:
        """A shard with a copy on an unavailable node is left for the job that replaces that copy."""
        return self.is_urgent or all(map(self.layout.shares.__contains__, copyset))

    def is_occupied(self, node: str) -> bool:
        return self._moves_by_node.get(node, 0) >= self.node_moves_max

    def is_free(self, number: int) -> bool:
        return number not in self.before and number not in self.leave_out

    def shards_in(self, copyset: Copyset, fit: float = float("inf"), most: float = float("inf")) -> Iterator[ShardLoad]:
        """Yield movable shards up to the weight `most`: the largest up to `fit` first, then the smallest above it."""
        layout = self.layout
        entries = layout.copysets.shards.get(copyset, []) if self.is_available(copyset) else []
        fitting = bisect_right(entries, (min(fit, most) - layout.unit, 0))
        allowed = bisect_right(entries, (most - layout.unit, 0))
        numbers = (-entries[at][1] for at in chain(reversed(range(fitting)), range(fitting, allowed)))
        return (layout.shards[number] for number in numbers if self.is_free(number))

    def pairs(self, shard: ShardLoad, destination: Copyset, *, primary: str = "") -> list[tuple[str, str]]:
        """Return the moves that bring a shard to these nodes, in an order that keeps its copies spread.

        Where that leaves a choice, the primary goes to `primary`, or else to the least busy node.
        """
        layout, holders, pairs = self.layout, [*shard.holders], []
        sources = [name for name in holders if name not in destination]
        targets = [name for name in destination if name not in holders]
        targets.sort(key=lambda name: (name != primary, layout.ops[name]))
        while len(sources) > 1:
            source, target = min(
                product(sources, targets), key=lambda pair: layout.spread.crowding(replaced(holders, *pair))
            )
            sources.remove(source)
            targets.remove(target)
            holders = [*replaced(holders, source, target)]
            pairs.append((source, target))
        return [*pairs, *zip(sources, targets, strict=True)]

    def has_disk_space(self, shard: ShardLoad, pairs: list[tuple[str, str]], part: float) -> bool:
        """Whether each target of these moves takes the shard, and keeps this part of its space free."""
        disks = self.layout.disks
        systems = [disks.of[target] for _, target in pairs]
        return all(
            disks.takes(target, shard.disk_bytes * sum(each is system for each in systems), part, source=source)
            for (source, target), system in zip(pairs, systems, strict=True)
        )

    def overloads(self, shard: ShardLoad, pairs: list[tuple[str, str]]) -> bool:
        """Whether these moves put the primary on a node that would have to give load away again."""
        target, ops, nodes = dict(pairs).get(shard.node), self.layout.ops, self.layout.shares
        if not (target and shard.ops_s and (self.ops_mean or self.is_half_busy)):
            return False
        mean = self.ops_mean or sum(map(ops.__getitem__, nodes)) / len(nodes)
        return ops[target] + shard.ops_s > max(mean * (1 + 2 * self.slack), ops[shard.node])

    def move(self, shard: ShardLoad, pairs: list[tuple[str, str]], reason: Reason) -> None:
        self.before.setdefault(shard.shard, shard)
        for source, target in pairs:
            self.moves.append(Move(shard.shard, source, target, 0 if target in shard.holders else shard.bytes, reason))
            self._moves_by_node.update((source, target))
            shard = shard.moved(source, target)
        self.layout.change(shard)

    def undo(self) -> None:
        """Leave the layout as it was."""
        for shard in self.before.values():
            self.layout.change(shard)


def replaced(nodes: Collection[str], source: str, target: str) -> Copyset:
    return tuple(sorted(target if name == source else name for name in nodes))
