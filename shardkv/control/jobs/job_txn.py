"""`JobTxn`: what all kinds of jobs do in a step. It updates the job, and starts changes within the limits."""

from collections.abc import Callable
from typing import Any

import msgspec

from shardkv.control.jobs.job_waits import why_waiting
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.replicas import appointed
from shardkv.control.shards.shard_changes import begin_move
from shardkv.control.state.balance_holds import is_balancing
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.replica_status import waiting_for
from shardkv.topology.documents import (
    NODES,
    JobDocument,
    PlannedMove,
    ShardAttempts,
    ShardDocument,
)
from shardkv.topology.remedies import Advice, Part, Step, advice

STARTS_MAX = 20
"""Changes started per transaction."""


class JobTxn:
    """The transaction of one job during one tick of the controller."""

    def __init__(self, cluster: ClusterState, job: JobDocument, wall_ms: int, new_change_id: Callable[[], str]) -> None:
        self._cluster = cluster
        self._topology = cluster.topology
        self._settings = cluster.settings
        self._original = self._job = job
        self._wall_ms = wall_ms
        self._new_change_id = new_change_id
        self._builder = MetaTxnBuilder(cluster.topology)
        self._started = 0
        self._blocked: Advice | None = None
        """The first reason why a change could not start. It is only shown while the job has no change in progress."""

    # The job's document

    def _set(self, **fields: Any) -> None:
        self._job = msgspec.structs.replace(self._job, **fields)

    def _explain(self, *parts: Part) -> None:
        """Say why the job waits or has failed; without parts, that nothing is wrong."""
        problem = advice(*parts)
        self._set(problem=problem.text, steps=problem.steps)

    def _end(self, state: str, *problem: Part, **fields: Any) -> None:
        self._explain(*problem)
        self._set(state=state, ended_ms=self._wall_ms, attempts={}, **fields)

    def _start(self, moves: list[PlannedMove]) -> None:
        self._set(state="running", moves=moves, started_ms=self._wall_ms)

    # Starting changes

    def _is_changing(self) -> bool:
        changing = self._topology.shards.changing.values()
        return any(shard.change and shard.change.job == self._job.id for shard in changing)

    def _change_fields(self) -> dict[str, int]:
        return {"job": self._job.id, "rate_bytes_s": self._cluster.rate_of(self._job)}

    def _may_start(self, shard: ShardDocument) -> bool:
        """Whether a change of this shard is due. Fails the job after too many attempts."""
        if self._job.state in ENDED or self._started >= STARTS_MAX or self._builder.is_full:
            return False
        if shard.dropped:
            return False
        is_handed_over = shard.successor and len(self._cluster.in_sync(shard)) >= shard.min_isr  # with fewer, none ends
        if shard.id in self._cluster.reserved or is_handed_over:
            self._note_blocked(shard)
            return False
        if shard.starts_empty:
            self._explain("Waiting for the job that changes the kind of a keyspace.")
            return False
        if shard.restoring:
            self._explain(
                f"Waiting for the restore that fills keyspace {shard.keyspace}. If it was interrupted, ",
                (Step("restore"), " again, or ", Step("drop_keyspace", keyspace=shard.keyspace), "."),
            )
            return False
        attempt = self._job.attempts.get(shard.id)
        if attempt is None:
            return True
        if self._wall_ms < attempt.next_ms <= self._wall_ms + self._settings.backoff_most_ms:
            if shard.problem:
                self._explain(f"Shard {shard.id} will be tried again. {shard.problem}")
            return False
        if attempt.count >= self._settings.attempts_max:
            reason = shard.problem or "The reason is unknown."
            self._builder = MetaTxnBuilder(self._topology)
            self._end(
                "failed", f"Shard {shard.id} was tried {attempt.count} times. {reason} ", Step("retry"), " later."
            )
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
        attempts = self._job.attempts | {number: ShardAttempts(count, self._wall_ms + pause_ms)}
        self._set(attempts=attempts)

    def _note_blocked(self, shard: ShardDocument, *nodes: str) -> None:
        attempt = self._job.attempts.get(shard.id)
        is_own_handover = shard.successor and attempt is not None and self._wall_ms < attempt.next_ms
        if self._blocked is None and not is_own_handover:
            self._blocked = why_waiting(self._cluster, self._job, shard, *nodes)

    def _wait_for(self, shard: ShardDocument, *nodes: str) -> None:
        unreachable = next(filter(self._cluster.is_unreachable, nodes), None)
        if unreachable is not None:
            self._explain(waiting_for(unreachable))
        else:
            self._note_blocked(shard, *nodes)

    def _may_rewrite(self, *shards: ShardDocument) -> bool:
        """Whether a split or merge of these shards, which have the same primary, can start now."""
        first = shards[0]
        if not self._may_start(first):
            return False
        if busy := [each for each in shards if each.id in self._cluster.reserved]:
            self._note_blocked(busy[0])
            return False
        if len({*first.holders}.intersection(*map(self._cluster.in_sync, shards))) < first.min_isr:
            self._wait_for(first, *first.holders)
            return False
        if any(each.successor for each in shards) or not self._cluster.may_change(first.node):
            self._wait_for(max(shards, key=lambda each: each.successor), first.node)
            return False
        return self._reserve_ids()

    def _start_move(self, shard: ShardDocument, source: str, target: str) -> None:
        """Start to replace the copy on `source`, which may be down, if that is due."""
        cluster = self._cluster
        if not self._may_start(shard):
            return
        if cluster.is_unreachable(shard.node) and (survivors := cluster.in_sync(shard)):
            # With too few replicas left, no follower takes over by itself. But only a primary can fill the target.
            heir = min(survivors, key=lambda name: cluster.is_damaged(shard, name))
            self._builder.require_unchanged(f"{NODES}{heir}")
            self._builder.put_shard(appointed(shard, self._topology.nodes[heir]))
            cluster.reserve([shard])
        elif not cluster.may_change(shard.node, target) or self._waits_its_turn(shard.node, target):
            self._wait_for(shard, shard.node, target)
        else:
            begin_move(
                self._builder, shard, target, leaving=source, change=self._new_change_id(), **self._change_fields()
            )
            self._on_started([shard], shard.node, target)

    def _waits_its_turn(self, *nodes: str) -> bool:
        """Whether an automatic move waits for other changes of its nodes, which leaves the rest to callers and jobs."""
        return is_balancing(self._job) and any(self._cluster.changes_by_node[name] for name in nodes)

    def _hand_over(self, shard: ShardDocument, follower: str) -> None:
        if shard.successor and len(self._cluster.in_sync(shard)) < shard.min_isr:
            self._wait_for(shard, shard.node, *shard.holders)
        elif not self._may_start(shard):
            return
        elif self._cluster.is_unfit_to_lead(shard, follower):
            problem = f"The replica of shard {shard.id} on node {follower} is damaged. "
            self._explain(problem, Step("wait"), " for its new copy, or ", Step("cancel_job", job=self._job.id), ".")
        elif follower in self._cluster.in_sync(shard):
            self._builder.put_shard(msgspec.structs.replace(shard, successor=follower))
            self._on_started([shard])
        elif self._cluster.is_unreachable(follower):
            self._explain(waiting_for(follower))
        else:
            self._explain(f"Waiting for the replica of shard {shard.id} on node {follower} to be in sync.")
