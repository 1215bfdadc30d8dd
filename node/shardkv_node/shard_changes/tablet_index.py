"""`TabletIndex`: the tablets of the store by shard, so that a node need not read all labels to find those of a few."""

from collections.abc import Iterable

from shardkv.base.shared_map import SharedMap
from shardkv.control.shards.node_report import TabletReport
from shardkv.control.shards.node_steps import Label, parse_label
from shardkv_node.replication.log.chain import Chain

NO_SHARD = -1
"""Stands for the shard of tablets whose label has an unknown format."""


class TabletIndex:
    """An index of the labels of a store, as of the last `update`."""

    def __init__(self) -> None:
        self._labels = SharedMap[int, bytes]()
        self._by_shard: dict[int, dict[int, bytes]] = {}
        """By shard: the labels of its tablets, by tablet number."""
        self._stagings: dict[int, int] = {}
        """The shard of each staging tablet."""

    def update(self, labels: SharedMap[int, bytes]) -> TabletIndex:
        """Follow the labels of the store, and return this index."""
        before, self._labels = self._labels, labels
        for number in labels.changed_since(before):
            if number in before:
                shard = _shard_of(parse_label(before[number]))
                del self._by_shard[shard][number]
                if not self._by_shard[shard]:
                    del self._by_shard[shard]
                self._stagings.pop(number, None)
            if number in labels:
                label = parse_label(labels[number])
                self._by_shard.setdefault(_shard_of(label), {})[number] = labels[number]
                if label is not None and label.is_staging:
                    self._stagings[number] = label.shard
        return self

    def with_stagings(self) -> set[int]:
        """Return the shards that have a staging tablet."""
        return set(self._stagings.values())

    def labels_of(self, shards: Iterable[int]) -> list[bytes]:
        """Return the labels of the tablets of these shards, and those of an unknown format."""
        return [label for shard in (*shards, NO_SHARD) for label in self._by_shard.get(shard, {}).values()]

    def number_of(self, label: bytes) -> int:
        """Return the number of the newest tablet with this label. Raises ValueError if there is none."""
        tablets = self._by_shard.get(_shard_of(parse_label(label)), {})
        return max(number for number, found in tablets.items() if found == label)


def _shard_of(label: Label | None) -> int:
    return NO_SHARD if label is None else label.shard


def tablet_report(label: Label, chain: Chain | None) -> TabletReport:
    """Describe a tablet for the choice of the copy with which a shard continues."""
    if chain is None:
        return TabletReport(label.shard, label.since, label.change)
    end, data_end = ((each.epoch, each.version) for each in (chain.end, chain.data_end))
    return TabletReport(label.shard, label.since, label.change, end, data_end)
