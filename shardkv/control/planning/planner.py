"""Plans which shards to move. Previews, jobs and the automatic balance use the same functions.

layout.py has the order of the goals. A plan prefers a few large moves, and moves no more than the excess of a node over
its share where that is possible. It can have several moves of one shard, which run in their order.
Invariants: a balanced cluster gets an empty plan. Balancing never gathers the replicas of a shard in fewer zones or
on fewer hosts. No move goes to a node without room.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from shardkv.base.sizing import RANGE_SPLIT_BYTES_MIN
from shardkv.control.planning.draft import REASONS as REASONS
from shardkv.control.planning.draft import Move as Move
from shardkv.control.planning.draft import PlanDraft, PlanProgress
from shardkv.control.planning.keyspace_moves import spread_keyspaces
from shardkv.control.planning.layout import Layout
from shardkv.control.planning.layout import ShardLoad as ShardLoad
from shardkv.control.planning.load_moves import even_load
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.part_moves import give_parts
from shardkv.control.planning.peer_moves import find_backbone, tidy_peers
from shardkv.control.planning.size_moves import even_sizes
from shardkv.control.planning.urgent_moves import relieve_full_disks, separate
from shardkv.public import public
from shardkv.topology.documents import PlannedMove

ASSUMED_BYTES_S = 100_000_000
"""Transfer rate assumed for an ETA if no rate is set."""
BALANCING = {
    "part": give_parts,
    "keyspace": spread_keyspaces,
    "size": even_sizes,
    "load": even_load,
    "peers": tidy_peers,
}
ROUNDS_MAX = 10
"""A rebalance plans again on its own result until nothing is left to do, at most this often."""
ROUND_SHARDS_MAX = 2_000
"""A plan gets no further round once it moves this many shards, since that would hold up the controller."""


@public("shardkv.admin")
class Plan(msgspec.Struct, frozen=True, omit_defaults=True):
    """Preview of the moves of a job."""

    moves: list[PlannedMove]
    """The copies to move, create or remove."""
    bytes: int
    """Total size of the moves."""
    eta_s: float
    """Seconds that the busiest node needs to send and receive its shards, at the given rate or 100 MB/s."""
    before: dict[str, int] = {}
    """Bytes by node before the moves."""
    after: dict[str, int] = {}
    """Bytes by node after the moves."""
    ttl_cut_ms: int = 0
    """By how much new replicas can shorten running TTLs, because the clocks of the nodes differ."""
    unplaced: list[int] = []
    """Shards of a removed node that no other running node can take now. The removal would wait for them."""
    exposed: list[int] = []
    """Shards that survive the loss of any one zone now, and would not after the moves."""
    exposed_to_machine: list[int] = []
    """Shards that survive the loss of any one machine now, and would not after the moves."""
    survives_machine: bool | None = None
    """Whether all replicated shards survive the loss of any one machine after the moves, once their copies are in sync.
    None if there are no such shards, all nodes are on one machine, or the machine of a new node is not known."""
    splits: list[int] = []
    """Shards that are too large to share. The job has them split first, and then plans its moves again."""
    uneven: str = ""
    """Why the nodes stay uneven after the job, and what helps; empty if nothing is in the way."""
    added: list[str] = []
    """For a resize: the nodes that get their share of the data."""
    removed: list[str] = []
    """For a resize: the nodes that it starts to remove, without those that are draining already."""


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


def exposed_shards(loads: list[ShardLoad], moves: list[PlannedMove], zones: Mapping[str, str]) -> list[int]:
    """Return the shards that stop surviving the loss of a zone. `zones`: by node; empty if it is unknown."""
    moved = {move.shard for move in moves}
    safe = [shard for shard in loads if shard.shard in moved and _survives(shard, zones)]
    return sorted(shard.shard for shard in _after_plan(safe, moves) if not _survives(shard, zones))


def with_machine_verdict(plan: Plan, loads: list[ShardLoad], hosts: Mapping[str, str]) -> Plan:
    """Add what the loss of a machine would do after the moves. `hosts`: by node."""
    if len({*hosts.values()}) < 2 or any(move.target and move.target not in hosts for move in plan.moves):
        return plan
    replicated = [shard for shard in _after_plan(loads, plan.moves) if shard.followers]
    return msgspec.structs.replace(
        plan,
        exposed_to_machine=exposed_shards(loads, plan.moves, hosts),
        survives_machine=all(_survives(shard, hosts) for shard in replicated) if replicated else None,
    )


def _survives(shard: ShardLoad, places: Mapping[str, str]) -> bool:
    """Whether a majority of the copies is left without any one place. `places`: the zone or host of each node."""
    copies = Counter(places.get(node, "") for node in shard.holders)
    return "" not in copies and 2 * max(copies.values()) < len(shard.holders)


def _after_plan(shards: list[ShardLoad], moves: list[PlannedMove]) -> Iterable[ShardLoad]:
    by_id = {shard.shard: shard for shard in shards}
    for move in moves:
        if (shard := by_id.get(move.shard)) is not None:
            by_id[move.shard] = _after_move(shard, move)
    return by_id.values()


def _after_move(shard: ShardLoad, move: PlannedMove) -> ShardLoad:
    """A move without a source adds a copy, and one without a target removes one."""
    if move.source and move.target:
        return shard.moved(move.source, move.target)
    return shard.placed(filter(None, [*(name for name in shard.holders if name != move.source), move.target]))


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
    only_to: Sequence[str] | None = None,
    pinned: Collection[str] = (),
    leave_out: Collection[int] = (),
    profiles: Mapping[str, NodeProfile] | None = None,
    pending: Iterable[PlannedMove] = (),
) -> list[PlannedMove]:
    """Plan moves after which `nodes` meet the goals; a node may miss its share by `slack`.

    Shards on other nodes and those in `leave_out` do not move. `only_to`: move shards only to these new nodes.
    They take turns, so what one takes beyond its share can go to another. A large plan may serve only the first ones.
    Small range keyspaces, which no automatic move evens out, also fill the other nodes, except those that are `pinned`.
    `pending`: moves that `shards` include, but that the disk space in `profiles` does not show yet.
    """
    layout = Layout(shards)
    layout.survey(nodes, profiles, pending)
    targets: dict[str | None, Collection[int]] = {None: leave_out}
    if only_to is not None:
        targets = {name: leave_out for name in only_to if name in nodes}
        if parts := _small_range_shards(layout).difference(leave_out):
            others = layout.shards.keys() - parts
            targets |= {name: others for name in nodes if name not in targets and name not in pinned}
    draft = plan = PlanDraft(layout, slack)
    before: dict[int, ShardLoad] = {}
    turns_without_moves = 0
    for target in [*targets] * ROUNDS_MAX:
        progress = PlanProgress(tidying=draft.progress.tidying)
        draft = PlanDraft(layout, slack, only_to=target, leave_out=targets[target], progress=progress)
        pursue_goals(draft)
        before |= {number: shard for number, shard in draft.before.items() if number not in before}
        turns_without_moves = 0 if draft.moves else turns_without_moves + 1
        if turns_without_moves == len(targets) or len(before) > ROUND_SHARDS_MAX:
            break
    return [move for shard in before.values() for move in _direct_moves(plan, shard)][:moves_max]


def _small_range_shards(layout: Layout) -> set[int]:
    """Return the shards of the range keyspaces that are spread by their first splits, and not yet by their size."""
    spread = (layout.keyspace_shards[name] for name in layout.parts if layout.is_spread(name))
    small = (shards for shards in spread if sum(each.bytes for each in shards.values()) < RANGE_SPLIT_BYTES_MIN)
    return {number for shards in small for number in shards}


def _direct_moves(draft: PlanDraft, shard: ShardLoad) -> Iterator[PlannedMove]:
    """Yield the moves that take a shard to where the layout has it, without the detours of planning."""
    goal = draft.layout.shards[shard.shard]
    for source, target in draft.pairs(shard, goal.copyset, primary=goal.node):
        yield PlannedMove(shard.shard, source, target, shard.bytes)
        shard = shard.moved(source, target)
    if draft.ops_mean and shard.node != goal.node:
        yield PlannedMove(shard.shard, shard.node, goal.node, 0)


def pursue_goals(draft: PlanDraft) -> None:
    """Add the moves for each goal to a draft, the most urgent first. The goal "zone" includes hosts."""
    if "zone" in draft.goals:
        separate(draft)
    if "room" in draft.goals:
        relieve_full_disks(draft)
    if draft.only_to is not None:
        give_parts(draft)
        spread_keyspaces(draft)
        even_sizes(draft)
    elif not draft.is_over:
        steps = [step for goal, step in BALANCING.items() if goal in draft.goals]
        if steps:
            find_backbone(draft)
        for step in steps:
            step(draft)


def plan_drain(
    shards: Sequence[ShardLoad],
    source: str,
    nodes: Sequence[str],
    *,
    leave_out: Collection[int] = (),
    profiles: Mapping[str, NodeProfile] | None = None,
    pending: Iterable[PlannedMove] = (),
    may_share_hosts: bool = True,
) -> list[PlannedMove]:
    """Plan moves of the copies on `source` to the best other `nodes`. Omits those that no node can take.

    `leave_out`: shards that are already planned or moving. `pending`: see `plan_rebalance`.
    `may_share_hosts`: whether a copy may get more others on its host than it has now.
    """
    layout, moves = Layout(shards), []
    layout.survey([name for name in nodes if name != source], profiles, pending)
    layout.expect()
    leaving = [shard for shard in shards if source in shard.holders and shard.shard not in leave_out]
    for shard in sorted(leaving, key=lambda each: (-each.disk_bytes, each.shard)):
        among = None if may_share_hosts else layout.spread.hosts_apart(shard.holders, source)
        target = layout.best_node(shard, beside=[name for name in shard.holders if name != source], among=among)
        if target is not None:
            layout.change(shard.moved(source, target))
            moves.append(PlannedMove(shard.shard, source, target, shard.bytes))
    return moves
