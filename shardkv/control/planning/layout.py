"""`Layout`: the copies on each node while moves are planned, and the one order of goals for placing a copy.

1. Enough copies: a copy is placed if any node has room for it.
2. Different zones, then different hosts.
3. Room: a file system keeps a margin above its reserve.
4. Even size, as a part of each node's fair share, and even load.
5. Few peers. They decide among the nodes that are not above their share.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from math import inf
from statistics import median
from typing import Any

import msgspec

from shardkv.base import sizing
from shardkv.control.planning.copysets import COPYSETS_PER_NODE, Copyset, Copysets
from shardkv.control.planning.disks import AMPLE, Disks
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.spread import Spread
from shardkv.topology.documents import PlannedMove

SHARD_BYTES = 64 * 1024
"""Minimum weight added to the size of each shard, so that a nearly empty cluster gets equal numbers of shards."""
LIGHT_BYTES = 2 * 1024 * 1024
"""Shards below this size are *light*: each node gets its share of those of a keyspace by number."""
TYPICAL_MAX = 1.5
"""A shard with more than this many times the mean size of its keyspace is not like the others."""
FILL_MAX = 1.2
"""A node takes no more than this part of its share to spare others a peer."""
LEAD_MAX = 0.25
"""The part of the way to its share by which a node may be ahead of the others, to spare them a peer."""


class ShardLoad(msgspec.Struct, frozen=True):
    """A shard with its node, size and load."""

    shard: int
    node: str
    bytes: int
    """The shard's size before compression, by which nodes are balanced. Unlike the size on disk, it is steady."""
    ops_s: float = 0.0
    followers: tuple[str, ...] = ()
    stored_bytes: int | None = None
    keyspace: str = ""
    keys: int = 0
    """About how many keys it has, if it is a range shard."""

    @property
    def disk_bytes(self) -> int:
        """The disk space that a copy needs. If its node does not report that, the estimate errs on the safe side."""
        return self.bytes if self.stored_bytes is None else self.stored_bytes

    @property
    def is_light(self) -> bool:
        return self.bytes < LIGHT_BYTES

    @property
    def is_small_part(self) -> bool:
        """Whether it can go to a node that lacks a part of its keyspace, whatever that does to the sizes."""
        return sizing.is_part(self.keys) and self.bytes < sizing.RANGE_SPLIT_BYTES_MIN

    @property
    def holders(self) -> tuple[str, ...]:
        return (self.node, *self.followers)

    @property
    def copyset(self) -> Copyset:
        return tuple(sorted((self.node, *self.followers)))

    def moved(self, source: str, target: str) -> ShardLoad:
        """Return the shard after the copy on `source` has moved. A move to a follower is at most a handover."""
        if source == self.node and target in self.followers:
            return self.placed([target, *(name for name in self.holders if name != target)])
        if target in self.holders:
            return self
        return self.placed([target if name == source else name for name in self.holders])

    def placed(self, holders: Iterable[str]) -> ShardLoad:
        """Return the shard on these nodes, of which the first is the primary."""
        node, *followers = holders
        return msgspec.structs.replace(self, node=node, followers=tuple(followers))


