"""`Copysets`: which sets of nodes hold shards together, and so the peers of each node.

A node exchanges heartbeats with each of its peers, a scan asks them, and one that is sick can slow it down. So new
copies go to existing copysets where they can, and a rebalance keeps the number of peers within a limit.
"""

from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import permutations

Copyset = tuple[str, ...]
"""The nodes with a copy of a shard, sorted."""

COPYSETS_PER_NODE = 4
"""A node may have the peers of this many separate copysets: 8 with three replicas, 16 with five."""
HEAVY_PART = 8
"""A copyset is heavy if it has at least one in this many of the shards of one of its nodes."""


class Copysets:
    def __init__(self) -> None:
        self.shards: dict[Copyset, list[tuple[int, int]]] = {}
        """The size and the negated id of the shards in each copyset, in order."""
        self.of: defaultdict[str, dict[Copyset, None]] = defaultdict(dict)
        self.peers: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By node and peer: the number of copysets with both."""

    def add(self, copyset: Copyset, shard: int, size: int) -> bool:
        """Add a shard; return whether it is the first in its copyset."""
        if shards := self.shards.get(copyset):
            insort(shards, (size, -shard))
            return False
        self.shards[copyset] = [(size, -shard)]
        for node in copyset:
            self.of[node][copyset] = None
        for node, peer in permutations(copyset, 2):
            self.peers[node][peer] += 1
        return True

    def remove(self, copyset: Copyset, shard: int, size: int) -> bool:
        """Remove a shard; return whether it was the last in its copyset."""
        shards = self.shards[copyset]
        del shards[bisect_left(shards, (size, -shard))]
        if shards:
            return False
        del self.shards[copyset]
        for node in copyset:
            del self.of[node][copyset]
        for node, peer in permutations(copyset, 2):
            self.peers[node][peer] -= 1
            if not self.peers[node][peer]:
                del self.peers[node][peer]
        return True

    def cost(self, nodes: Iterable[str], limits: Mapping[str, float]) -> tuple[bool, int, int]:
        """Judge a shard on these nodes: whether one would be over its limit, the new peers, and the most on a node."""
        members = {*nodes}
        is_over, added, most = False, 0, 0
        for node in members:
            peers = self.peers[node]
            new = len(members.difference(peers)) - 1
            count = len(peers) + new
            is_over = is_over or count > limits.get(node, count)
            added += new
            most = max(most, count)
        return is_over, added, most

    def backbone(self, limits: Mapping[str, float], is_fit: Callable[[Copyset], bool]) -> set[Copyset]:
        """Choose copysets that together keep every node within its limit. The shards of the others can move there.

        Heavy copysets come first, so that few shards move, and so that moving them confirms the choice. Light ones
        are added sparingly, which leaves peers to spare for later growth.
        """
        held = {node: sum(len(self.shards[each]) for each in self.of[node]) for node in limits}
        ranked = sorted(self.shards, key=lambda each: -len(self.shards[each]))
        ranked = [each for each in ranked if len(each) > 1 and all(map(limits.__contains__, each))]
        peers: dict[str, set[str]] = {node: {node} for node in limits}
        chosen: set[Copyset] = set()

        def choose(candidates: Iterable[Copyset], part: float) -> None:
            for each in candidates:
                for node in each:
                    if len(peers[node].union(each)) - 1 > limits[node] * part:
                        break
                else:
                    if is_fit(each):
                        chosen.add(each)
                        for node in each:
                            peers[node].update(each)

        least = min(filter(None, held.values()), default=0)
        large = (each for each in ranked if len(self.shards[each]) * HEAVY_PART >= least)
        choose((each for each in large if len(self.shards[each]) * HEAVY_PART >= min(map(held.__getitem__, each))), 1)
        choose(ranked, 1 / COPYSETS_PER_NODE)
        choose(ranked, 2 / COPYSETS_PER_NODE)
        for node, limit in limits.items():
            choose((each for each in self.of[node] if len(peers[node]) <= limit / 2 and {*each} <= peers.keys()), 1)
        return chosen
