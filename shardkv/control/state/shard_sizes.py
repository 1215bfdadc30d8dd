"""The sizes at which shards are split and merged now. `shardkv.base.sizing` has the reasons."""

from collections import Counter
from functools import cached_property
from typing import NamedTuple

from shardkv.base.sizing import (
    RANGE_NODE_PARTS,
    RANGE_SPLIT_BYTES_MIN,
    SHARED_BYTES_MIN,
    grown_merge_size,
    range_split_size,
    split_size,
)
from shardkv.control.state.keyspaces import active_nodes
from shardkv.topology.documents import ControllerSettings
from shardkv.topology.view import DEFAULT_SETTINGS
lazy from shardkv.control.state.cluster_state import ClusterState


class ShardSizes(NamedTuple):
    """Limits on the size of shards, before compression."""

    split_bytes: int
    """The size at which one shard is split."""
    merge_bytes: int
    """The size of two neighbors together, below which they are merged."""


class SizeLimits:
    """The limits of each keyspace. `nodes`: how many will share the data; by default the active ones."""

    def __init__(self, cluster: ClusterState, nodes: int = 0) -> None:
        self._cluster = cluster
        self.nodes = nodes or len(active_nodes(cluster.topology)) or 1
        self.splits_early = splits_early(cluster.settings)
        self._by_keyspace: dict[str, ShardSizes] = {}
        self._keys: dict[str, int] = {}
        self.general = shard_sizes(cluster)
        """The limits of hash keyspaces, and the highest of range keyspaces."""
        self.has_grown = self.general.split_bytes > cluster.settings.split_bytes
        self.least_bytes = min(self.general.split_bytes, SHARED_BYTES_MIN)
        """No smaller shard is split for its size."""

    def of(self, keyspace: str) -> ShardSizes:
        if keyspace not in self._by_keyspace:
            self._by_keyspace[keyspace] = self._sizes_of(keyspace)
        return self._by_keyspace[keyspace]

    def _sizes_of(self, keyspace: str) -> ShardSizes:
        view = self._cluster.topology.keyspaces.get(keyspace)
        if not self.splits_early or view is None or view.partition != "range":
            return self.general
        by_keyspace, node_bytes = self._stored
        size = range_split_size(self.general.split_bytes, node_bytes, by_keyspace[keyspace], has_grown=self.has_grown)
        merge_bytes = grown_merge_size(size) if self.has_grown else size // 4
        return ShardSizes(size, min(merge_bytes, self.general.merge_bytes))

    def shared_bytes(self, keyspace: str) -> int:
        """Return the size at which a shard is split to fill another node. A small keyspace stays whole even then."""
        split_bytes = self.of(keyspace).split_bytes
        if split_bytes == self.general.split_bytes or self._stored[0][keyspace] < RANGE_SPLIT_BYTES_MIN:
            return split_bytes
        return min(split_bytes, max(SHARED_BYTES_MIN, self.node_part_bytes))

    @property
    def node_part_bytes(self) -> int:
        """The size up to which shards are small enough to even out the nodes."""
        return self._stored[1] // RANGE_NODE_PARTS

    def keys_of(self, keyspace: str) -> int:
        """Return about how many keys a range keyspace has."""
        if keyspace not in self._keys:
            shards = self._cluster.topology.keyspaces[keyspace].shards
            self._keys[keyspace] = sum(self._cluster.measurement_of(shard).keys for shard in shards)
        return self._keys[keyspace]

    @cached_property
    def _stored(self) -> tuple[Counter[str], int]:
        """The size of each keyspace, and of the mean node. Shards must be small enough for one that is still empty."""
        cluster, by_keyspace, total = self._cluster, Counter[str](), 0
        for shard in cluster.topology.shards.values():
            size = 0 if shard.dropped else cluster.measurement_of(shard).bytes
            by_keyspace[shard.keyspace] += size
            total += size * len(shard.replicas)
        return by_keyspace, total // self.nodes


def shard_sizes(cluster: ClusterState) -> ShardSizes:
    """Return the general limits under the settings of the cluster."""
    settings = cluster.settings
    split_bytes = grown_split_bytes(cluster, settings.split_node_parts or 0)
    merge_bytes = min(settings.merge_bytes, split_bytes // 4)
    if split_bytes > settings.split_bytes and not settings.merge_bytes_fixed:
        merge_bytes = grown_merge_size(split_bytes)
    return ShardSizes(split_bytes, merge_bytes)


def splits_early(settings: ControllerSettings) -> bool:
    """Whether range shards are split below `split_bytes`. They are, unless an operator has fixed the size."""
    if settings.split_node_parts is None:  # the cluster is older than that setting
        return settings.split_bytes == DEFAULT_SETTINGS.split_bytes
    return settings.split_node_parts > 0


def grown_split_bytes(cluster: ClusterState, node_parts: int) -> int:
    """Return the size at which shards would be split with this value of `split_node_parts`."""
    split_bytes = cluster.settings.split_bytes
    if not node_parts:
        return split_bytes
    # The last known sizes, so that a node that is down does not make the shards of the others look too large.
    sizes = cluster.last_measured or {
        shard: report for last in cluster.last_reports.values() for shard, report in last.shards.items()
    }
    if sum(report.bytes for report in sizes.values()) <= split_bytes * node_parts:  # spares small clusters the rest
        return split_bytes
    node_bytes = Counter[str]()
    for shard in cluster.topology.shards.values():
        if shard.id in sizes and not shard.dropped:
            for name in shard.holders:
                node_bytes[name] += sizes[shard.id].bytes
    # The largest node instead of the mean, which would fall as soon as a new node has its first shard.
    return split_size(split_bytes, max(node_bytes.values(), default=0), node_parts)


def are_sizes_awaited(cluster: ClusterState) -> bool:
    """Whether a new controller still expects the first report of a node, and so may underestimate the limits."""
    node_parts = cluster.settings.split_node_parts
    if not node_parts or len(cluster.topology.shards) <= node_parts:  # then one more split does no harm
        return False
    return any(last.report is None and not cluster.is_unreachable(name) for name, last in cluster.last_reports.items())
