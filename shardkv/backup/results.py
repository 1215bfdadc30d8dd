"""What the backup functions return, and the commands print with --json."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import msgspec

from shardkv.topology.remedies import Advice


class Backup(msgspec.Struct, frozen=True):
    """A backup in a location."""

    id: str
    state: Literal["complete", "incomplete", "damaged", "unreadable"]
    """incomplete: it is running or was interrupted. damaged: a file is missing or differs. unreadable: a file could not
    be read, so the backup may be intact."""
    taken_ms: int = 0
    """The moment whose data it has, in milliseconds since 1970."""
    cluster_id: str = ""
    keyspaces: list[str] = []
    bytes: int = 0
    """Size of its files, including those that it shares with other backups."""
    copied_bytes: int = 0
    pause_ms: float = 0.0
    """An upper bound of the time for which its cut held writes."""
    problems: list[str] = []
    warnings: list[str] = []
    """From the run that created it; empty in a listing."""


class Verified(msgspec.Struct, frozen=True):
    ok: bool
    """Whether there is a complete backup, and no damaged or unreadable one."""
    backups: list[Backup]


class Pruned(msgspec.Struct, frozen=True):
    removed: list[str]
    kept: list[str]
    freed_bytes: int
    spared: list[str] = []
    """The backups in `kept` that remain only because a restore or verify is reading them."""


class RestoredKeyspace(msgspec.Struct, frozen=True):
    name: str
    shards: int
    replicas: int
    bytes: int
    saved_replicas: int
    """The replicas that it had when the backup was taken."""


class RestorePlan(msgspec.Struct, frozen=True):
    """What a restore is about to do."""

    backup: Backup
    cluster_id: str
    """Of the cluster that gets the data."""
    replaced: list[str]
    """The existing keyspaces whose data will be deleted."""
    created: list[str]


class Restored(msgspec.Struct, frozen=True):
    id: str
    taken_ms: int
    keyspaces: list[RestoredKeyspace]
    users: list[str]
    """The users that were added."""
    unreached: list[str] = []
    """The nodes that did not answer. If they still run, they may serve the data that was replaced."""
    remedies: list[Advice] = []
    """What the operator should know or do now."""


class Progress(msgspec.Struct, frozen=True):
    """`done` and `total` count bytes, or shards while `replicating`. They start over after a retry."""

    phase: Literal["preparing", "pinning", "copying", "replicating", "verifying"]
    done: int = 0
    total: int = 0
    problem: str = ""
    """Why the last attempt failed, if it is being retried."""
    notice: str = ""
    warning: str = ""
    """Something that the operator should check. A report with a notice or warning has no counts."""


OnProgress = Callable[[Progress], object]
