"""The next step of a job: record finished moves, skip those overtaken by other jobs, and start those that are due.

Invariant: each step is one transaction that compares the job's document. Steps of two controllers therefore never mix,
and a cancelled job starts nothing. Results are derived from the shards; none are kept in memory.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from itertools import accumulate
from typing import Any

import msgspec

from shardkv.control.changes import (
    TransactionBuilder,
    abandon,
    begin_merge,
    begin_move,
    begin_split,
    check_neighbors,
    check_split_at,
)
from shardkv.control.cluster_state import ClusterState
from shardkv.control.jobs import ENDED
from shardkv.control.keyspaces import desired_state
from shardkv.control.planner import plan_drain
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import (
    HASH_TOKENS,
    JOBS,
    WANTED,
    Attempt,
    DesiredNodeDocument,
    JobDocument,
    PlannedMove,
    ShardDocument,
    TopologyBound,
)
from shardkv.wire.messages import MetaTxn

STARTS_MAX = 20
"""Changes started per transaction."""
LIST_MAX = 1_000
"""Moves and shards in each list of a job. Older ones are removed from the list."""
PLAN_BYTES_MAX = 256 * 1024
"""Size of the moves in a job's document, which must fit into a transaction that is otherwise full."""


def _first_stage(moves: list[PlannedMove]) -> list[PlannedMove]:
    """The moves that fit into the job's document, together with their ids in the list of finished moves."""
    sizes = accumulate(len(msgspec.msgpack.encode((move, move.shard))) for move in moves)
    return moves[: bisect_left(list(sizes), PLAN_BYTES_MAX)]


