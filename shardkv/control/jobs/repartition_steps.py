"""The next step of a job that changes the kind of a keyspace: it starts attempts, and ends those that cannot succeed.

A node leads each attempt, and commits it (../commands/repartition.py).

Invariant: the job ends only when its keyspace has no attempt, so no commit follows a failure or a cancellation.
"""

from msgspec.structs import replace

from shardkv.control.jobs.job_txn import JobTxn
from shardkv.control.jobs.job_waits import waiting_behind, why_waiting
from shardkv.control.jobs.replica_count import is_complete
from shardkv.control.state import repartitions
from shardkv.control.state.balance_holds import shards_of
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import active_nodes
from shardkv.control.state.replica_status import more_nodes, waiting_for
from shardkv.topology.documents import KEYSPACES, NODES, KeyspaceDocument, Repartition, ShardAttempts
from shardkv.topology.remedies import Advice, Step, advice

ALL_SHARDS = 0
"""The key under which the job counts its attempts."""


class RepartitionSteps(JobTxn):
    """The part of `JobRun` for changes of kind. It also runs while the job is paused or being cancelled."""

    def _repartition(self) -> None:
        job, name = self._job, self._job.args["repartition"]
        keyspace = self._topology.keyspace_documents.get(name)
        self._builder.require_unchanged(f"{KEYSPACES}{name}")
        if keyspace is None or keyspace.dropped:
            self._end("failed", f"Keyspace {name!r} was dropped.")
        elif keyspace.restored_from == repartitions.source_of(job.id):
            self._await_switch(keyspace)
        elif keyspace.first_id != job.args["first_id"]:
            self._end("failed", f"Keyspace {name!r} was replaced.")
        elif keyspace.repartition is not None and keyspace.repartition.job == job.id:
            self._check_attempt(keyspace, keyspace.repartition)
        elif job.state == "cancelling":
            self._end("cancelled")
        elif job.state != "paused" and keyspace.repartition is None:
            self._start_attempt(keyspace)

    def _await_switch(self, keyspace: KeyspaceDocument) -> None:
        """End the job once the running nodes follow the commit."""
        key, cluster = f"{KEYSPACES}{keyspace.name}", self._cluster
        behind = filter(cluster.is_up, cluster.unreported(self._topology.revision_of(key)))
        if keyspace.restoring is None and not any(behind):
            self._builder.put(key, replace(keyspace, restored_from=""))
            self._end("done", done=sorted(self._topology.shards.by_keyspace.get(keyspace.name, ())))

    def _check_attempt(self, keyspace: KeyspaceDocument, attempt: Repartition) -> None:
        if self._job.state == "cancelling":
            self._end("cancelled")
        elif final := self._final_problem(keyspace.name):
            self._end("failed", final)
        elif attempt.is_final:
            self._end("failed", attempt.problem)
        elif other := self._other_job(keyspace.name):  # that is no failure of this job
            self._explain(other)
            self._set(attempts={})
        elif problem := attempt.problem or self._why_lost(keyspace.name, attempt):
            self._retry_later(problem)
        else:
            shards = repartitions.shards_in(self._topology, keyspace.name)
            changing = next((shard for shard in shards if shard.change is not None), None)
            self._explain((changing and why_waiting(self._cluster, self._job, changing)) or "")
            return
        self._builder.put(f"{KEYSPACES}{keyspace.name}", replace(keyspace, repartition=None))

    def _final_problem(self, name: str) -> Advice | None:
        return repartitions.obstacle(self._topology, name) or repartitions.lack_of_disk_space(self._cluster, name)

    def _other_job(self, name: str) -> Advice | None:
        """A drop or a change of replicas goes first: after the switch, it would fail."""
        for _, job in sorted(self._topology.jobs.items()):
            if job.state not in ENDED and name in (job.args.get("drop"), job.args.get("keyspace")):
                return waiting_behind(job, self._job, f"changes keyspace {name}")
        return None

    def _why_lost(self, name: str, attempt: Repartition) -> str:
        """Return why the leader cannot finish or end the attempt; empty if it can."""
        topology = self._topology
        if attempt.leader not in topology.nodes or topology.nodes[attempt.leader].incarnation != attempt.incarnation:
            return f"Node {attempt.leader} restarted."
        holders = {node for each in (name, attempt.staging) for node in topology.shards.copies.get(each, ())}
        absent = next(filter(self._cluster.is_unreachable, sorted({attempt.leader, *holders})), None)
        return f"No report from node {absent} for {self._settings.away_ms / 1000:g} s." if absent else ""

    def _retry_later(self, problem: str) -> None:
        count = self._job.attempts[ALL_SHARDS].count + 1 if self._job.attempts else 1
        if count >= self._settings.attempts_max:
            self._end("failed", f"The copy was tried {count} times. {problem} ", Step("retry"), " later.")
            return
        pause_ms = min(self._settings.backoff_ms << min(count - 1, 20), self._settings.backoff_most_ms)
        self._set(attempts={ALL_SHARDS: ShardAttempts(count, self._wall_ms + pause_ms)})
        self._explain(f"The copy starts over. {problem}")

    def _start_attempt(self, keyspace: KeyspaceDocument) -> None:
        cluster, name, partition = self._cluster, keyspace.name, self._job.args["partition"]
        if self._job.state == "planned":
            self._start([])
        next_ms = self._job.attempts[ALL_SHARDS].next_ms if self._job.attempts else 0
        if self._wall_ms < next_ms <= self._wall_ms + self._settings.backoff_most_ms:
            return
        if final := self._final_problem(name):
            self._end("failed", final)
        elif waiting := self._other_job(name) or self._why_unready(keyspace):
            self._explain(waiting)
        else:
            leader = self._topology.nodes[self._topology.keyspace(name).shards[0].node]
            count = repartitions.new_shard_count(cluster, name, partition)
            nodes = [node for node in active_nodes(self._topology) if cluster.is_up(node)]
            attempt = Repartition(
                self._new_change_id(), self._job.id, partition, leader.name, leader.incarnation, count, nodes
            )
            self._builder.require_unchanged(f"{NODES}{leader.name}")
            self._builder.put(f"{KEYSPACES}{name}", replace(keyspace, repartition=attempt))
            cluster.reserve(repartitions.shards_in(self._topology, name))
            self._explain()

    def _why_unready(self, keyspace: KeyspaceDocument) -> Advice | None:
        """An attempt keeps other jobs from its shards, so repairs and unfinished splits go first."""
        cluster, shards = self._cluster, repartitions.shards_in(self._topology, keyspace.name)
        for shard in shards:
            if absent := next(filter(cluster.is_unreachable, shard.holders), None):
                return waiting_for(absent)
            is_ready = is_complete(shard, keyspace.replicas) and len(cluster.in_sync(shard)) == len(shard.isr)
            if not is_ready or cluster.report_of(shard) is None:
                return advice(f"Waiting for all copies of shard {shard.id} to be in sync.")
        if len(cluster.available_nodes()) < keyspace.replicas:
            return advice(f"Waiting for {keyspace.replicas} nodes that can take shards. ", more_nodes(cluster))
        numbers = {shard.id for shard in shards}
        for _, job in sorted(self._topology.jobs.items()):
            if job.id < self._job.id and job.state not in ENDED and not numbers.isdisjoint(shards_of(job)):
                return waiting_behind(job, self._job, f"changes keyspace {keyspace.name}")
        return None
