"""The attempts to change the kind of a keyspace: what they need, and what is left of them. Pure.

SHARD_CHANGES.md has the rules K1 to K11. Such a job has the kind `split`, since clients reject unknown kinds.
"""

from collections.abc import Callable, Iterator
from math import ceil

from msgspec.structs import replace

from shardkv.base.sizing import FIRST_SHARDS, range_split_size
from shardkv.base.units import size_text
from shardkv.control.planning.disks import Disks
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import drop_keyspace
from shardkv.control.state.shard_sizes import SizeLimits
from shardkv.limits import SHARDS_MAX
from shardkv.topology.documents import KEYSPACES, KeyspaceDocument, Partition, ShardDocument
from shardkv.topology.remedies import Advice, Step, advice, node_addition
from shardkv.topology.view import Topology
from shardkv.wire.messages import REPARTITIONS, MetaTxn
lazy from shardkv.control.state.cluster_state import ClusterState

RANGE_SHARDS_MAX = 256
"""The bounds of the new range shards must fit into one document. Later splits of range shards are cheap."""
DISK_SPACE_FACTOR = 1.25
"""The copy needs more than its final size, for its log and its compactions."""


def source_of(job: int) -> str:
    """Return the `source` of the stagings of a job."""
    return f"job {job}"


def shards_in(topology: Topology, keyspace: str) -> list[ShardDocument]:
    return [shard for shard in topology.shards.by_keyspace.get(keyspace, {}).values() if not shard.dropped]


def obstacle(topology: Topology, keyspace: str) -> Advice | None:
    """Return why the kind of a keyspace must not change now (K7), or None."""
    if old := topology.lacking(REPARTITIONS):
        return advice(f"These processes run an earlier version of shardkv: {', '.join(old)}. Upgrade them first.")
    if not topology.role.is_writable:
        return advice("The cluster is read-only. Change the kind at the site that takes writes.")
    if any(map(topology.pending_loss_term, shards_in(topology, keyspace))):
        return advice(
            f"Keyspace {keyspace!r} has lost data, which no backup could bring back after a change of its kind. ",
            "Restore the lost keys first, or forget the loss: `shardkv cluster status` has both commands.",
        )
    return None


def new_shard_count(cluster: ClusterState, keyspace: str, partition: Partition) -> int:
    """Return the number of shards that are about half as large as those that get split."""
    size = sum(cluster.measurement_of(shard).bytes for shard in shards_in(cluster.topology, keyspace))
    limits, nodes = SizeLimits(cluster), max(1, len(cluster.available_nodes()))
    if partition == "hash":
        return min(SHARDS_MAX, max(FIRST_SHARDS["hash"], nodes, ceil(2 * size / limits.general.split_bytes)))
    node_bytes = size * cluster.topology.keyspace_documents[keyspace].replicas // nodes
    split_bytes = range_split_size(limits.general.split_bytes, node_bytes, size, has_grown=limits.has_grown)
    return min(RANGE_SHARDS_MAX, max(1, ceil(2 * size / split_bytes)))


def lack_of_disk_space(cluster: ClusterState, keyspace: str) -> Advice | None:
    """Return which node has no room for its share of what is still to be copied, or None."""
    topology, nodes = cluster.topology, cluster.available_nodes()

    def disk_bytes(name: str) -> int:
        return sum(map(cluster.disk_bytes_of, shards_in(topology, name)))

    attempt = topology.repartitions.get(keyspace)
    left_bytes = max(0, disk_bytes(keyspace) - (disk_bytes(attempt.staging) if attempt else 0))
    share = left_bytes * DISK_SPACE_FACTOR * topology.keyspace_documents[keyspace].replicas / max(1, len(nodes))
    for disk in Disks(cluster.profiles, nodes, {}, {}).systems:
        if disk.available <= (needed := ceil(share * len(disk.nodes))):
            return advice(
                f"A second copy of keyspace {keyspace!r} needs {size_text(needed)} more on the disk of node "
                f"{disk.nodes[0]}, which has room for {size_text(max(0, int(disk.available)))}. ",
                (Step("free_disk", disk.nodes[:1]), ", or ", node_addition(topology), "."),
            )
    return None


def _unswapped(topology: Topology) -> Iterator[tuple[KeyspaceDocument, str]]:
    """Yield the stagings of changes of kind that are not committed, each with the keyspace that it copies."""
    for staging in topology.unfinished_keyspaces.values():
        restoring = staging.restoring
        if restoring is not None and restoring.job and restoring.phase == "loading" and not staging.dropped:
            yield staging, restoring.target


def held_in_doubt(topology: Topology, is_proven: Callable[[ShardDocument], bool]) -> set[int]:
    """K9: return the shards whose doubt must wait for others. An absent node may know that they were replaced."""
    held = set[int]()
    for staging, target in _unswapped(topology):
        doubted = [each for each in topology.shards.in_doubt.values() if each.keyspace in (staging.name, target)]
        if not all(map(is_proven, doubted)):
            held.update(shard.id for shard in doubted)
    return held


def clean_up(topology: Topology) -> MetaTxn | None:
    """Return the transaction that ends an attempt whose job has ended, or drops a staging without an attempt."""
    for name, attempt in topology.repartitions.items():
        job, document = topology.jobs.get(attempt.job), topology.keyspace_documents[name]
        if document.restoring is None and (job is None or job.state in ENDED):
            builder = MetaTxnBuilder(topology)
            builder.put(f"{KEYSPACES}{name}", replace(document, repartition=None))
            return builder.txn()
    for staging, target in _unswapped(topology):
        is_used = target in topology.repartitions and topology.repartitions[target].staging == staging.name
        if not is_used and not any(shard.doubt for shard in shards_in(topology, staging.name)):  # K9
            return drop_keyspace(topology, staging.name)
    return None
