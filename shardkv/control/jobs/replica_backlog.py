"""`ReplicaBacklog`: the shards that a change of replicas has yet to complete.

Invariant: it is only a cache, which spares each step a look at all shards. A new one gives the same shards.
"""

from itertools import chain, islice

from shardkv.control.jobs.replica_count import is_complete, layout_of
from shardkv.control.planning.layout import Layout
from shardkv.control.shards.meta_txn import FULL_COMPARES
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.documents import ShardDocument
from shardkv.topology.shard_map import ShardMap

LAYOUT_MS_PER_SHARD = 2
"""How long a layout is reused, so that computing it takes the same share of a core in a cluster of any size."""


class ReplicaBacklog:
    """The backlog of one job. Call `update` before each step."""

    def __init__(self, keyspace: str, replicas: int, now_ms: int) -> None:
        self.since_ms = now_ms
        """When the job started or resumed here. A node that failed before that still counts as up for a while."""
        self._keyspace = keyspace
        self._replicas = replicas
        self._seen = ShardMap()
        self.complete: set[int] = set()
        self._catching_up: dict[int, ShardDocument] = {}
        self._waiting: dict[str, dict[int, ShardDocument]] = {}
        """The other incomplete shards, by primary."""
        self._layout: Layout | None = None
        self._layout_until_ms = 0

    def update(self, shards: ShardMap) -> None:
        for number in sorted(shards.changed_since(self._seen)):
            if before := self._seen.get(number):
                self.complete.discard(number)
                self._catching_up.pop(number, None)
                self._waiting.get(before.node, {}).pop(number, None)
            shard = shards.get(number)
            if shard is None or shard.keyspace != self._keyspace or shard.dropped:
                continue
            if is_complete(shard, self._replicas):
                self.complete.add(number)
            elif len(shard.isr) < len(shard.holders):
                self._catching_up[number] = shard
            else:
                self._waiting.setdefault(shard.node, {})[number] = shard
        self._seen = shards

    def next_shards(self, cluster: ClusterState) -> list[ShardDocument]:
        """Return the shards that are catching up, and enough of each primary to fill a transaction."""
        queues = [*filter(None, self._waiting.values())]
        count = cluster.settings.changes_per_node + FULL_COMPARES // (len(queues) or 1)
        shards = chain(self._catching_up.values(), *(islice(queue.values(), count) for queue in queues))
        return sorted(shards, key=lambda shard: shard.start)

    def layout(self, cluster: ClusterState) -> Layout:
        """Return a recent layout, which includes the copies that the job has added or removed since."""
        is_recent = cluster.now_ms < self._layout_until_ms
        if self._layout is None or not is_recent or [*self._layout.shares] != cluster.available_nodes():
            self._layout = layout_of(cluster, self._keyspace, self._replicas)
            self._layout_until_ms = cluster.now_ms + LAYOUT_MS_PER_SHARD * len(cluster.topology.shards)
        return self._layout
