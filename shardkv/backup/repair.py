"""`backup verify --repair`: replaces the newest backup of a cluster if it cannot be restored."""

from collections.abc import Callable
from contextlib import suppress

from shardkv.backup.cluster import RETRIED, Cluster
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.results import Backup, Progress, Verified
from shardkv.errors import StorageError


def repaired(
    cluster: Cluster, found: Verified, last_id: str, create: Callable[[], Backup], verify: Callable[[], Verified]
) -> Verified:
    """Create one more backup if the newest has failed its verification. Return the last verification.

    `last_id`: the backup that the status shows. `create` shares no file that a verification has marked.
    """
    own_id = cluster_id_of(cluster.topology())
    # A backup whose manifest is damaged names no cluster.
    own = [each for each in found.backups if each.cluster_id == own_id or each.id == last_id]
    whole = [each for each in own if each.state != "incomplete" and not each.omitted]
    if not whole or _report(cluster, whole[-1]):
        return found
    warning = f"Backup {whole[-1].id} is {whole[-1].state}. Creating another one, without the files that have failed."
    cluster.on_progress(Progress("verifying", warning=warning))
    made = create()
    _report(cluster, made, is_known_good=False)  # until it is verified
    found = verify()
    for backup in [each for each in found.backups if each.id == made.id]:
        _report(cluster, backup)
    return found


def _report(cluster: Cluster, backup: Backup, *, is_known_good: bool = True) -> bool:
    """Let the status say whether a backup can be restored, and return that."""
    is_good = is_known_good and backup.state == "complete"
    with suppress(*RETRIED, StorageError):  # the exit code says it too
        cluster.change("backup_done", id=backup.id, taken_ms=backup.taken_ms, is_damaged=not is_good)
    return is_good
