"""The next step of a job that drops a range: it replaces each affected shard by a child without these keys.

Invariant: the job ends only when it has no change in progress, so it deletes no key that is written after its end.
"""

from shardkv.control.jobs.job_txn import JobTxn
from shardkv.control.jobs.job_waits import waiting_behind
from shardkv.control.shards.shard_changes import begin_drop, next_shard_id
from shardkv.control.state.drops import affected_shards, current_drop, dropped_keys
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.replica_status import waiting_for
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import advice


class DropSteps(JobTxn):
    """The part of `JobRun` for drops."""

    def _drop(self) -> None:
        topology, job = self._topology, self._job
        shards = affected_shards(topology, job)
        if not shards:
            self._end("failed", f"Keyspace {job.args['drop']!r} was dropped or replaced.")
            return
        # A shard remembers only its last drop, so two jobs would undo each other's progress.
        if earlier := waiting_behind(current_drop(topology, job.args["drop"]), job, "drops another range"):
            self._explain(earlier)
            return
        if job.state == "planned":
            self._start([])
        due = [shard for shard in shards if shard.last_drop != job.id]
        if not due:
            self._end("done", done=[shard.id for shard in shards])
        elif not self._cluster.ids_reserved:
            self._start_drops(due)

    def _start_drops(self, due: list[ShardDocument]) -> None:
        before = self._job
        keys = dropped_keys(before)
        for shard in due:
            if self._may_start(shard) and self._has_replicas_for_drop(shard):
                self._reserve_ids()
                child = next_shard_id(self._topology) + self._started
                begin_drop(self._builder, shard, keys, child, change=self._new_change_id(), **self._change_fields())
                self._on_started([shard], shard.node)
        if self._job.state in ENDED and self._is_changing():
            self._job = before  # it fails once its other changes are over
        elif self._started:
            attempts = self._job.attempts
            self._set(attempts={shard.id: attempts[shard.id] for shard in due if shard.id in attempts})

    def _has_replicas_for_drop(self, shard: ShardDocument) -> bool:
        """D7: a replica that misses the change has to copy all that remains of the shard."""
        cluster = self._cluster
        in_sync = cluster.in_sync(shard)
        if len(in_sync) < shard.min_isr:
            self._wait_for(shard, *shard.holders)
            return False
        if not cluster.may_change(shard.node):
            self._wait_for(shard, shard.node)
            return False
        missing = [node for node in shard.holders if node not in in_sync]
        if not missing or self._job.args.get("force"):
            return True
        if cluster.is_unreachable(missing[0]):
            way_out = " To continue without it, cancel this job and repeat the drop with --force."
            self._explain(waiting_for(missing[0]), way_out)
        else:
            self._blocked = advice(f"Waiting for the replica of shard {shard.id} on node {missing[0]} to be in sync.")
        return False