class JobRun:
    """One job during one tick of the controller."""

    def __init__(self, cluster: ClusterState, job: JobDocument, wall_ms: int, new_change_id: Callable[[], str]) -> None:
        self._cluster = cluster
        self._topology = cluster.topology
        self._settings = cluster.settings
        self._original = self._job = job
        self._wall_ms = wall_ms
        self._new_change_id = new_change_id
        self._builder = TransactionBuilder(cluster.topology)
        self._started = 0

    def txn(self) -> MetaTxn | None:
        """Return the transaction of the job's next step; None if there is nothing to do."""
        if self._job.state in ENDED or self._job.state == "paused":
            return None
        if self._job.state == "cancelling":
            changing = self._topology.shards.changing.values()
            if not any(shard.change and shard.change.job == self._job.id for shard in changing):
                self._end("cancelled", self._job.problem)  # the controller has aborted all of its changes
        else:
            steps = {
                "add": self._add,
                "remove": self._remove,
                "rebalance": self._rebalance,
                "move": self._move,
                "split": self._split,
                "merge": self._merge,
            }
            steps[self._job.kind]()
        if self._job == self._original and not self._builder:
            return None
        self._builder.put(f"{JOBS}{self._job.id}", self._job)
        return self._builder.txn()

    # The job's document

    def _set(self, **fields: Any) -> None:
        self._job = msgspec.structs.replace(self._job, **fields)

    def _end(self, state: str, problem: str = "", **fields: Any) -> None:
        self._set(state=state, problem=problem, ended_ms=self._wall_ms, attempts={}, **fields)

    def _start(self, moves: list[PlannedMove]) -> None:
        self._set(state="running", moves=moves, started_ms=self._wall_ms)

    def _start_stage(self, moves: list[PlannedMove]) -> None:
        """Start a plan. Of one that is too large to store, start a part; the rest is planned again after it."""
        stage = _first_stage(moves)
        args = {name: value for name, value in self._job.args.items() if name != "moves_left"}
        self._set(args=args | {"moves_left": len(moves) - len(stage)} if stage != moves else args)
        self._start(stage)

    # Kinds of jobs

    def _add(self) -> None:
        node = self._job.args["node"]
        if self._job.state == "planned":
            if not self._cluster.accepts_shards(node) and node in self._topology.nodes:
                self._end("failed", f"Node {node} is {desired_state(self._topology, node)}: it takes no shards.")
            elif not self._cluster.is_up(node):
                self._set(problem=f"Node {node} has not joined yet.")
            elif not self._needs_reports():
                self._start_stage(self._cluster.plan_rebalance(only_to=node, moves_max=self._moves_max()))
        self._run_moves()

    def _rebalance(self) -> None:
        if self._job.state == "planned" and not self._needs_reports():
            if self._job.moves:
                self._start(self._job.moves)
            else:
                self._start_stage(self._cluster.plan_rebalance(moves_max=self._moves_max()))
        self._run_moves()

    def _moves_max(self) -> int | None:
        limit: int | None = self._job.args.get("moves_left", self._job.args.get("moves_max"))
        return limit

    def _needs_reports(self) -> bool:
        """Whether to wait for reports: without the sizes of the shards, the plan would be poor."""
        owners = self._topology.shards.per_node
        unreported = sorted(
            name for name in owners if not self._cluster.is_up(name) and not self._cluster.is_unreachable(name)
        )
        if unreported:
            self._set(problem=f"Waiting for shard reports from {', '.join(unreported)}.")
        return bool(unreported)

    def _move(self) -> None:
        if self._job.state == "planned":
            shard = self._topology.shards.get(self._job.args["shard"])
            if shard is None:
                self._end("failed", f"There is no shard {self._job.args['shard']} any more.")
                return
            planned = PlannedMove(shard.id, shard.node, self._job.args["node"], self._cluster.bytes_of(shard.id))
            self._start([planned])
        self._run_moves(alone=True)

    def _remove(self) -> None:
        node = self._job.args["node"]
        if self._job.state == "planned":
            self._start([])
        owned = [shard for shard in self._topology.shards.values() if shard.node == node]
        changing = self._topology.shards.changing.values()
        incoming = [shard for shard in changing if shard.change and shard.change.target == node]
        self._record_moves(owned)
        if not owned and not incoming:
            self._stop_node(node)
            return
        unreachable = self._cluster.is_unreachable(node) or node not in self._topology.nodes
        if unreachable and self._job.args.get("accept_data_loss") == node:
            self._abandon([shard for shard in owned if shard.id not in self._cluster.reserved])
        elif unreachable:
            self._set(
                problem=f"Node {node} is not running and has the only copy of {len(owned)} shards. Start it again, or "
                f"accept the loss of its data: `shardkv cluster remove-node {node} --force --accept-data-loss {node}`."
            )
        else:
            self._drain(node)

    def _record_moves(self, owned: list[ShardDocument]) -> None:
        """Record shards that have left the node as done."""
        remaining = {shard.id for shard in owned}
        arrived = [
            move.shard for move in self._job.moves if move.shard not in remaining and move.shard not in self._job.done
        ]
        if arrived:
            attempts = {shard: each for shard, each in self._job.attempts.items() if shard in remaining}
            self._set(done=[*self._job.done, *arrived][-LIST_MAX:], attempts=attempts)

    def _drain(self, node: str) -> None:
        """Plan moves for shards without a usable target, and start the moves that are due."""
        available = [name for name in self._cluster.available_nodes() if name != node]
        if not available:
            self._set(problem="No other node can take shards now.")
            return
        planned = {move.shard for move in self._job.moves if move.target in available}
        moves = plan_drain(self._cluster.loads(), node, available, leave_out=planned | self._cluster.reserved)
        replanned = {move.shard for move in moves}
        kept = [move for move in self._job.moves if move.shard not in replanned]
        self._set(moves=[*kept, *moves][-LIST_MAX:])
        for move in self._job.moves:
            shard = self._topology.shards.get(move.shard)
            if shard is not None and shard.node == node:
                self._start_move(shard, move.target)

    def _stop_node(self, node: str) -> None:
        """Remove the empty node. No new move can target it, since moves compare the document that this changes."""
        wanted = self._topology.wanted.get(node) or DesiredNodeDocument(node)
        if wanted.state == "active":
            self._end("failed", f"The removal of node {node} was cancelled.")
            return
        self._builder.put(f"{WANTED}{node}", msgspec.structs.replace(wanted, state="removed"))
        self._end("done")

    def _abandon(self, lost: list[ShardDocument]) -> None:
        available = self._cluster.available_nodes()
        if not available:
            self._set(problem="No other node can take shards now.")
            return
        lost = lost[:STARTS_MAX]
        for number, shard in enumerate(lost):
            abandon(self._builder, shard, available[number % len(available)])
            if self._builder.is_full:
                lost = lost[: number + 1]
                break
        self._cluster.reserve(lost)
        self._set(skipped=[*self._job.skipped, *(shard.id for shard in lost)][-LIST_MAX:])

    def _split(self) -> None:
        number = self._job.args["shard"]
        if self._job.state == "planned":
            self._start([])
        shard = self._topology.shards.get(number)
        if shard is None:
            children = [each.id for each in self._topology.shards.with_parents.values() if number in each.parents[:1]]
            if len(children) < 2 and number not in self._job.attempts:
                self._end("failed", f"There is no shard {number} any more.")
            else:
                self._end("done", done=children)
            return
        at = self._split_token(shard)
        if at is not None and self._may_start(shard) and self._cluster.may_change(shard.node) and self._reserve_ids():
            begin_split(self._builder, shard, at, change=self._new_change_id(), **self._change_fields())
            self._on_started([shard], shard.node)

    def _split_token(self, shard: ShardDocument) -> TopologyBound | None:
        """The token to split at; None: not known yet, or there is none and the job has failed."""
        report = self._cluster.report_of(shard)
        at: TopologyBound | None = self._job.args.get("at")
        if at is None and report is not None:
            at = report.middle
        if at is None and isinstance(shard.start, int):
            stop = shard.stop if isinstance(shard.stop, int) else HASH_TOKENS
            at = shard.start + (stop - shard.start) // 2
        if at is None:
            self._set(problem=f"Waiting for node {shard.node} to report the middle key of shard {shard.id}.")
            return None
        try:
            check_split_at(shard, at)
        except InvalidArgument as error:
            if shard.change is None:
                self._end("failed", error.message)
            return None
        return at

    def _merge(self) -> None:
        pair = (self._job.args["left"], self._job.args["right"])
        if self._job.state == "planned":
            self._start([])
        left, right = (self._topology.shards.get(number) for number in pair)
        if left is None or right is None:
            with_parents = self._topology.shards.with_parents.values()
            children = [each.id for each in with_parents if list(pair) == each.parents[:2]]
            if not children and not (left is None and right is None and pair[0] in self._job.attempts):
                self._end("failed", f"Shards {pair[0]} and {pair[1]} do not both exist any more.")
            else:
                self._end("done", done=children)
        elif left.change is None and right.change is None:
            self._merge_or_colocate(left, right)

    def _merge_or_colocate(self, left: ShardDocument, right: ShardDocument) -> None:
        try:
            check_neighbors(left, right)
        except InvalidArgument as error:
            self._end("failed", error.message)
            return
        if left.node == right.node:
            ready = self._may_start(left) and right.id not in self._cluster.reserved
            if ready and self._cluster.may_change(left.node) and self._reserve_ids():
                begin_merge(self._builder, left, right, change=self._new_change_id(), **self._change_fields())
                self._on_started([left, right], left.node)
            return
        smaller, other = sorted((left, right), key=lambda each: (self._cluster.bytes_of(each.id), each.id))
        if not self._cluster.accepts_shards(other.node):
            smaller, other = other, smaller
        if not self._cluster.accepts_shards(other.node):
            self._set(problem=f"Neither node {left.node} nor node {right.node} takes shards now.")
            return
        self._start_move(smaller, other.node)

    # Moves

    def _run_moves(self, *, alone: bool = False) -> None:
        """Run the planned moves. `alone`: the job is a single move, and fails if that is skipped."""
        finished, skipped = {*self._job.done}, {*self._job.skipped}
        for move in self._job.moves:
            if move.shard in finished or move.shard in skipped or self._job.state != "running":
                continue
            shard = self._topology.shards.get(move.shard)
            if shard is not None and shard.node == move.target:
                finished.add(move.shard)
            elif shard is None or shard.node != move.source or not self._cluster.accepts_shards(move.target):
                if shard is None or shard.change is None or shard.change.job != self._job.id:
                    skipped.add(move.shard)
            else:
                self._start_move(shard, move.target)
        if self._job.state != "running":
            return
        if finished != {*self._job.done} or skipped != {*self._job.skipped}:
            attempts = {s: each for s, each in self._job.attempts.items() if s not in finished | skipped}
            self._set(done=_in_order(self._job, finished), skipped=_in_order(self._job, skipped), attempts=attempts)
        if len(finished) + len(skipped) == len(self._job.moves):
            if alone and skipped:
                self._end("failed", f"Shard {self._job.moves[0].shard} was split, merged, dropped or moved meanwhile.")
            elif "moves_left" in self._job.args:
                self._set(state="planned", moves=[], done=[], skipped=[], started_ms=0)
            else:
                self._end("done")

    def _start_move(self, shard: ShardDocument, target: str) -> None:
        if not self._may_start(shard):
            return
        if not self._cluster.may_change(shard.node, target):
            unreachable = next(filter(self._cluster.is_unreachable, (shard.node, target)), None)
            if unreachable is not None:
                self._set(problem=f"Waiting for node {unreachable}, which is not running.")
            return
        begin_move(self._builder, shard, target, change=self._new_change_id(), **self._change_fields())
        self._on_started([shard], shard.node, target)

    # Starting changes

    def _change_fields(self) -> dict[str, int]:
        return {"job": self._job.id, "rate_bytes_s": self._cluster.rate_of(self._job)}

    def _may_start(self, shard: ShardDocument) -> bool:
        """Whether a change of this shard is due. Fails the job after too many attempts."""
        if self._job.state in ENDED or self._started >= STARTS_MAX or self._builder.is_full:
            return False
        if shard.id in self._cluster.reserved or shard.dropped:
            return False
        attempt = self._job.attempts.get(shard.id)
        if attempt is None:
            return True
        if self._wall_ms < attempt.next_ms <= self._wall_ms + self._settings.backoff_most_ms:
            return False
        if attempt.count >= self._settings.attempts_max:
            reason = shard.problem or "The reason is unknown."
            self._builder = TransactionBuilder(self._topology)
            self._end("failed", f"Shard {shard.id} was tried {attempt.count} times. {reason}")
            return False
        return True

    def _reserve_ids(self) -> bool:
        """Reserve the shard id counter for this tick; return False if another job has it."""
        if self._cluster.ids_reserved:
            return False
        self._cluster.ids_reserved = True
        return True

    def _on_started(self, shards: list[ShardDocument], *nodes: str) -> None:
        self._started += 1
        self._cluster.reserve(shards, *nodes)
        number = shards[0].id
        count = self._job.attempts[number].count + 1 if number in self._job.attempts else 1
        pause_ms = min(self._settings.backoff_ms << min(count - 1, 20), self._settings.backoff_most_ms)
        attempts = self._job.attempts | {number: Attempt(count, self._wall_ms + pause_ms)}
        self._set(attempts=attempts, problem="")


def _in_order(job: JobDocument, shards: set[int]) -> list[int]:
    return [move.shard for move in job.moves if move.shard in shards]
