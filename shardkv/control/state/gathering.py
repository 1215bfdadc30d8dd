"""Whether the primaries are gathered now. ../jobs/gathering.py decides that, and stores it."""

from shardkv.topology.view import Topology
from shardkv.wire.features import GATHERING


def unable_to_gather(topology: Topology) -> list[str]:
    """Return the processes that are too old: such a node does not report its load, and such a controller spreads."""
    tables = (topology.members, topology.metas)
    return sorted(name for table in tables for name, each in table.items() if not each.features & GATHERING)


def may_gather(topology: Topology) -> bool:
    return topology.settings.gather_primaries and not unable_to_gather(topology)


def is_gathered(topology: Topology) -> bool:
    return topology.gathering.is_gathered and may_gather(topology)
