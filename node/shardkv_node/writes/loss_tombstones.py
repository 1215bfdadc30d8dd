"""The range tombstones that a shard writes after a loss, so that a restore skips the keys deleted since (F8)."""

from collections.abc import Iterable

from shardkv.topology.view import Topology
from shardkv.wire.spans import Span
from shardkv_node.engine.split_merge.deleted_ranges import in_tokens
from shardkv_node.engine.writes.hidden_keys import deleted_range_key


def tombstones_for(topology: Topology, shard_id: int, deleted: Iterable[Span]) -> list[bytes]:
    """Return the hidden keys that record these ranges; none unless the shard has a loss."""
    shard = topology.shards.get(shard_id)
    if shard is None or not (term := topology.pending_loss_term(shard)):
        return []
    found = (in_tokens(term, keys, (shard.start, shard.stop)) for keys in deleted)
    return [*map(deleted_range_key, filter(None, found))]


def tombstone_rows(tombstones: Iterable[bytes]) -> dict[bytes, bytes | None]:
    return dict.fromkeys(tombstones, b"\1")
