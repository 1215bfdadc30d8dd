"""`Spread`: how well a set of copies is spread over zones and hosts, and each node's fair share under that rule."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations

from shardkv.control.planning.node_profiles import NodeProfile

Crowding = tuple[int, int]
"""Pairs of copies in one zone, and on one host. Less is better, zones first."""


class Spread:
    """The zones and hosts of a cluster. `nodes`: those that can take copies.

    A host without a zone counts as a zone of its own. Otherwise the first node that is given a zone would attract a
    copy of every shard.
    """

    def __init__(self, profiles: Mapping[str, NodeProfile], nodes: Iterable[str]) -> None:
        self.nodes = [*nodes]
        known = dict.fromkeys(self.nodes, NodeProfile()) | dict(profiles)
        self.host = {name: profile.host for name, profile in known.items()}
        self.zone = {name: (profile.zone, "" if profile.zone else profile.host) for name, profile in known.items()}
        self._least: dict[int, Crowding] = {}

    def crowding(self, holders: Iterable[str]) -> Crowding:
        zones = hosts = 0
        for one, other in combinations(holders, 2):
            zones += self.zone.get(one) == self.zone.get(other)
            hosts += self.host.get(one) == self.host.get(other)
        return zones, hosts

    def sharing(self, node: str, beside: Iterable[str]) -> Crowding:
        """Return the crowding that a copy on `node` adds to those on the nodes `beside`."""
        zone, host = self.zone.get(node), self.host.get(node)
        zones = hosts = 0
        for other in beside:
            zones += self.zone.get(other) == zone
            hosts += self.host.get(other) == host
        return zones, hosts

    def hosts_apart(self, holders: Collection[str], source: str) -> list[str]:
        """Return the nodes on which the copy of `source` would share its host with no more copies than now."""
        hosts = [self.host.get(name) for name in holders if name != source]
        most = hosts.count(self.host.get(source))
        return [name for name in self.nodes if name not in holders and hosts.count(self.host[name]) <= most]

    def is_crowded(self, holders: Collection[str]) -> bool:
        """Whether these copies share more zones or hosts than the nodes make necessary."""
        crowding = self.crowding(holders)
        return crowding > (0, 0) and crowding > self._least_crowding(len(holders))

    def _least_crowding(self, copies: int) -> Crowding:
        if copies not in self._least:
            chosen: list[str] = []
            for _ in self.nodes[:copies]:
                others = (name for name in self.nodes if name not in chosen)
                chosen.append(min(others, key=lambda name: self.sharing(name, chosen)))
            self._least[copies] = self.crowding(chosen)
        return self._least[copies]

    def shares(
        self, total: float, by_copies: Mapping[int, float], capacity: Mapping[str, float], most: Mapping[str, float]
    ) -> dict[str, float]:
        """Divide `total` among the nodes by `capacity`, as far as spread copies allow it.

        `by_copies`: the weight of the shards with each number of copies. `most`: what a node has room for, if known.
        With three zones and three copies, each zone gets a third, however few nodes it has.
        """
        zones: dict[object, dict[str, list[str]]] = {}
        for name in self.nodes:
            zones.setdefault(self.zone[name], {}).setdefault(self.host[name], []).append(name)
        hosts = len({self.host[name] for name in self.nodes})
        zone_most, host_most, node_most = (
            sum(weight * -(-copies // (count or 1)) for copies, weight in by_copies.items())
            for count in (len(zones), hosts, len(self.nodes))
        )
        limits = {name: min(node_most, most.get(name, node_most)) for name in self.nodes}

        def divide(amount: float, names: list[str]) -> dict[str, float]:
            return dict(zip(names, _divide(amount, [(capacity[name], limits[name]) for name in names]), strict=True))

        def lower_limits(names: list[str], together: float) -> None:
            if sum(limits[name] for name in names) > together:
                limits.update(divide(together, names))

        # Dividing among zones first would give the share of a full node to the others of its zone alone.
        for zone in zones.values():
            for names in zone.values():
                lower_limits(names, host_most)
            lower_limits([name for names in zone.values() for name in names], zone_most)
        return divide(total, self.nodes)


def _divide(total: float, parts: Sequence[tuple[float, float]]) -> list[float]:
    """Divide `total` among parts of (capacity, limit) by capacity. Limits are exceeded only if all are reached."""
    shares, capacity_left = [0.0] * len(parts), sum(capacity for capacity, _ in parts)
    for at in sorted(range(len(parts)), key=lambda at: parts[at][1] / parts[at][0]):
        capacity, limit = parts[at]
        shares[at] = min(limit, total * capacity / max(capacity, capacity_left))
        total -= shares[at]
        capacity_left -= capacity
    capacities = sum(capacity for capacity, _ in parts)
    return [share + total * capacity / capacities for share, (capacity, _) in zip(shares, parts, strict=True)]
