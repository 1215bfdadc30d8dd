"""How much of its replication log a node keeps for other replicas (S11).

No safety depends on it: a replica that the log cannot bring up to date fetches a snapshot.
"""

from __future__ import annotations

from shardkv.limits import MIB
from shardkv_node.engine.store import Store
from shardkv_node.replication.core.state import NodeState
from shardkv_node.replication.tablet_source import room_taken

COPY_BYTES_MIN = 64 * MIB
"""What a full copy costs at least, with its flushes and syncs for each shard. So small nodes restart without one."""


def useful_log_bytes(node: NodeState, store: Store) -> int:
    """Return how much of the log is worth keeping.

    Followers keep it too, because one of them may be the primary by the time that an absent replica returns.
    """
    segments = node.storage.segments
    if _are_all_in_sync(node):
        # The last closed segment covers the moment until this node learns that a replica has left the ISR.
        return segments.size - sum(closed.size for closed in [*segments.closed.values()][:-1])
    if segments.size <= COPY_BYTES_MIN:
        return COPY_BYTES_MIN
    tablets = node.storage.chains.keys() & store.catalog.tablets.keys()
    return max(COPY_BYTES_MIN, sum(room_taken(store, tablet) for tablet in tablets))


def _are_all_in_sync(node: NodeState) -> bool:
    """Before its first view, a node has no replicas, and cannot tell."""
    documents = [replica.document for replica in node.replicas.values()]
    return bool(documents) and all(len(document.isr) == len(document.replicas) for document in documents)
