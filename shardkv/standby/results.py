"""What the calls for standbys return."""

from __future__ import annotations

import msgspec


class Promotion(msgspec.Struct, frozen=True):
    """A cluster that has started to take writes."""

    cluster_id: str
    """Its id."""
    source: str
    """The id of the cluster that took the writes before."""
    taken_ms: int
    """The source's time up to which it has all keyspaces, in milliseconds since 1970. 0: it was no standby."""
    source_is_told: bool
    """Whether the source is read-only, or becomes so once its `backup follow` reads the location."""
    warnings: list[str] = []
    """What the operator should check."""
    pause_ms: int = 0
    """For a switch: how long neither cluster took writes."""
