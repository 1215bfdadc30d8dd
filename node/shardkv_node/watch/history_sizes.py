"""The histories on a node's disk, including those of the shards that it only follows (W27, W36)."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from shardkv.control.shards.node_steps import parse_label
from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv_node.disk_reads import DiskReads, Lookup
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.history_rows import HEAD, decode_head


class HistorySize(NamedTuple):
    """The size of one history."""

    counted: int
    """The history's share of the node's total."""
    whole: int
    """With all of the chains that other shards of the node have inherited too."""

    def limit(self, share: float) -> float:
        """Return the `whole` size that it may keep, if it may count for this much."""
        return share * self.whole / self.counted


class HistorySizes:
    """Measures them without waiting for the disk. While the head of a history is fetched, its last size counts."""

    def __init__(self, store: Store, disk: DiskReads) -> None:
        self._tablets = store.catalog.tablets
        self._disk = disk
        self._by_tablet: dict[int, dict[int, int]] = {}
        """The size of each of its chains."""
        self._fetching: asyncio.Future[None] | None = None

    def by_shard(self) -> dict[int, HistorySize]:
        """Return the size of each shard's history, if it has one that can be read."""
        missed: list[Lookup] = []
        for number, tablet in self._tablets.items():
            if tablet.records is not None and not self._disk.are_in_memory([(self._measure, number)]):
                missed.append((self._measure, number))
        if missed and (self._fetching is None or self._fetching.done()):
            self._fetching = self._disk.start(self._disk.prepare(missed))
        self._by_tablet = {number: size for number, size in self._by_tablet.items() if size and number in self._tablets}
        histories: dict[int, dict[int, int]] = {}
        for number, chains in sorted(self._by_tablet.items(), key=lambda each: sum(each[1].values())):
            label = parse_label(self._tablets[number].label)
            if label is not None and not label.is_staging:
                histories[label.shard] = chains
        return counted_once(histories)

    def _measure(self, number: int) -> None:
        tablet = self._tablets.get(number)
        chains: dict[int, int] = {}
        with suppress(ShardKVError):
            if tablet is not None and tablet.records is not None and (row := tablet.records.get(HEAD)):
                chains = decode_head(row).by_chain(0)
        self._by_tablet[number] = {chain: size for chain, size in chains.items() if size}


def counted_once(histories: Mapping[int, Mapping[int, int]]) -> dict[int, HistorySize]:
    """Divide the largest copy of each chain among the histories that have it. `histories`: their sizes by chain."""
    largest, totals = Counter[int](), Counter[int]()
    for chains in histories.values():
        for chain, size in chains.items():
            largest[chain] = max(largest[chain], size)
            totals[chain] += size
    return {
        shard: HistorySize(
            max(1, sum(size * largest[chain] // totals[chain] for chain, size in chains.items())), sum(chains.values())
        )
        for shard, chains in histories.items()
    }


def too_large_elsewhere(
    sizes: Mapping[int, HistorySize], share: float, topology: Topology, me: str
) -> dict[tuple[str, int], list[int]]:
    """Return the shards whose histories exceed a share, by their primaries and limits, except those of this node."""
    by_primary: dict[tuple[str, int], list[int]] = {}
    for number, size in sizes.items():
        shard = topology.shards.get(number) if size.counted > share else None
        if shard is not None and shard.node != me and shard.replica_on(me) is not None:
            by_primary.setdefault((shard.node, int(size.limit(share))), []).append(number)
    return by_primary
