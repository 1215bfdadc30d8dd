"""A node's part in `backup restore --lost` (F8): it remembers what is deleted after a loss, and lays saved rows under.

Invariant: from an accepted loss until its keys are back or forgotten, a shard drops no delete and no expired row, since
these must hide the saved rows.
"""

from shardkv.control.shards.node_steps import parse_label
from shardkv.control.shards.shard_changes import losses_after
from shardkv.errors import ShardUnavailable
from shardkv.topology.documents import ShardDocument, Underlay
from shardkv.topology.view import Topology
from shardkv.wire.spans import Span
from shardkv_node.engine.compaction.job import Superseded
from shardkv_node.engine.split_merge.deleted_ranges import in_tokens, keys_and_hash_tokens
from shardkv_node.engine.split_merge.ingest_behind import SavedRows
from shardkv_node.runtime.node_context import NodeContext


def keeps_deletes(topology: Topology, label: bytes) -> bool:
    """Return whether the tablet with this label must keep its deletes. Before the first view, all must."""
    if not topology.revision:
        return True
    if (tablet := parse_label(label)) is None:
        return False
    if (shard := topology.shards.get(tablet.shard)) is not None:
        return bool(topology.pending_loss_term(shard))
    parents = (each for each in topology.shards.changing.values() if each.change and each.change.id == tablet.change)
    return any(map(topology.pending_loss_term, parents))


def saved_rows(context: NodeContext, shard: ShardDocument, underlay: Underlay) -> SavedRows:
    """Return what the engine needs for the ingest-behind of a shard. Raises ShardUnavailable."""
    source = context.views.newest.shards.get(underlay.sources.get(context.me().name, 0))
    if source is None or source.dropped:
        raise ShardUnavailable("The saved files were not sent to it, or were dropped.")
    start, stop = underlay.tokens
    own, hash_tokens = keys_and_hash_tokens(underlay.keys, underlay.tokens)
    keys: Span = own or (start, start)
    starts, versions = [at for at, _ in underlay.versions], [version for _, version in underlay.versions]
    is_whole = underlay.tokens == (shard.start, shard.stop) and underlay.is_complete
    floor = min(versions) if is_whole else 0
    if stop is not None:
        starts, versions = [*starts, stop], [*versions, 0]
    term = min(underlay.terms)
    return SavedRows(
        tablet=context.tablet_of_shard(source.id),
        keys=keys,
        hash_tokens=hash_tokens,
        has_other_tokens=isinstance(start, int) and underlay.tokens != (source.start, source.stop),
        superseded=Superseded(starts, versions, keys, floor),
        loss_term=term,
        dropped=[*filter(None, (in_tokens(drop.term, drop.keys, drop.tokens) for drop in shard.loss_drops))],
        is_last=not losses_after(shard, underlay),
    )
