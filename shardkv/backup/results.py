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
    omitted: list[str] = []
    """The keyspaces that it lacks: they were not chosen, or were unavailable when `follow` took it."""


class Period(msgspec.Struct, frozen=True):
    """A stretch of time without a gap, whose changes `follow` has stored."""

    from_ms: int
    to_ms: int
    """Its first and last moment that can be restored, in milliseconds since 1970."""
    cluster_id: str
    keyspaces: list[str]
    moments: int
    """The number of moments with an object of their own. One in which nothing has changed needs none."""
    bytes: int
    """Size of its changes."""


class Verified(msgspec.Struct, frozen=True):
    ok: bool
    """Whether there is a complete backup, and no damaged or unreadable backup or changes."""
    backups: list[Backup]
    damaged_changes: list[str] = []
    """What is wrong with the stored changes."""
    unreadable_changes: list[str] = []


class Pruned(msgspec.Struct, frozen=True):
    removed: list[str]
    kept: list[str]
    freed_bytes: int
    spared: list[str] = []
    """The backups in `kept` that remain only because a restore or verify is reading them."""
    changes_bytes: int = 0
    """The part of `freed_bytes` that was changes before the oldest backup."""
    uncounted: list[str] = []
    """The backups in `kept` that do not count towards `keep`: `follow` took them, or they lack keyspaces."""
    before_loss: list[str] = []
    """The backups in `kept` that remain only because they have keys that the newest one lacks after a loss."""


class Differences(msgspec.Struct, frozen=True):
    """The numbers of keys that a restore has written and left alone, or would."""

    added: int = 0
    changed: int = 0
    """Their value or TTL was different."""
    deleted: int = 0
    unchanged: int = 0
    newer: int = 0
    """Only among lost keys: they were written after the restored state, and stay."""


class RestoredKeyspace(msgspec.Struct, frozen=True):
    name: str
    shards: int
    replicas: int
    bytes: int
    saved_replicas: int
    """The replicas that it had when the backup was taken."""
    differences: Differences | None = None
    """Only with a prefix, for lost keys, and in a dry run."""
    taken_ms: int = 0
    """The moment that it was restored to. Keyspaces can have different ones."""


class RestorePlan(msgspec.Struct, frozen=True):
    """What a restore is about to do."""

    backup: Backup
    cluster_id: str
    """Of the cluster that gets the data."""
    replaced: list[str]
    """The existing keyspaces whose data will be deleted."""
    created: list[str]
    prefix: bytes | None = None
    """If set, only the keys with this prefix are replaced."""
    only_lost: bool = False
    """Whether only lost keys are put back into the `replaced` keyspaces, and all later writes stay."""
    is_moment: bool = False
    """Whether it restores stored changes on top of `backup`."""
    warnings: list[str] = []
    """What speaks against this backup or moment. The result has them too, in `remedies`."""


class Restored(msgspec.Struct, frozen=True):
    id: str
    taken_ms: int
    """The moment that was restored: that of the backup, or with `at` a later one."""
    keyspaces: list[RestoredKeyspace]
    users: list[str]
    """The users that were added."""
    unreached: list[str] = []
    """The nodes that did not answer. If they still run, they may serve the data that was replaced."""
    remedies: list[Advice] = []
    """What the operator should know or do now."""
    at_ms: int | None = None
    """The time that `at` was read as. If the restore has chosen a moment itself, that of the moment."""
    still_lost: list[str] = []
    """With `lost`: the keyspaces whose lost keys were not all put back. `remedies` says why."""


class Progress(msgspec.Struct, frozen=True):
    """`done` and `total` count bytes; shards while `replicating`; keys while `comparing` and `writing`. A retry resets
    them."""

    phase: Literal[
        "preparing", "pinning", "copying", "replicating", "verifying", "following", "replaying", "comparing", "writing"
    ]
    done: int = 0
    total: int = 0
    problem: str = ""
    """Why the last attempt failed, if it is being retried."""
    notice: str = ""
    warning: str = ""
    """Something that the operator should check. A report with a notice or warning has no counts."""
    stored_ms: int = 0
    """While `following`: the moment that has just been stored, of all keyspaces."""


OnProgress = Callable[[Progress], object]
