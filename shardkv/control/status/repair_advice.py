"""Why the replicas of an absent node are not replaced.

Only the controller knows for how long a node has been absent. So the status names an obstacle as soon as the node
stops answering, which can be before the repair is due.
"""

from collections.abc import Iterator

from shardkv.base.units import size_text
from shardkv.control.jobs.healing import HOLD_MS, is_drained, needs_repair, repair_profiles
from shardkv.control.planning.disks import Disks
from shardkv.control.planning.spread import Spread
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import listed
from shardkv.topology.documents import JobDocument, ShardDocument
from shardkv.topology.remedies import Advice, Step, advice, node_addition


def repair_advice(cluster: ClusterState) -> Iterator[Advice]:
    for node, shards in _due_repairs(cluster):
        if no_room := _disk_space_advice(cluster, node, shards):
            yield no_room
        elif job := _abandoned_job(cluster, node):
            outcome = "was cancelled." if job.state == "cancelled" else f"has failed: {job.problem}"
            when = f"{HOLD_MS // 60_000} minutes after job {job.id}"
            yield Advice(f"The repair of node {node} starts again {when}, which {outcome}")


def repair_notes(cluster: ClusterState) -> Iterator[str]:
    """Name the repairs that lack a spare node. That is normal in a small cluster, and the absent node has advice."""
    available = {*cluster.available_nodes()}
    spread = Spread(cluster.profiles, available)
    waiting: set[str] = set()
    for node, shards in _due_repairs(cluster):
        if stuck := [shard.id for shard in shards if available <= {*shard.holders}]:
            yield f"{_cannot_replace(node, stuck)}: every running node that takes shards already has a copy."
        elif not all(_targets(cluster, spread, shard, node) for shard in shards):
            waiting.add(cluster.hosts[node])
    for host in sorted(waiting):
        yield (
            f"Replicas on machine {host} are not replaced: the other machines have a copy already, and "
            "replace_on_same_host is false."
        )


def _targets(cluster: ClusterState, spread: Spread, shard: ShardDocument, node: str) -> list[str]:
    """The nodes that may replace the replica on `node`, in the order of `spread`."""
    holders = shard.holders
    if cluster.settings.replace_on_same_host:
        return [name for name in spread.nodes if name not in holders]
    return spread.hosts_apart(holders, node)


def _due_repairs(cluster: ClusterState) -> Iterator[tuple[str, list[ShardDocument]]]:
    """Yield each absent node with the shards whose replica a repair would replace."""
    for node in sorted(cluster.topology.members) if cluster.settings.auto_replace else ():
        if not cluster.is_up(node) and not is_drained(cluster, node):
            held = (shard for shard in cluster.topology.shards.held_by(node) if shard.replicated and not shard.dropped)
            if shards := [each for each in held if each.change is None and needs_repair(cluster, each, node)]:
                yield node, sorted(shards, key=lambda shard: shard.id)


def _disk_space_advice(cluster: ClusterState, node: str, shards: list[ShardDocument]) -> Advice | None:
    available = cluster.available_nodes()
    disks = Disks(repair_profiles(cluster, node), available, stored={}, arriving={})
    roomiest_first = Spread(cluster.profiles, sorted(available, key=lambda name: -disks.spare(name, 0)))
    stuck: list[int] = []
    targets: set[str] = set()
    needed_bytes = 0
    for shard in shards:
        target = next(iter(_targets(cluster, roomiest_first, shard, node)), None)
        size = cluster.disk_bytes_of(shard)
        if target is not None and not disks.takes(target, size):
            stuck.append(shard.id)
            targets.add(target)
            needed_bytes += size
    if not stuck:
        return None
    return advice(
        f"{_cannot_replace(node, stuck)}: no node has room for {size_text(needed_bytes)}, since a repair uses at most ",
        ("half of the free space. ", Step("free_disk", sorted(targets)), ", or ", node_addition(cluster.topology), "."),
    )


def _abandoned_job(cluster: ClusterState, node: str) -> JobDocument | None:
    """The repair that has recently failed or was cancelled, and holds back the next one."""
    wall_ms = max((last.report.wall_ms or 0 for last in cluster.last_reports.values() if last.report), default=0)
    for job in cluster.topology.jobs.values():
        is_abandoned = job.args.get("repair") == node and job.state in ("failed", "cancelled")
        if is_abandoned and wall_ms - job.ended_ms < HOLD_MS:
            return job
    return None


def _cannot_replace(node: str, shards: list[int]) -> str:
    return f"The replicas of {listed(shards)} on node {node} cannot be replaced"
