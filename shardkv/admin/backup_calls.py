"""The methods of `Admin` for backups. `shardkv.backup` lists, verifies and prunes them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shardkv.admin.admin_connection import AdminConnection

if TYPE_CHECKING:
    from collections.abc import Callable

    from shardkv.backup.cluster import Cluster
    from shardkv.backup.repository import Location
    from shardkv.backup.results import Backup, OnProgress, Restored, RestorePlan
    from shardkv.client.sync import Client


class BackupCalls:
    """A part of `Admin`. A `location` is a directory or `s3://bucket/prefix`. This process moves the data, and must
    reach the nodes."""

    _connection: AdminConnection
    _timeout_s: float

    def _client(self, keyspace: str) -> Client[bytes]:
        raise NotImplementedError

    def create_backup(
        self, location: Location, *, full: bool = False, rate_bytes_s: int = 0, on_progress: OnProgress | None = None
    ) -> Backup:
        """Save all keyspaces as of one moment, with users and settings, while the cluster serves.

        `full`: also copy the files that the location already has. `rate_bytes_s`: for all nodes together; 0: no limit.
        Raises StorageError if the location cannot be written, StoreLocked if another backup or prune is using it.
        """
        from shardkv.backup.create import create

        return create(self._for_backup(rate_bytes_s, on_progress), location, full=full)

    def restore_backup(
        self,
        location: Location,
        id: str | None = None,
        *,
        keyspace: str | None = None,
        as_name: str | None = None,
        replace: bool = False,
        replicas: int | None = None,
        users: bool = False,
        settings: bool = False,
        rate_bytes_s: int = 0,
        on_progress: OnProgress | None = None,
        on_plan: Callable[[RestorePlan], object] | None = None,
    ) -> Restored:
        """Restore backup `id`, by default the newest: all keyspaces, or one `keyspace`, optionally `as_name`.

        `replace`: delete the data of existing keyspaces; without it, they must be empty. `replicas`: by default those
        of the keyspace that is replaced, else of the backup. `users`: add the saved users that do not exist.
        `settings`: apply the saved settings. `on_plan` is called before anything changes; raise an error in it to
        cancel the restore.

        Raises InvalidArgument without `id` if the newest backup is probably not the one that is meant, and StorageError
        if the backup is damaged. After any error, the same call continues the restore.
        """
        from shardkv.backup.restore import Request, restore

        request = Request(id, keyspace, as_name, replace, replicas, users, settings, on_plan)
        return restore(self._for_backup(rate_bytes_s, on_progress), location, request, self._is_empty)

    def _for_backup(self, rate_bytes_s: int, on_progress: OnProgress | None) -> Cluster:
        from shardkv.backup.cluster import Cluster
        from shardkv.backup.transfer import ignore

        return Cluster(self._connection, self._timeout_s, rate_bytes_s, on_progress or ignore)

    def _is_empty(self, keyspace: str) -> bool:
        with self._client(keyspace) as db:
            return not list(db.scan(keys_only=True, limit=1))
