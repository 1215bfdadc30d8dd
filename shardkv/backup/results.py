"""What the backup functions return, and the commands print with --json."""

from collections.abc import Callable
from typing import Literal

import msgspec

from shardkv.public import public
from shardkv.topology.remedies import Advice


@public("shardkv.backup")
class Backup(msgspec.Struct, frozen=True):
    """A backup in a location."""

    id: str
    """The backup's id, which starts with its number. Commands accept the number alone."""
    state: Literal["complete", "incomplete", "damaged", "unreadable"]
    """complete: it has finished, and no damage was found. incomplete: it is running or was interrupted. damaged: a file
    is missing or differs. unreadable: a file could not be read, so the backup may be intact."""
    taken_ms: int = 0
    """The moment whose data it has, in milliseconds since 1970."""
    cluster_id: str = ""
    """The id of the cluster that it was taken from."""
    keyspaces: list[str] = []
    """The names of the keyspaces that it has."""
    bytes: int = 0
    """Size of its files, including those that it shares with other backups."""
    copied_bytes: int = 0
    """Size of the files that were copied for it, because the location did not have them yet."""
    pause_ms: float = 0.0
    """An upper bound of the time for which taking it paused writes, in milliseconds."""
    problems: list[str] = []
    """Why it is damaged or unreadable."""
    warnings: list[str] = []
    """The warnings of the run that created it; empty in a listing."""
    omitted: list[str] = []
    """The keyspaces that it lacks: they were not chosen, or were unavailable when `follow` took it."""
    caches: list[str] = []
    """The keyspaces that it leaves out because they are caches. They are not in `omitted`."""


@public("shardkv.backup")
class Period(msgspec.Struct, frozen=True):
    """A period without a gap, whose changes `backup follow` has stored."""

    from_ms: int
    """The first moment that can be restored, in milliseconds since 1970."""
    to_ms: int
    """The last moment that can be restored, in milliseconds since 1970."""
    cluster_id: str
    """The id of the cluster whose changes these are."""
    keyspaces: list[str]
    """The keyspaces that can be restored to these moments."""
    moments: int
    """Number of stored moments. One in which nothing has changed need not be stored, and is then not counted."""
    bytes: int
    """Size of its stored changes."""


@public("shardkv.backup")
class Verified(msgspec.Struct, frozen=True):
    """The result of `verify_backups`."""

    ok: bool
    """Whether there is a complete backup, and no damaged or unreadable backup or changes."""
    backups: list[Backup]
    """The backups that were checked, each with its state."""
    damaged_changes: list[str] = []
    """A message for each missing or damaged file of the stored changes."""
    unreadable_changes: list[str] = []
    """A message for each file of the stored changes that could not be read, and may be intact."""
    share: tuple[int, int] | None = None
    """The share of the files that was read, such as (3, 28). None: no share was chosen."""


@public("shardkv.backup")
class Pruned(msgspec.Struct, frozen=True):
    """The result of `prune_backups`. In a dry run, it describes what would happen."""

    removed: list[str]
    """The ids of the deleted backups."""
    kept: list[str]
    """The ids of the remaining backups."""
    freed_bytes: int
    """Size of the deleted files."""
    spared: list[str] = []
    """The backups in `kept` that remain only because a restore or verify is reading them."""
    changes_bytes: int = 0
    """The part of `freed_bytes` that was changes before the oldest backup."""
    uncounted: list[str] = []
    """The backups in `kept` that do not count towards `keep`: `follow` took them, or they lack keyspaces."""
    before_loss: list[str] = []
    """The backups in `kept` that remain only because they have keys that the newest one lacks after a loss."""


@public("shardkv.backup")
class Differences(msgspec.Struct, frozen=True):
    """Numbers of keys, by what a restore did to them, or in a dry run would do."""

    added: int = 0
    """Keys that are in the restored state, and were not in the cluster."""
    changed: int = 0
    """Keys whose value or TTL was different."""
    deleted: int = 0
    """Keys that were in the cluster, and are not in the restored state."""
    unchanged: int = 0
    """Keys that were the same in both."""
    newer: int = 0
    """With `lost`: keys that were written after the restored state, and keep their value."""


