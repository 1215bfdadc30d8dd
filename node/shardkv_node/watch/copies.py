"""The histories on a node's disk, including those of the shards that it only follows (W27)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from shardkv.control.shards.node_steps import parse_label
from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.history_rows import HEAD, decode_head


def history_sizes(store: Store) -> dict[int, int]:
    """Return the size of each shard's history, if it has one that can be read."""
    sizes: dict[int, int] = {}
    for tablet in store.catalog.tablets.values():
        with suppress(ShardKVError):
            if tablet.records is not None and (row := tablet.records.get(HEAD)):
                head, label = decode_head(row), parse_label(tablet.label)
                if label is not None and not label.is_staging and (size := head.own_bytes + head.inherited_bytes):
                    sizes[label.shard] = max(size, sizes.get(label.shard, 0))
    return sizes


def too_large_elsewhere(sizes: Mapping[int, int], share: float, topology: Topology, me: str) -> dict[str, list[int]]:
    """Return the shards whose histories exceed a share, by their primaries, except for those of this node."""
    by_primary: dict[str, list[int]] = {}
    for number, size in sizes.items():
        shard = topology.shards.get(number) if size > share else None
        if shard is not None and shard.node != me and shard.replica_on(me) is not None:
            by_primary.setdefault(shard.node, []).append(number)
    return by_primary
