"""`ShardMap`: the shards of a cluster, with indexes for all who need only some of them."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from shardkv.base.shared_map import SharedMap
from shardkv.topology.documents import ShardDocument


class ShardMap(SharedMap[int, ShardDocument]):
    """The shards of a cluster by id. Immutable."""

    __slots__ = ("by_keyspace", "changing", "copies", "in_doubt", "per_node", "pinned", "with_parents")

    def __init__(self, shards: Iterable[ShardDocument] = ()) -> None:
        super().__init__()
        self.by_keyspace: dict[str, dict[int, ShardDocument]] = {}
        """By keyspace: its shards by id, including dropped ones."""
        self.per_node: Counter[str] = Counter()
        """Number of shards that each node owns."""
        self.copies: dict[str, dict[str, frozenset[int]]] = {}
        """By keyspace and node: the shards of which it has a copy."""
        self.changing: dict[int, ShardDocument] = {}
        """Shards in a change, except those in doubt."""
        self.in_doubt: dict[int, ShardDocument] = {}
        self.with_parents: dict[int, ShardDocument] = {}
        """Shards that were created by a split or merge, until no node has a tablet of a parent."""
        self.pinned: dict[int, ShardDocument] = {}
        """Shards that were moved by hand. A rebalance may have released them since."""
        self._apply({shard.id: shard for shard in shards})

    def with_changes(self, changes: Mapping[int, ShardDocument | None]) -> ShardMap:
        after = ShardMap()
        after._blocks = self._blocks
        after.by_keyspace, after.per_node = dict(self.by_keyspace), Counter(self.per_node)
        after.changing, after.with_parents = dict(self.changing), dict(self.with_parents)
        after.copies, after.in_doubt = dict(self.copies), dict(self.in_doubt)
        after.pinned = dict(self.pinned)
        after._apply(changes)
        return after

    def held_by(self, node: str) -> list[ShardDocument]:
        """Return the shards of which a node has a copy, by id."""
        numbers = sorted(number for by_node in self.copies.values() for number in by_node.get(node, ()))
        return [self[number] for number in numbers]

    def _apply(self, changes: Mapping[int, ShardDocument | None]) -> None:
        """Change a map that no one else has yet."""
        obsolete = [self[number] for number in changes if number in self]
        new = [shard for shard in changes.values() if shard is not None]
        self._blocks = self._changed_blocks(changes)
        keyspaces = {shard.keyspace for shard in (*obsolete, *new)}
        self.by_keyspace |= {name: self.by_keyspace.get(name, {}).copy() for name in keyspaces}
        for shard in obsolete:
            del self.by_keyspace[shard.keyspace][shard.id]
            self.changing.pop(shard.id, None)
            self.in_doubt.pop(shard.id, None)
            self.with_parents.pop(shard.id, None)
            self.pinned.pop(shard.id, None)
        for shard in new:
            self.by_keyspace[shard.keyspace][shard.id] = shard
            if shard.doubt is not None and not shard.dropped:
                self.in_doubt[shard.id] = shard
            elif shard.change is not None:
                self.changing[shard.id] = shard
            if shard.parents:
                self.with_parents[shard.id] = shard
            if shard.pinned_until:
                self.pinned[shard.id] = shard
        self.per_node += Counter(shard.node for shard in new)
        self.per_node -= Counter(shard.node for shard in obsolete)  # without nodes that own none
        self.copies |= {name: dict(self.copies.get(name, ())) for name in keyspaces}
        self._index_copies([*obsolete, *new])
        for name in keyspaces:
            if not self.by_keyspace[name]:
                del self.by_keyspace[name], self.copies[name]

    def _index_copies(self, old_and_new: list[ShardDocument]) -> None:
        """A copy that is in only one of a shard's two documents was added or removed."""
        toggled = defaultdict[tuple[str, str], set[int]](set)
        for shard in old_and_new:
            for node in shard.holders:
                toggled[shard.keyspace, node] ^= {shard.id}
        for (keyspace, node), numbers in toggled.items():
            if numbers:
                self.copies[keyspace][node] = self.copies[keyspace].get(node, frozenset()) ^ numbers
