"""Whether the primaries are gathered now. ../jobs/gathering.py decides that, and stores it."""

from shardkv.topology.view import Topology


def is_gathered(topology: Topology) -> bool:
    return topology.gathering.is_gathered and topology.settings.gather_primaries
