"""Chooses the nodes on which the primaries gather: few, and then on different hosts and in different zones.

The smallest set that meets every copyset is hard to find (a minimum hitting set), so the search is greedy.
Invariant: a choice that still meets every copyset gives way only to a strictly better one. So the choices come to an
end, and a node that returns from a restart gets no primaries without a reason.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import chain

from shardkv.control.planning.node_profiles import NodeProfile

Candidates = frozenset[str]
"""The nodes that could lead a shard."""


def choose_gatherers(
    groups: Collection[Candidates], before: Sequence[str], led: Counter[str], profiles: Mapping[str, NodeProfile]
) -> list[str]:
    """Return nodes that include one of each group. `before`: the last choice. `led`: the primaries by node."""
    choices = [_improved(_completed(start, groups, led, profiles), groups, profiles) for start in (before, ())]
    return min(choices, key=lambda nodes: (len(nodes), _crowding(nodes, profiles)))


def _completed(
    start: Sequence[str], groups: Collection[Candidates], led: Counter[str], profiles: Mapping[str, NodeProfile]
) -> list[str]:
    """Add the node that is in the most remaining groups, until none remains."""
    chosen = [*start]
    remaining = [group for group in groups if group.isdisjoint(chosen)]
    while remaining:
        counts = Counter(chain.from_iterable(remaining))
        hosts = Counter(profiles[name].host for name in chosen)
        zones = Counter(profiles[name].zone for name in chosen)
        ranks = (
            (-n, hosts[profiles[name].host], zones[profiles[name].zone], -led[name], name) for name, n in counts.items()
        )
        chosen.append(min(ranks)[-1])
        remaining = [group for group in remaining if chosen[-1] not in group]
    return chosen


def _improved(chosen: list[str], groups: Collection[Candidates], profiles: Mapping[str, NodeProfile]) -> list[str]:
    while (better := _better(chosen, groups, profiles)) is not None:
        chosen = better
    return chosen


def _better(chosen: list[str], groups: Collection[Candidates], profiles: Mapping[str, NodeProfile]) -> list[str] | None:
    """Drop a node that is not needed, or else exchange one for a node in a less crowded place. None: there is none."""
    members = frozenset(chosen)
    stand_ins: dict[str, Candidates] = {}
    """By node that some groups depend on: the nodes that are in all of these groups."""
    for group in groups:
        if len(met := group & members) == 1:
            (name,) = met
            stand_ins[name] = stand_ins.get(name, group) & group
    if spare := [name for name in chosen if name not in stand_ins]:
        return [name for name in chosen if name != spare[-1]]
    crowding = _crowding(chosen, profiles)
    for name in reversed(chosen):
        for stand_in in sorted(stand_ins[name] - {name}):
            exchanged = [stand_in if each == name else each for each in chosen]
            if _crowding(exchanged, profiles) < crowding:
                return exchanged
    return None


def _crowding(nodes: Sequence[str], profiles: Mapping[str, NodeProfile]) -> tuple[int, int]:
    """The sums of the squares of the nodes per host, and per zone. They are lowest for an even spread."""
    hosts = Counter(profiles[name].host for name in nodes)
    zones = Counter(profiles[name].zone for name in nodes)
    return sum(count * count for count in hosts.values()), sum(count * count for count in zones.values())
