"""What the calls for standbys return."""

import msgspec

from shardkv.public import public


@public("shardkv.admin")
class Promotion(msgspec.Struct, frozen=True):
    """A cluster that has started to take writes."""

    cluster_id: str
    """The id of the promoted cluster."""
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
    problems: list[str] = []
    """The warnings that report a failure: the source or a node was not told, or stored changes were not applied."""


@public("shardkv.admin")
class SiteChange(msgspec.Struct, frozen=True):
    """The result of stopping or resuming writes, or of dismissing warnings."""

    cluster_id: str
    """The id of the cluster."""
    is_changed: bool
    """False: there was nothing to do."""
    warnings: list[str] = []
    """What the operator should check."""
    problems: list[str] = []
    """The warnings that report a failure: a node was not told, and may still refuse writes."""


@public("shardkv.admin")
class StandbyProblem(msgspec.Struct, frozen=True):
    """Something that would prevent a promotion or a switch, or make it lose data."""

    subject: str
    """role, location, data, clocks, nodes, room, way back or source."""
    problem: str
    """What is wrong."""
    remedy: str
    """What to do about it."""


@public("shardkv.admin")
class StandbyCheck(msgspec.Struct, frozen=True):
    """The result of `Admin.check_standby`."""

    problems: list[StandbyProblem]
    """Empty: all that was checked works."""
    passed: list[str]
    """The subjects without a problem."""
    unchecked: list[str]
    """The subjects that it could not try: `source` without access to that, and those that depend on a problem."""
    warnings: list[str] = []
    """What the servers of the locations lack, without preventing a promotion or a switch."""
