"""Bootstrap: sizes a new cluster for the nodes of all its first machines, which are set up one after the other.

Each metadata process stores the number of nodes on its machine. The cluster is created once all have done so.
An adopted cluster is never created: its metadata processes wait until it is copied into their store.
"""

from contextlib import suppress

import msgspec

from shardkv.errors import MetadataUnavailable
from shardkv.servers.metadata.store import MetaStore
from shardkv.topology.documents import CLUSTER_KEY, ClusterDocument
from shardkv.transport.loop import Backoff
from shardkv.wire.messages import MetaCompare, MetaPut

FOUNDING = "founding/"
SHARDS_MIN = 32
SHARDS_PER_NODE = 2
"""So that every node leads some, and the load of a lost one can go to more than one other."""


class Founding(msgspec.Struct, frozen=True, kw_only=True):
    """The part of one metadata process in the creation of a cluster."""

    name: str
    machines: int
    """How many take part."""
    own_nodes: int
    sizes_shards: bool
    """Whether the number of shards follows that of the nodes."""


async def sized(
    store: MetaStore, founding: Founding, cluster: ClusterDocument
) -> tuple[ClusterDocument, list[MetaPut]] | None:
    """Return the document to create, and the puts that delete the stored numbers. None: a machine is still missing."""
    counts = {each.key: msgspec.msgpack.decode(each.value or b"") for each in (await store.read(FOUNDING)).entries}
    key = FOUNDING + founding.name
    if counts.get(key) != founding.own_nodes:
        await store.txn([MetaCompare(CLUSTER_KEY, 0)], [MetaPut(key, msgspec.msgpack.encode(founding.own_nodes))])
        counts[key] = founding.own_nodes
    if len(counts) < founding.machines:
        return None
    nodes = sum(counts.values())
    # The same number for each node.
    shards = nodes * max(SHARDS_PER_NODE, -(-SHARDS_MIN // nodes)) if founding.sizes_shards else cluster.shards
    return msgspec.structs.replace(cluster, nodes_wanted=nodes, shards=shards), [MetaPut(key, None) for key in counts]


async def existing_cluster(store: MetaStore) -> ClusterDocument:
    """Wait until the store has a cluster, and return its document."""
    backoff = Backoff()
    while True:
        with suppress(MetadataUnavailable):
            entry = await store.get(CLUSTER_KEY)
            if entry is not None and entry.value is not None:
                return msgspec.msgpack.decode(entry.value, type=ClusterDocument)
        await backoff.pause()
