"""The jobs that drop a range of keys: their request, and how far they are. Pure.

SHARD_CHANGES.md has the rules D1 to D12. Such a job has the kind `split`, since clients reject unknown kinds.
"""

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.job_documents import ENDED, new_job
from shardkv.topology.documents import JobDocument, KeyRange, ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.checks import check_droppable
from shardkv.wire.messages import MetaTxn


def submit_drop(
    topology: Topology, keyspace: str, start: bytes, stop: bytes | None, now_ms: int, *, force: bool = False
) -> MetaTxn:
    """Drop the keys in [start, stop). `force`: do not wait for absent replicas."""
    first_id = topology.keyspace(keyspace).first_id
    check_droppable(start, stop)
    builder = MetaTxnBuilder(topology)
    args = {"drop": keyspace, "first_id": first_id, "start": start, "stop": stop, "force": force or None}
    new_job(builder, "split", args, now_ms)
    return builder.txn()


def unfinished_drops(topology: Topology) -> list[JobDocument]:
    return [job for job in topology.jobs.values() if "drop" in job.args and job.state not in ENDED]


def current_drop(topology: Topology, keyspace: str) -> JobDocument | None:
    """Return the drop whose turn it is in a keyspace (D5)."""
    drops = (job for job in unfinished_drops(topology) if job.args["drop"] == keyspace)
    return min(drops, key=lambda job: job.id, default=None)


def dropped_keys(job: JobDocument) -> KeyRange:
    return job.args["start"], job.args.get("stop")


def affected_shards(topology: Topology, job: JobDocument) -> list[ShardDocument]:
    """Return the shards that may have keys of a drop. Empty: its keyspace was dropped or replaced (D6)."""
    view = topology.keyspaces.get(job.args["drop"])
    if view is None or view.first_id != job.args["first_id"]:
        return []
    return view.shards_in(*dropped_keys(job))