class Layout:
    """Bytes count for each replica, and load for the primary. Call `survey` before planning, and after much change."""

    def __init__(self, shards: Iterable[ShardLoad] = ()) -> None:
        self.shards: dict[int, ShardLoad] = {}
        self.copysets = Copysets()
        self.crowded: dict[Copyset, None] = {}
        """The copysets that could be spread over more zones or hosts."""
        self.led: defaultdict[str, dict[int, ShardLoad]] = defaultdict(dict)
        self.ops: defaultdict[str, float] = defaultdict(float)
        self.stored: defaultdict[str, int] = defaultdict(int)
        self.on_disk: defaultdict[str, int] = defaultdict(int)
        """By node: the size of its copies before compression, and after it."""
        self.held: defaultdict[str, int] = defaultdict(int)
        """By node: the number of its copies."""
        self.keyspace_shards: defaultdict[str, dict[int, ShardLoad]] = defaultdict(dict)
        self.keyspace_bytes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By keyspace: its shards, and the size of their copies on each node."""
        self.light: defaultdict[str, defaultdict[str, int]] = defaultdict(lambda: defaultdict(int))
        """By keyspace: the number of copies of its light shards on each node."""
        self.keys: dict[str, int] = {}
        self.parts: dict[str, Counter[str]] = {}
        """By range keyspace that has parts: their keys, and the number of their copies on each node."""
        self.spread = Spread({}, ())
        self.disks = Disks({}, (), {}, {})
        self.shares: dict[str, float] = {}
        """The fair weight of each node that can take copies."""
        self.peers_max: dict[str, float] = {}
        self.unit = SHARD_BYTES
        """The weight of an empty shard."""
        self.compression = 1.0
        """The weight of the shards that fit into one byte of a disk, on average."""
        self._copies = 1
        """The most copies that a shard has."""
        self._lead = 0.0
        self._bytes_by_copies = Counter[int]()
        self._shards_by_copies = Counter[int]()
        for shard in shards:
            self.put(shard)

    # Shards

    def put(self, shard: ShardLoad) -> None:
        """Add a shard, or replace it."""
        before, copyset = self.shards.get(shard.shard), shard.copyset
        if before == shard:
            return
        if before is not None and (before.bytes, before.copyset) == (shard.bytes, copyset):
            self._count(before, -1)
        else:
            if self.copysets.add(copyset, shard.shard, shard.bytes) and self._is_crowded(copyset):
                self.crowded[copyset] = None
            self.remove(shard.shard)  # afterwards, so that a copyset with only this shard lasts
        self.shards[shard.shard] = self.led[shard.node][shard.shard] = shard
        self._count(shard, 1)

    def remove(self, number: int) -> None:
        if (shard := self.shards.pop(number, None)) is not None:
            self._count(shard, -1)
            if self.copysets.remove(shard.copyset, number, shard.bytes):
                self.crowded.pop(shard.copyset, None)

    def change(self, shard: ShardLoad) -> None:
        """Plan a shard onto other nodes. Unlike `put`, this uses up disk space."""
        before = self.shards.get(shard.shard)
        for node in before.holders if before is not None else ():
            self.disks.add(node, -shard.disk_bytes)
        for node in shard.holders:
            self.disks.add(node, shard.disk_bytes)
        self.put(shard)

    def _count(self, shard: ShardLoad, sign: int) -> None:
        size, holders = sign * shard.bytes, shard.holders
        disk_bytes = sign * shard.disk_bytes
        keyspace_bytes, keyspace_shards = self.keyspace_bytes[shard.keyspace], self.keyspace_shards[shard.keyspace]
        light, light_count = self.light[shard.keyspace], sign * shard.is_light
        for node in holders:
            light[node] += light_count
            keyspace_bytes[node] += size
            self.stored[node] += size
            self.on_disk[node] += disk_bytes
            self.held[node] += sign
        if shard.keys and sizing.is_part(shard.keys):
            self._count_part(shard, sign)
        self.ops[shard.node] += sign * shard.ops_s
        self._bytes_by_copies[len(holders)] += size
        self._shards_by_copies[len(holders)] += sign
        if sign > 0:
            keyspace_shards[shard.shard] = shard
            return
        del self.led[shard.node][shard.shard], keyspace_shards[shard.shard]
        if not keyspace_shards:
            del self.keyspace_bytes[shard.keyspace], self.keyspace_shards[shard.keyspace], self.light[shard.keyspace]

    def _count_part(self, shard: ShardLoad, sign: int) -> None:
        name = shard.keyspace
        self.keys[name] = self.keys.get(name, 0) + sign * shard.keys
        self.parts.setdefault(name, Counter()).update(dict.fromkeys(shard.holders, sign))
        if not self.keys[name]:
            del self.keys[name], self.parts[name]

    def is_spread(self, keyspace: str) -> bool:
        """Whether each node is due a part of a keyspace. It may have a few keys less than at its first split."""
        return 4 * self.keys.get(keyspace, 0) >= 3 * sizing.SPREAD_KEYS

    def keeps_parts(self, shard: ShardLoad, sources: Iterable[str], targets: Iterable[str]) -> bool:
        """Whether copies of a shard can move between these nodes without giving `part_moves` one to take back."""
        if not shard.is_small_part or not self.is_spread(shard.keyspace):
            return True
        held, due = self.parts[shard.keyspace], len(shard.holders)
        return all(held[name] > due for name in sources) or all(held[name] < due for name in targets)

    def _is_crowded(self, copyset: Copyset) -> bool:
        return len(copyset) > 1 and bool(self.spread.nodes) and self.spread.is_crowded(copyset)

    # Nodes

    def survey(
        self,
        nodes: Iterable[str],
        profiles: Mapping[str, NodeProfile] | None = None,
        pending: Iterable[PlannedMove] = (),
    ) -> bool:
        """Set the nodes that can take copies, and share out what they hold. Return whether the nodes have changed.

        `pending`: moves that the shards include, but that the disk space in `profiles` does not show yet.
        """
        spread, before = Spread(profiles or {}, nodes), self.spread
        has_changed = (spread.nodes, spread.zone, spread.host) != (before.nodes, before.zone, before.host)
        if has_changed:
            self.spread = spread
            self.crowded = dict.fromkeys(filter(self._is_crowded, self.copysets.shards))
        arriving = Counter[str]()
        for move in pending:
            shard = self.shards.get(move.shard)
            size = shard.disk_bytes if shard is not None and move.bytes else move.bytes
            arriving[move.target] += size
            arriving[move.source] -= size
        self.disks = Disks(profiles or {}, spread.nodes, self.on_disk, arriving)
        self.compression = max(1.0, sum(self.stored.values()) / (sum(self.on_disk.values()) or inf))
        self.unit = max(SHARD_BYTES, self._bytes_by_copies.total() // (100 * len(self.shards) or 1))
        self.share_out(self._weight_by_copies(), sum(map(self.weight_on, spread.nodes)))
        return has_changed

    def expect(self, shards: Iterable[ShardLoad] = (), copies: int = 0) -> None:
        """Share out all copies, also those on other nodes, as they will be once `shards` have this many each."""
        by_copies = self._weight_by_copies()
        for shard in shards:
            if shard.shard in self.shards:
                by_copies[len(shard.holders)] -= self.weight(shard)
            by_copies[copies] += self.weight(shard)
        self.share_out(by_copies, sum(count * weight for count, weight in by_copies.items()))

    def _weight_by_copies(self) -> Counter[int]:
        counts = self._shards_by_copies.items()
        return Counter({copies: self._bytes_by_copies[copies] + count * self.unit for copies, count in counts})

    def share_out(self, by_copies: Counter[int], total: float) -> None:
        """Set the shares of a `total` weight, for shards with this weight by number of copies."""
        most: dict[str, float] = {}
        for system in self.disks.systems:
            weight = sum(map(self.weight_on, system.nodes)) + self.spare_weight(system.nodes[0])
            most |= dict.fromkeys(system.nodes, max(0.0, weight) / len(system.nodes))
        shares = self.spread.shares(total, by_copies, self.disks.capacity, most)
        self.shares = {name: max(1.0, shares[name]) for name in self.spread.nodes}
        # A node with a far larger share than most, as in a small zone, needs more peers to fill it.
        large = 2 * median(self.shares.values() or [1.0])
        copies = self._copies = max(+by_copies, default=1)
        limit = COPYSETS_PER_NODE * (copies - 1)
        self.peers_max = {name: limit * max(1.0, share / large) for name, share in self.shares.items()}
        # The fewer nodes a shard leaves out, the more slowly one that is behind catches up.
        self._lead = LEAD_MAX * max(0.0, 1 - copies / (len(self.shares) or 1)) ** 2

    def weight(self, shard: ShardLoad) -> int:
        return shard.bytes + self.unit

    def spare_weight(self, node: str) -> float:
        """Return about the weight that a node can take in moves that are not urgent."""
        return self.disks.spare(node, AMPLE) * self.compression

    def weight_on(self, node: str) -> int:
        return self.stored[node] + self.held[node] * self.unit

    def fill(self, node: str, added: float = 0) -> float:
        """Return the weight of a node, with some more, as a part of its share."""
        return (self.stored[node] + self.held[node] * self.unit + added) / self.shares[node]

    def light_surplus(self, keyspace: str, nodes: Iterable[str], *, with_leaving: bool = False) -> dict[str, float]:
        """Return by how many light copies of a keyspace each of these nodes exceeds its share.

        `with_leaving`: also share out those on nodes that cannot take copies.
        """
        held = self.light[keyspace]
        total = sum(held.values() if with_leaving else map(held.__getitem__, self.shares))
        scale = total / (sum(self.shares.values()) or 1)
        return {name: round(held[name] - scale * self.shares.get(name, 0), 6) for name in nodes}

    def is_typical(self, shard: ShardLoad) -> bool:
        """Whether a shard is light, and not far above the mean of its keyspace. It is then placed by number."""
        if not shard.is_light:
            return False
        copies = len(self.keyspace_shards[shard.keyspace]) * len(shard.holders)
        return shard.bytes <= TYPICAL_MAX * self.keyspace_bytes[shard.keyspace].total() / copies + SHARD_BYTES

    def best_node(self, shard: ShardLoad, beside: Collection[str], among: Iterable[str] | None = None) -> str | None:
        """Return the best node for a copy of a shard whose other copies are `beside`. None: no node has room."""
        nodes = self.shares if among is None else dict.fromkeys(among)
        weight, disks, peers = self.weight(shard), self.disks, self.copysets.peers
        slots = [self.peers_max.get(other, float("inf")) - len(peers[other]) for other in beside]

        # While all nodes fill up, none may get far ahead: the last shards would find too few that are not full.
        level = (sum(self.stored.values()) + sum(self.held.values()) * self.unit) / (sum(self.shares.values()) or 1)
        pace = level + self._lead * (1 - level)
        is_counted = shard.shard in self.shards and len(beside) < len(shard.holders) and self.is_typical(shard)
        surplus = self.light_surplus(shard.keyspace, nodes, with_leaving=True) if is_counted else {}

        def rank(name: str) -> tuple[Any, ...]:
            own, fill = peers[name], self.fill(name, weight)
            new = [left for other, left in zip(beside, slots, strict=True) if other not in own]
            is_full = self.fill(name) >= 1 or self.fill(name, (1 - self._copies) * weight) >= pace
            flaws = (
                *self.spread.sharing(name, beside),
                not disks.takes(name, shard.disk_bytes, AMPLE),
                fill if is_full and fill > FILL_MAX and not is_counted else 0,
                bool(new) and (min(new) < 1 or len(own) + len(new) > self.peers_max[name]),
                is_counted and surplus[name] >= 0,
                is_counted and surplus[name] > -1,
                is_full,
                len(new),
            )
            return flaws, len(own) if new else 0, fill, self.ops[name]

        def best_of(names: Iterable[str]) -> str | None:
            taken = {*beside, *shard.holders}
            sharing = {name: self.spread.sharing(name, beside) for name in names if name not in taken}
            for least in sorted({*sharing.values()}):
                spread_out = (name for name in sharing if sharing[name] == least)
                if roomy := [name for name in spread_out if disks.takes(name, shard.disk_bytes)]:
                    return min(roomy, key=rank)
            return None

        # Only a peer of the other copies can be without a flaw, so the rest of a large cluster is rarely looked at.
        near = best_of(name for other in [*beside][:1] for name in peers[other] if name in nodes)
        return near if near is not None and not any(rank(near)[0]) else best_of(nodes)
