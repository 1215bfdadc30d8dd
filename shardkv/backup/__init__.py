"""Backups. `Admin` creates, follows and restores them in a cluster; the functions here need only a location.

A location is a directory or `s3://bucket/prefix`.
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
