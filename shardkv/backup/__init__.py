"""Backups. `Admin.create_backup` and `Admin.restore_backup` need a cluster; the functions here need only a location.

A location is a directory or `s3://bucket/prefix`.
"""

from shardkv.backup.maintenance import list_backups, unlock_backups, verify_backups
from shardkv.backup.prune import prune_backups
from shardkv.backup.results import Backup, Progress, Pruned, Restored, RestoredKeyspace, RestorePlan, Verified

__all__ = [
    "Backup",
    "Progress",
    "Pruned",
    "RestorePlan",
    "Restored",
    "RestoredKeyspace",
    "Verified",
    "list_backups",
    "prune_backups",
    "unlock_backups",
    "verify_backups",
]
