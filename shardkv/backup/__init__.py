"""Backups. `Admin` creates, follows and restores them in a cluster; the functions here need only a location.

A location is a directory or `s3://bucket/prefix`. All data passes through the process that runs the command. The nodes
only pin and install shards, in `shardkv_node.backup`. So only that process encrypts, or sees a key.
docs/backup-rules.md has the exact behavior of each command.

    results, times        what the functions return, and the times that users pass
    location              the stored formats, and access to them
    cluster, consistent_snapshot
                          reach the nodes, and pin all shards at one moment
    time_limit            ends a whole backup or restore
    caches                finds the caches that backups must have
    followers             chooses the replica of each shard whose files the location has
    create                takes a backup
    maintenance, prune    list, verify and delete backups
    repair                replaces a backup that has failed its verification
    following             `backup follow`, which stores the changes between backups
    restoring             `backup restore`
    transfer, background  the threads that copy files

Invariants: the manifest of a backup is written last, so a backup is complete or absent. Any command may be killed at
any step. Nothing is deleted that a remaining backup may need.

The tests are in tests/shardkv/backup/. tests/simulation/removals/barriers.py removes the rules, which have the letter
F.
"""

from shardkv.backup.maintenance import list_backups, list_periods, unlock_backups, verify_backups
from shardkv.backup.prune import prune_backups
from shardkv.backup.results import (
    Backup,
    Differences,
    Period,
    Progress,
    Pruned,
    Restored,
    RestoredKeyspace,
    RestorePlan,
    Verified,
)

__all__ = [
    "Backup",
    "Differences",
    "Period",
    "Progress",
    "Pruned",
    "RestorePlan",
    "Restored",
    "RestoredKeyspace",
    "Verified",
    "list_backups",
    "list_periods",
    "prune_backups",
    "unlock_backups",
    "verify_backups",
]
