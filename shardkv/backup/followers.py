"""`Followers`: lets a backup read a shard from a follower, if the location has more of its files than of the primary's.

Each replica writes tables of its own. After a restart or a failover, the location has none of the new primary's, and
reading that would copy the whole shard again. The primaries still take the barrier. While they hold the writes, the
chosen followers pin their copies at the primaries' positions.

F10  A follower pins once it has applied its primary's position, and before the barrier ends, so both have the same
rows.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress

from shardkv.backup.cluster import STEP_TIMEOUT_S, Cluster, NodeLink
from shardkv.backup.location.format import table_prefix
from shardkv.errors import ShardKVError
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.backup import ListedTables, ListTables
from shardkv.wire.messages import Op

SHARDS_IN_A_CALL = 64
FAILURES_MAX = 3
"""A follower that fails this many barriers in a row is left out. That costs a copy, but the backup continues."""


class Followers:
    """`stored`: returns the names of the tables that need not be copied."""

    def __init__(self, cluster: Cluster, stored: Callable[[], set[str]]) -> None:
        self._cluster = cluster
        self._stored = stored
        self.failures = Counter[str]()
        """By node: the barriers that it has failed as a follower, since the last one that succeeded."""
        self.damaged: set[tuple[str, int]] = set()
        """The nodes and shards of the copies that cannot be read."""

    def connect(
        self, topology: Topology, keyspaces: Iterable[str], stack: ExitStack
    ) -> dict[NodeLink, list[ShardDocument]]:
        """Connect to the followers that are worth reading, and return the shards of each."""
        shards = [shard for name in keyspaces for shard in topology.keyspace(name).shards]
        stored = self._stored()
        candidates = self._candidates(topology, shards, stored)
        asked = defaultdict[str, list[int]](list)
        for shard in shards:
            if candidates[shard.id]:
                for node in (shard.node, *candidates[shard.id]):
                    asked[node].append(shard.id)

        links: dict[str, NodeLink] = {}
        tables: dict[tuple[str, int], dict[str, int]] = {}
        for node, numbers in asked.items():
            with suppress(ShardKVError):  # it is unreachable
                links[node] = stack.enter_context(closing(self._cluster.link(topology, node)))
                tables |= self._list(links[node], numbers)

        chosen = defaultdict[NodeLink, list[ShardDocument]](list)
        for shard in shards:
            nodes = [node for node in (shard.node, *candidates[shard.id]) if (node, shard.id) in tables]
            if shard.node in nodes:  # else it could not name its position either
                best = _cheapest({node: tables[node, shard.id] for node in nodes}, shard.node, stored)
                if best != shard.node:
                    chosen[links[best]].append(shard)
        for link in links.values():
            if link not in chosen:
                link.close()
        return chosen

    def _candidates(self, topology: Topology, shards: list[ShardDocument], stored: set[str]) -> dict[int, list[str]]:
        """Return by shard the followers of whose stores the location has any table."""
        prefixes = {name[: name.rindex("/") + 1] for name in stored}
        useful = {
            name
            for name, node in topology.nodes.items()
            if table_prefix(node.store_id) in prefixes and self.failures[name] < FAILURES_MAX
        }
        return {
            shard.id: [
                node
                for node in shard.isr
                if node != shard.node and node in useful and (node, shard.id) not in self.damaged
            ]
            for shard in shards
        }

    def _list(self, link: NodeLink, shards: list[int]) -> dict[tuple[str, int], dict[str, int]]:
        """Return by node and shard the size of each table, under the name that it has in a location."""
        found = {}
        for first in range(0, len(shards), SHARDS_IN_A_CALL):
            request = ListTables(shards[first : first + SHARDS_IN_A_CALL])
            answer = link.call(Op.BACKUP_TABLES, request, timeout_s=self._cluster.scaled(STEP_TIMEOUT_S))
            listed = ListedTables.decode(answer)
            prefix = table_prefix(listed.store_id)
            for shard, sizes in listed.tables.items():
                found[link.name, shard] = {prefix + name: size for name, size in sizes.items()}
        return found


def _cheapest(tables: dict[str, dict[str, int]], primary: str, stored: set[str]) -> str:
    """Return the node with the fewest bytes to copy. `tables`: the sizes of a shard's tables, by node."""
    missing = {
        node: sum(size for name, size in sizes.items() if name not in stored)
        for node, sizes in tables.items()
        if node == primary or not stored.isdisjoint(sizes)
    }
    return min(missing, key=lambda node: (missing[node], node != primary))
