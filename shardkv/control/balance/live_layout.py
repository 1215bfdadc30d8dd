"""`LiveLayout`: a layout that lasts from one step of the controller to the next, so that a step stays short.

Invariant: it is only a cache. Where a shard is, is current; its size and load can be a few steps old.
"""

from collections.abc import Collection, Mapping
from itertools import islice

from shardkv.control.planning.draft import REASONS, Move, PlanDraft, PlanProgress
from shardkv.control.planning.keyspace_moves import move_tail
from shardkv.control.planning.layout import Layout
from shardkv.control.planning.peer_moves import find_backbone
from shardkv.control.planning.planner import pursue_goals
from shardkv.control.state.busy_shards import has_busy_node
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.documents import PlannedMove
from shardkv.topology.shard_map import ShardMap

SHARDS_PER_STEP = 500
"""Shards that one step reads again."""
SEARCHES_MAX = 8
"""Searches without a result in one step. The next step continues with other nodes."""
NODE_MOVES_MAX = 4
GAP_SHARE = 3 / 4
"""See `PlanDraft.gap_share`. Nodes measure at different times, so during a load a gap can look wider than it is."""
PLANS_PER_ROUND = 100
"""Plans after which the searches that failed are tried again, even if others are still due."""


class LiveLayout:
    def __init__(self) -> None:
        self.layout = Layout()
        self.has_searched_all = False
        """Whether no moves from the last `next_moves` mean that there are none, and not that the search goes on."""
        self._seen = ShardMap()
        self._changed: set[int] = set()
        """Shards that are known to differ from the layout."""
        self._unread: list[int] = []
        """The rest of the current round through all shards."""
        self._pending: list[PlannedMove] = []
        self._progress = PlanProgress()
        self._plans = 0

    def update(self, cluster: ClusterState) -> bool:
        """Read the changed shards and some others. Return whether the layout has every shard where it is."""
        shards, pending = cluster.topology.shards, cluster.pending_moves()
        self._changed |= shards.changed_since(self._seen)
        self._changed |= {move.shard for move in {*pending}.symmetric_difference(self._pending)}
        self._seen, self._pending = shards, pending
        numbers = [*islice(self._changed, SHARDS_PER_STEP)]
        self._changed.difference_update(numbers)
        self._unread = self._unread or [*shards]
        while self._unread and len(numbers) < SHARDS_PER_STEP:
            numbers.append(self._unread.pop())
        moves: dict[int, list[PlannedMove]] = {}
        for move in pending:
            moves.setdefault(move.shard, []).append(move)
        for number in numbers:
            shard = shards.get(number)
            if shard is None or shard.dropped:
                self.layout.remove(number)
                continue
            load = cluster.load_of(shard)
            for move in moves.get(number, ()):
                load = load.moved(move.source, move.target)
            self.layout.put(load)
        return not self._changed

    def begin_only(self, goals: Collection[str]) -> None:
        """Note that the moves for other goals are not made yet. So these still have to exceed the whole slack."""
        self._progress.begun.intersection_update(goals)

    def next_moves(
        self,
        cluster: ClusterState,
        *,
        moves_max: int,
        leave_out: Collection[int] = (),
        resting: Collection[str] = (),
        goals: Collection[str] = tuple(REASONS),
        leeway_bytes: Mapping[str, int] = frozendict(),
    ) -> list[Move]:
        """Return the next few moves, the most urgent first. Call `update` first; the layout stays as it is.

        There can be more than `moves_max` to complete a shard or a swap. `resting`: nodes that neither give nor take.
        """
        nodes = [name for name in cluster.available_nodes() if name not in resting]
        self._plans += "size" in goals
        if self.layout.survey(nodes, cluster.profiles, self._pending) or self._plans == PLANS_PER_ROUND:
            self._plans, self._progress = 0, PlanProgress(begun=self._progress.begun, tidying=self._progress.tidying)
        draft = PlanDraft(
            self.layout,
            cluster.settings.balance_slack,
            moves_max=moves_max,
            node_moves_max=NODE_MOVES_MAX,
            searches_max=SEARCHES_MAX,
            leave_out=cluster.reserved.union(
                leave_out, cluster.damaged_shards(), (move.shard for move in self._pending)
            ),
            goals=goals,
            is_busy=has_busy_node(cluster),
            is_half_busy=has_busy_node(cluster, share=0.5),
            is_urgent={*goals} == {"room"},
            is_relief={*goals} == {"load"},
            gap_share=GAP_SHARE,
            leeway_bytes=leeway_bytes,
            progress=self._progress,
        )
        try:
            pursue_goals(draft)
        finally:
            draft.undo()
        self.has_searched_all = draft.searches_max > 0
        if not draft.is_over:
            self._progress.given_up = {each for each in self._progress.given_up if each[0] not in goals}
        return draft.moves

    def tail_moves(self, cluster: ClusterState, tail: int, gap_bytes: int, resting: Collection[str]) -> list[Move]:
        """Return the moves of a shard that is about to grow; see `move_tail`. Call `update` first."""
        nodes = [name for name in cluster.available_nodes() if name not in resting]
        if self.layout.survey(nodes, cluster.profiles, self._pending):
            self._progress = PlanProgress(begun=self._progress.begun, tidying=self._progress.tidying)
        draft = PlanDraft(self.layout, cluster.settings.balance_slack, progress=self._progress)
        try:
            find_backbone(draft)
            move_tail(draft, self.layout.shards[tail], gap_bytes)
        finally:
            draft.undo()
        return draft.moves
