"""The methods of `Admin` for backups. `shardkv.backup` lists, verifies and prunes them."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from shardkv.admin.admin_connection import TIME_LEFT, AdminConnection
from shardkv.client.core.long_task_retry import OverloadRetry
from shardkv.errors import InvalidArgument
from shardkv.write_batch import Text, pack_text
lazy from shardkv.backup.cluster import RETRIED, Cluster
lazy from shardkv.backup.create import checked_keyspaces, create
lazy from shardkv.backup.following.follow import FollowOptions, Stop, follow
lazy from shardkv.backup.following.history import unfollow, unfollow_location
lazy from shardkv.backup.location.format import SavedKeyspace
lazy from shardkv.backup.location.key_file import KeyFile, with_key
lazy from shardkv.backup.location.repository import Location
lazy from shardkv.backup.restoring.request import Keyspaces, RestoreRequest
lazy from shardkv.backup.restoring.restore import restore
lazy from shardkv.backup.results import Backup, OnProgress, Progress, Restored, RestorePlan
lazy from shardkv.backup.time_limit import LimitReached, TimeLimit
lazy from shardkv.backup.times import When
lazy from shardkv.base.units import Ttl, to_timeout_s
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.core.connection_settings import Target
lazy from shardkv.control.status.status import Status
lazy from shardkv.limits import Limits

_LIMIT: ContextVar[TimeLimit] = ContextVar("backup_limit")


@contextmanager
def limited_to(timeout: float | None) -> Iterator[None]:
    """Limit the backups, restores and promotions of a block. Raises DeadlineExceeded, with the state they leave."""
    if timeout is None:
        yield
        return
    limit = TimeLimit(to_timeout_s(timeout, 0))
    try:
        with _LIMIT.set(limit), TIME_LEFT.set(limit.left_s):
            yield
    except LimitReached:
        raise limit.error() from None
    except RETRIED as error:
        if limit.is_interrupting and limit.is_up:  # it has shortened the last request
            raise limit.error() from error
        raise


class BackupCalls:
    """A part of `Admin`. A `location` is a directory or `s3://bucket/prefix`. This process moves the data, and must
    reach the nodes."""

    _connection: AdminConnection
    _target: Target
    _timeout_s: float
    _secret_file: str
    create_keyspace: Callable[..., object]
    drop_keyspace: Callable[..., object]
    status: Callable[..., Status]

    def _client(self, keyspace: str, limits: Limits) -> Client[bytes]:
        raise NotImplementedError

    def _backup_client(self, keyspace: str) -> Client[bytes]:
        """Return a client that can move the largest keys and values of the cluster, and outlasts an overload."""
        cluster = self._for_backup(0, None)
        client = self._client(keyspace, cluster.limits())
        client._overload_retry = OverloadRetry(cluster.limit.ends_at)
        return client

    def create_backup(
        self,
        location: Location,
        *,
        keyspaces: Iterable[str] | None = None,
        full: bool = False,
        rate_bytes_s: int = 0,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
        timeout: float | None = None,
    ) -> Backup:
        """Save all keyspaces as of one moment, with users and settings, while the cluster serves.

        `keyspaces`: save only these; the others may then be unavailable. `full`: also copy the files that the location
        already has. `rate_bytes_s`: for all nodes together; 0: no limit. `key_file`: encrypt a new location with
        this key, which every later call then needs. `timeout`: the limit on the whole call, in seconds. Default: none.

        Raises StorageError if the location cannot be written, StoreLocked if another backup or prune is using it, and
        DeadlineExceeded at the limit. The next call then reuses the files that were copied.
        """
        location = with_key(location, key_file)
        with limited_to(timeout):
            cluster, chosen = self._for_backup(rate_bytes_s, on_progress), checked_keyspaces(keyspaces)
            return create(cluster, location, full=full, keyspaces=chosen, client=self._backup_client)

    def follow_backup(
        self,
        location: Location,
        *,
        every: Ttl = 10,
        keep: Ttl = 86_400,
        keyspaces: Iterable[str] | None = None,
        stop: Stop | None = None,
        rate_bytes_s: int = 0,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
        wait_for_lock: bool = False,
        location_id: str | None = None,
        rotate_ends: bool = False,
    ) -> None:
        """Store all changes continuously, so that `restore_backup(at=...)` can go back to any moment.

        It takes a backup first, unless it can continue an earlier run. `every`: the seconds between two moments.
        `keep`: for how many seconds it may be down and still continue. `keyspaces`: by default all. `stop`: a
        `threading.Event`; once that is set, it stores a last moment and returns. `rate_bytes_s`: for its backups.

        It reports failures to `on_progress` and retries; in the meantime, it keeps storing the keyspaces that are
        available. Raises StoreLocked if another one is using the location. `wait_for_lock`: instead, wait until that
        one has ended, and take over. `location_id`: raise StorageError instead of writing, unless the location has the
        id that `shardkv host service` has printed. `rotate_ends`: for a bucket with versions; rewrite the record of the
        last moment only 100 times under one name, and the lock once an hour.

        With glibc, it needs less memory if the program starts with `MALLOC_ARENA_MAX=1`.
        """
        location = with_key(location, key_file)
        how = FollowOptions.checked(every, keep, keyspaces, wait_for_lock=wait_for_lock)
        how = dataclasses.replace(how, location_id=location_id or "", rotates_ends=rotate_ends)
        follow(self._for_backup(rate_bytes_s, on_progress), location, how, self._backup_client, stop)

    def unfollow_backup(self, location: Location | None = None, *, key_file: KeyFile | None = None) -> bool:
        """Free the history that the nodes keep for a `follow_backup` that has ended, and stop monitoring it.

        The stored changes remain. A later `follow_backup` starts over with a new backup, and so does a running one.
        Other watches with the same `keep` may expire. Returns False if none has ever reported.

        `location`: free only the history of this one. Any other `follow_backup` continues, and so does the monitoring.
        Returns False for a copy that was never followed: the history of its original stays.
        """
        if location is not None:
            return unfollow_location(self._for_backup(0, None), with_key(location, key_file))
        if key_file is not None:
            raise InvalidArgument("Got a key, but no location.", hint="Pass the location, or leave out the key.")
        followed = self.status().followed
        if followed is not None:
            unfollow(self._for_backup(0, None), followed.keep_ms)
        return followed is not None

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
        at: When | None = None,
        prefix: Text | None = None,
        dry_run: bool = False,
        lost: bool = False,
        key_file: KeyFile | None = None,
        try_anyway: bool = False,
        allow_deleted_keys: bool = False,
        timeout: float | None = None,
    ) -> Restored:
        """Restore all keyspaces, or one `keyspace`, optionally `as_name`. A keyspace in the URL counts as `keyspace`.

        It restores backup `id`, or the time `at`, or else the newest stored state. If it would replace data, and
        changes were stored after the newest backup, you must pass `id` or `at`. So you must if that state has no key to
        restore, and an earlier one has some.

        `replace`: delete the data of existing keyspaces; without it, they must be empty. `replicas`: by default those
        of the keyspace that `replace` replaces, else of the backup. `users`: add the saved users that do not exist.
        `settings`: apply the saved settings. `on_plan` is called before anything changes; raise an error in it to
        cancel the restore.

        `at`: restore the last moment up to this time that `follow_backup` has stored: a datetime, a timedelta before
        now, or text such as "10m" or "2027-01-31 14:01". "latest" restores the newest stored state; `id` then only
        names its cluster. `prefix`: put back only these keys, with ordinary writes, and delete those that did not
        exist; without a keyspace, in "default". It repairs the indexes of the records that it puts back, raises
        UniqueViolation if they then have duplicates, and refuses any other part of a table, queue or log. `dry_run`:
        change no key, and only count the `differences`.

        `lost`: after an accepted loss of data, put back the keys of the affected shards as of the last backup or moment
        before it, and keep all later writes. With `replace`, the affected keyspaces go back to that state as a whole.
        `allow_deleted_keys`: also after a loss from before the upgrade to this release, although keys that were deleted
        in between may come back.

        `try_anyway`: only warn if the restore does not seem to fit on the disks, instead of raising DiskFull. The check
        takes the rows of one file for equally large, so it asks for too much if mainly large values were just deleted.

        `timeout`: the limit on the whole call, in seconds. Default: none. DeadlineExceeded then says what has changed.

        Raises InvalidArgument, with the choices, if it is unclear which state is meant, and StorageError if the backup
        is damaged. After any error, the same call continues the restore.
        """
        location = with_key(location, key_file)
        packed = None if prefix is None else pack_text(prefix, "prefix")
        keyspace = self._target.narrowed(keyspace)
        if keyspace is None and prefix is not None:
            keyspace = "default"
        if allow_deleted_keys and not lost:
            raise InvalidArgument("--allow-deleted-keys needs --lost.")
        what = (id, keyspace, as_name, replace, replicas, users, settings, on_plan, at, packed, dry_run, lost)
        request = RestoreRequest(*what, try_anyway, allow_deleted_keys)
        keyspaces = Keyspaces(self._backup_client, self._create_like, self.drop_keyspace)
        with limited_to(timeout):
            return restore(self._for_backup(rate_bytes_s, on_progress), location, request, keyspaces)

    def _for_backup(self, rate_bytes_s: int, on_progress: OnProgress | None) -> Cluster:
        limit = _LIMIT.get(None) or TimeLimit()

        def report(progress: Progress) -> None:
            if on_progress is not None:
                on_progress(progress)
            limit.left_s()

        return Cluster(self._connection, self._timeout_s, rate_bytes_s, report, self._secret_file, limit)

    def _create_like(self, name: str, saved: SavedKeyspace) -> None:
        self.create_keyspace(
            name, partition=saved.partition, shards=saved.initial_shards, replicas=saved.replicas, if_not_exists=True
        )
