"""Decides how many nodes and routers a machine runs, and on which disks and ports. No I/O.

Invariant: a node never changes its name, disk or port. No option removes one.
"""

import itertools
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal

from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument
from shardkv.host.layout import NODE_PORT, NODES_MAX, ROUTERS_MAX, HostRecord, NodePlace

CORES_PER_NODE = 4
"""A node serves on one core. Its workers, the routers and the kernel need the others."""
CORES_PER_ROUTER = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Capacity:
    """The options --nodes, --disk and --routers. It is false if none was given."""

    nodes: int | Literal["auto"] | None = None
    disks: dict[str, str] = field(default_factory=dict)
    """Maps the directories of --disk to their mount points."""
    routers: int | None = None
    cores: int = 1
    found: dict[str, str] = field(default_factory=dict)
    """The disk of each node that already has a directory on one, as after a new installation of the system."""

    def __bool__(self) -> bool:
        return bool(self.nodes or self.disks or self.routers)


def with_capacity(host: HostRecord, wanted: Capacity, unplaced: Sequence[str], taken: Collection[str]) -> HostRecord:
    """Return the record with all its nodes and routers. Raises InvalidArgument.

    `unplaced`: the names that a new machine already has, such as those of the one that it replaces; empty if the
    machine is set up. `taken`: the names of the cluster's nodes.
    """
    if not wanted and len(unplaced) <= 1:
        return host
    places = [] if unplaced else [*host.places]
    disks = wanted.disks | host.disks
    count = _node_count(wanted, len(places), len(unplaced), len(disks) - len(host.disks))
    used = {*taken, *unplaced, *(place.name for place in places)}
    numbered = (f"{host.stem}-{number}" for number in itertools.count(2))
    names = itertools.chain(unplaced, (name for name in numbered if name not in used))
    while len(places) < count:
        load = Counter(place.disk for place in places)
        ports = {place.port for place in places}
        port = next(port for port in itertools.count(NODE_PORT) if port not in ports)
        name = next(names)
        places.append(NodePlace(name, port, wanted.found.get(name) or min(disks, key=load.__getitem__, default="")))
    return replace(host, nodes=places, disks=disks, routers=_router_count(host, wanted))


def without_nodes(host: HostRecord, removed: Collection[str]) -> HostRecord:
    """Return the record without the nodes that the cluster has removed, and without the disks that only they used."""
    places = [place for place in host.nodes if place.name not in removed]
    if not places:  # that is the work of `host remove`
        return host
    disks = {place.disk: host.disks[place.disk] for place in places if place.disk}
    return replace(host, nodes=places, disks=disks)


def next_machine_node(host: HostRecord, taken: Collection[str]) -> str:
    """Return the name for the first node of a further machine. Its number also names the machine's routers."""
    numbers = [int(found[1]) for name in taken if (found := re.match(r"node-(\d+)", name))]
    return f"node-{max([len(host.founders), *numbers]) + 1}"


def unused_capacity(host: HostRecord, cores: int, free_disks: Sequence[str]) -> list[str]:
    """Return a sentence for each thing that the machine has, and that no option has asked for."""
    sentences = []
    if not host.nodes and cores > 1:
        remedy = " To use more, repeat the command with --nodes auto." if cores >= 2 * CORES_PER_NODE else ""
        sentences.append(f"Its node serves data on 1 of {cores} cores.{remedy}")
    if not host.disks and free_disks:
        sentences.append(f"It stores nothing on {', '.join(free_disks)}. To use a disk, pass it with --disk.")
    return sentences


def _node_count(wanted: Capacity, placed: int, unplaced: int, new_disks: int) -> int:
    least = placed + max(unplaced, new_disks)
    if least > NODES_MAX:
        raise InvalidArgument(f"A machine can have {NODES_MAX} nodes, but this one would need {least}.")
    if wanted.nodes == "auto":
        return max(least, min(wanted.cores // CORES_PER_NODE, NODES_MAX))
    if wanted.nodes is None or wanted.nodes >= least:
        return wanted.nodes or least
    if wanted.nodes < placed + unplaced:
        raise InvalidArgument(
            f"This machine has {counted(placed + unplaced, 'node')}, and --nodes can only raise that.",
            hint="Omit it. To have fewer, run `shardkv cluster remove-node NAME`, and then this command.",
        )
    raise InvalidArgument(
        f"Each new disk needs a new node, so --nodes must be at least {least}.", hint="Raise it, or omit it."
    )


def _router_count(host: HostRecord, wanted: Capacity) -> int:
    if wanted.routers is not None:
        return wanted.routers  # a router has no data, so their number may also fall
    if wanted.nodes == "auto":
        return max(host.routers, min(wanted.cores // CORES_PER_ROUTER, ROUTERS_MAX))
    return host.routers
