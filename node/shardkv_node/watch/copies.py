"""The histories on a node's disk, including those of the shards that it only follows (W27)."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from shardkv.control.shards.node_steps import parse_label
from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv_node.disk_reads import DiskReads, Lookup
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.history_rows import HEAD, decode_head


class HistorySizes:
    """Measures them without waiting for the disk. While the head of a history is fetched, its last size counts."""

    def __init__(self, store: Store, disk: DiskReads) -> None:
        self._tablets = store.catalog.tablets
        self._disk = disk
        self._by_tablet: dict[int, int] = {}
        self._fetching: asyncio.Future[None] | None = None

    def by_shard(self) -> dict[int, int]:
        """Return the size of each shard's history, if it has one that can be read."""
        missed: list[Lookup] = []
        for number, tablet in self._tablets.items():
            if tablet.records is not None and not self._disk.are_in_memory([(self._measure, number)]):
                missed.append((self._measure, number))
        if missed and (self._fetching is None or self._fetching.done()):
            self._fetching = self._disk.start(self._disk.prepare(missed))
        self._by_tablet = {number: size for number, size in self._by_tablet.items() if size and number in self._tablets}
        sizes: dict[int, int] = {}
        for number, size in self._by_tablet.items():
            label = parse_label(self._tablets[number].label)
            if label is not None and not label.is_staging:
                sizes[label.shard] = max(size, sizes.get(label.shard, 0))
        return sizes

    def _measure(self, number: int) -> None:
        tablet = self._tablets.get(number)
        size = 0
        with suppress(ShardKVError):
            if tablet is not None and tablet.records is not None and (row := tablet.records.get(HEAD)):
                head = decode_head(row)
                size = head.own_bytes + head.inherited_bytes
        self._by_tablet[number] = size


def too_large_elsewhere(sizes: Mapping[int, int], share: float, topology: Topology, me: str) -> dict[str, list[int]]:
    """Return the shards whose histories exceed a share, by their primaries, except for those of this node."""
    by_primary: dict[str, list[int]] = {}
    for number, size in sizes.items():
        shard = topology.shards.get(number) if size > share else None
        if shard is not None and shard.node != me and shard.replica_on(me) is not None:
            by_primary.setdefault(shard.node, []).append(number)
    return by_primary