@public("shardkv.backup")
class RestoredKeyspace(msgspec.Struct, frozen=True):
    """A keyspace that was restored."""

    name: str
    """The keyspace's name in the cluster, which is `as_name` if that was passed."""
    shards: int
    """Number of its shards in the backup. With `lost`, this and `bytes` count only those that were needed."""
    replicas: int
    """Number of copies of each shard after the restore."""
    bytes: int
    """Size of its files in the backup."""
    saved_replicas: int
    """Number of copies of each shard when the backup was taken."""
    differences: Differences | None = None
    """How its keys changed. None, except in a dry run, and with `prefix` but without `lost`."""
    taken_ms: int = 0
    """The moment that it was restored to, in milliseconds since 1970. Keyspaces can have different ones."""


@public("shardkv.backup")
class RestorePlan(msgspec.Struct, frozen=True):
    """What a restore is about to do."""

    backup: Backup
    """The backup from which the restore starts."""
    cluster_id: str
    """The id of the cluster that gets the data."""
    replaced: list[str]
    """The existing keyspaces whose data will be deleted."""
    created: list[str]
    """The keyspaces that do not exist yet, and will be created."""
    prefix: bytes | None = None
    """If set, only the keys with this prefix are replaced."""
    only_lost: bool = False
    """Whether only lost keys are put back into the `replaced` keyspaces, and all later writes stay."""
    is_moment: bool = False
    """Whether it restores stored changes on top of `backup`."""
    warnings: list[str] = []
    """Reasons to doubt the choice of this backup or moment. The result has them too, in `remedies`."""


@public("shardkv.backup")
class Restored(msgspec.Struct, frozen=True):
    """The result of `Admin.restore_backup`."""

    id: str
    """The id of the backup from which the restore started."""
    taken_ms: int
    """The moment that was restored, in milliseconds since 1970: that of the backup, or with `at` a later one."""
    keyspaces: list[RestoredKeyspace]
    """The keyspaces that were restored."""
    users: list[str]
    """The users that were added."""
    unreached: list[str] = []
    """The nodes that did not answer. If they still run, they may serve the data that was replaced."""
    remedies: list[Advice] = []
    """What the operator should know or do now."""
    at_ms: int | None = None
    """The time that `at` means, in milliseconds since 1970. If the restore has chosen a moment itself, the time of that
    moment. Otherwise None."""
    still_lost: list[str] = []
    """The keyspaces that had no state to restore, or whose lost keys were not all put back. `remedies` says why."""
    unswitched: list[str] = []
    """The nodes in `unreached` that have a copy of the replaced data. Stop them, unless you know that they are down."""


@public("shardkv.backup")
class Progress(msgspec.Struct, frozen=True):
    """A report to the `on_progress` function of a backup call."""

    phase: Literal[
        "preparing", "pinning", "copying", "replicating", "verifying", "following", "replaying", "comparing", "writing"
    ]
    """The current stage of the work."""
    done: int = 0
    """The finished part of this phase: shards while `replicating`, keys while `comparing` and `writing`, and otherwise
    bytes. A retry resets it."""
    total: int = 0
    """All work of this phase, in the unit of `done`."""
    problem: str = ""
    """Why the last attempt failed, if it is being retried."""
    notice: str = ""
    """A message for the operator that needs no action."""
    warning: str = ""
    """Something that the operator should check. A report with a notice or warning has no counts."""
    stored_ms: int = 0
    """While `following`: the moment that has just been stored for all keyspaces, in milliseconds since 1970."""
    bytes_done: int = 0
    """While `replicating`, `comparing` or `writing`: the finished part in bytes."""
    bytes_total: int = 0
    """All work of these phases in bytes. While `comparing`, it is an estimate, or 0 for a prefix."""


OnProgress = Callable[[Progress], object]
