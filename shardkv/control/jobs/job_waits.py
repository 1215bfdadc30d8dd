"""Why a job waits, if none of its own steps has said so: for another job, a handover, or a shard that is not served."""

from shardkv.control.recovery.in_doubt_shards import doubt_advice
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.documents import JobDocument, ShardDocument
from shardkv.topology.remedies import Advice, Step, advice


def why_waiting(cluster: ClusterState, job: JobDocument, shard: ShardDocument, *nodes: str) -> Advice | None:
    """Return what keeps a job from changing a shard on these nodes. None: its own work, or nothing that lasts."""
    topology, limit = cluster.topology, cluster.settings.changes_per_node
    if shard.doubt is not None:
        return doubt_advice(cluster, [shard])[0]
    if shard.change is not None:
        return waiting_behind(topology.jobs.get(shard.change.job), job, f"is changing shard {shard.id}")
    if (attempt := topology.repartitions.get(shard.keyspace)) is not None:
        return waiting_behind(topology.jobs.get(attempt.job), job, f"changes the kind of keyspace {shard.keyspace}")
    for node in nodes:
        if not cluster.is_up(node):
            return advice(f"Waiting for a report from node {node}.")
        if cluster.changes_by_node[node] >= limit:
            changing = topology.shards.changing.values()
            busy = {each.change.job for each in changing if each.change and node in (each.node, each.change.target)}
            others = [topology.jobs[number] for number in sorted(busy) if number in topology.jobs]
            other = min(others, key=lambda each: each.state != "paused", default=None)
            return waiting_behind(other, job, f"occupies node {node} (changes_per_node is {limit})")
    if shard.successor:
        return advice(f"Waiting for the handover of shard {shard.id} from node {shard.node} to {shard.successor}.")
    if len(cluster.in_sync(shard)) < shard.min_isr:
        return advice(f"Waiting for the replicas of shard {shard.id} to be in sync.")
    return None


def waiting_behind(other: JobDocument | None, job: JobDocument, what: str) -> Advice | None:
    if other is None or other.id == job.id:
        return None
    if other.state != "paused":
        return advice(f"Waiting for job {other.id}, which {what}.")
    resume, cancel = Step("resume_job", job=other.id), Step("cancel_job", job=other.id)
    return advice(f"Waiting for job {other.id}, which is paused and {what}. ", resume, ", or ", cancel, ".")
