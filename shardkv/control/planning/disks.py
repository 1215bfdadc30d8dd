"""`Disks`: the capacity of each node, and the disk space that is left on its file system while moves are planned.

All sizes here are bytes on disk, after compression.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median

from shardkv.control.planning.node_profiles import NodeProfile

LOW = 0.10
"""With less than this part of its space free, a file system nears its reserve, and shards leave it."""
RELIEVED = 0.15
"""Shards leave a nearly full disk until this part of it is free."""
AMPLE = 0.20
"""A move that is not urgent leaves this part free. The gaps between the three keep a shard from moving back."""


def has_plenty(profile: NodeProfile) -> bool:
    """Whether a node is far from its reserve, whatever it stores."""
    return profile.available_bytes is None or (
        profile.disk_bytes is not None and profile.available_bytes > AMPLE * profile.disk_bytes
    )


@dataclass(slots=True)
class PlannedDisk:
    nodes: list[str] = field(default_factory=list)
    available: float = float("inf")
    space: float = 0.0
    """What the cluster can store there: its data and the available space. Other data on the disk does not count."""


class Disks:
    """The file systems of `nodes`. `stored`: the bytes of the copies on each node; `arriving`: those not there yet."""

    def __init__(
        self,
        profiles: Mapping[str, NodeProfile],
        nodes: Iterable[str],
        stored: Mapping[str, int],
        arriving: Mapping[str, int],
    ) -> None:
        by_identity: dict[tuple[str, ...], PlannedDisk] = {}
        self.of: dict[str, PlannedDisk] = {}
        own = {name: profiles.get(name) or NodeProfile() for name in nodes}
        for name, profile in own.items():
            identity = (profile.host, profile.file_system) if profile.file_system else (name,)
            system = self.of[name] = by_identity.setdefault(identity, PlannedDisk())
            system.nodes.append(name)
            if profile.available_bytes is not None:
                system.available = min(system.available, profile.available_bytes)
        self.systems = [*by_identity.values()]
        known: dict[str, float] = {}
        for system in self.systems:
            size = max(own[name].disk_bytes or 0 for name in system.nodes)
            if system.available < float("inf"):
                there = (own[name].stored_bytes or stored.get(name, 0) - arriving.get(name, 0) for name in system.nodes)
                space = system.available + sum(there)
                system.available -= sum(arriving.get(name, 0) for name in system.nodes)
                system.space = max(0, min(space, size) if size > 0 else space)
            if any(own[name].disk_bytes is not None for name in system.nodes):
                known |= dict.fromkeys(system.nodes, max(size, 1) / len(system.nodes))
        usual = median(known.values()) if known else 1.0
        self.capacity = {name: known.get(name, usual) for name in own}
        """Each node's part of the size of its file system. A node that reports none counts as a usual one."""

    def spare(self, node: str, part: float) -> float:
        """Return the bytes that a node can take before less than this part of its space is free."""
        system = self.of[node]
        return system.available - part * system.space

    def takes(self, node: str, size: int, part: float = 0.0, *, source: str = "") -> bool:
        """Whether a copy fits and leaves this part free. One that comes from the same file system only needs to fit."""
        system = self.of[node]
        spare = system.available if system is self.of.get(source) else system.available - part * system.space
        return spare > 0 and spare >= size

    def add(self, node: str, size: int) -> None:
        if node in self.of:
            self.of[node].available -= size
