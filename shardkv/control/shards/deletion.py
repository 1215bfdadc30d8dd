"""The one rule by which a node deletes a tablet that the topology no longer lists.

The *heirs* of a tablet are the shards that cover its range now: its own shard, or those that name it as a parent. A
tablet goes once each heir is dropped or has `min_isr` confirmed copies. The ISR in a document confirms nothing, since
those disks may be lost by now. A primary that serves the shard does, and so does an in-sync copy on the same disk.

Invariant: the transaction that removes the last mention of a shard *retires* its id, and ids stay retired. So a tablet
without heirs goes if its id is retired. If the topology just does not know it, it stays.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_report import NodeReport
from shardkv.topology.documents import SHARD_IDS_KEY, SHARDS, ShardDocument
from shardkv.topology.history import history_of
from shardkv.topology.id_ranges import contains, united
from shardkv.topology.view import Topology


def unconfirmed_heirs(heirs: Sequence[ShardDocument], in_sync_here: Iterable[int]) -> tuple[int, ...]:
    """Return the heirs whose primaries must confirm their copies before the tablet goes."""
    confirmed = {*in_sync_here}
    return tuple(heir.id for heir in heirs if not heir.dropped and heir.id not in confirmed)


def confirmed_by(report: NodeReport, topology: Topology) -> set[int]:
    """Return the shards that a node serves as their primary, by the documents in `topology` or later ones."""
    if report.history not in (None, history_of(topology)):  # the revisions of two histories do not compare
        return set()
    served = (topology.shards[each.shard] for each in report.shards if each.shard in topology.shards)
    return {
        shard.id
        for shard in served
        if shard.node == report.name and report.revision >= topology.revision_of(f"{SHARDS}{shard.id}")
    }


def is_retired(topology: Topology, shard: int) -> bool:
    """Return whether a shard was dropped, replaced, split or merged, and all nodes had deleted its tablets."""
    return contains(topology.shard_ids.retired, shard)


def retire(builder: MetaTxnBuilder, shards: Iterable[int]) -> None:
    """Record these ids as retired. Call this at most once per transaction."""
    ids = builder.topology.shard_ids
    retired = united(ids.retired, ((shard, shard + 1) for shard in shards))
    if retired != ids.retired:
        builder.put(SHARD_IDS_KEY, replace(ids, retired=retired))
