"""Names each copy of a shard in which its node has found damage, and says how to replace it."""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import listed
from shardkv.control.status.findings import Finding, finding
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import Advice, Step, advice


def damaged_shards(cluster: ClusterState, node: str) -> list[ShardDocument]:
    """Return the shards whose copy on a running node is damaged. One that is out of sync is being replaced already."""
    numbers = sorted(cluster.last_reports[node].damaged) if cluster.is_up(node) else []
    shards = filter(None, map(cluster.topology.shards.get, numbers))
    return [shard for shard in shards if node in shard.isr and not shard.dropped]


def damage_findings(cluster: ClusterState) -> Iterator[Finding]:
    for node in sorted(cluster.last_reports):
        alike: dict[tuple[str, str], list[ShardDocument]] = defaultdict(list)
        for shard in damaged_shards(cluster, node):
            alike[shard.keyspace, _remedy(cluster, shard, node).text].append(shard)
        for (keyspace, _), shards in alike.items():
            problem = f"Node {node} has damaged data in {listed([each.id for each in shards])} of keyspace {keyspace}. "
            yield finding("data_damaged", node, problem, _remedy(cluster, shards[0], node))


def _remedy(cluster: ClusterState, shard: ShardDocument, node: str) -> Advice:
    sound = [name for name in shard.holders if not cluster.is_damaged(shard, name)]
    if not sound or shard.min_isr == 1:
        return advice(
            "No intact copy is left: calls that need the damaged block fail, and in time all writes to the shard do. ",
            "Check the disk. If you have a recent backup, ",
            f"run `shardkv backup restore LOCATION --keyspace {shard.keyspace} --replace`. ",
            (
                "To keep all that is still readable instead, ",
                Step("repair_store", [node], destroys_only_copy=True),
                ".",
            ),
        )
    absent = [name for name in sound if not cluster.is_up(name)]
    return advice(
        f"Check its disk. It fetches a new copy as soon as {shard.min_isr} other replicas are in sync. ",
        Step("start", absent) if absent else Step("wait", [node]),
        ".",
    )
