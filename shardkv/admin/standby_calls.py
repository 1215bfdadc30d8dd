"""The methods of `Admin` for standbys."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from shardkv.admin.backup_calls import BackupCalls
from shardkv.errors import InvalidArgument

if TYPE_CHECKING:
    from collections.abc import Callable

    from shardkv.admin.admin import Admin
    from shardkv.backup.following.follow import Stop
    from shardkv.backup.location.key_file import KeyFile
    from shardkv.backup.location.repository import Location
    from shardkv.backup.results import OnProgress
    from shardkv.control.status.status import Job
    from shardkv.standby.results import Promotion
    from shardkv.standby.writer import SiteAccess
    from shardkv.topology.role import RoleDocument


class StandbyCalls(BackupCalls):
    """A part of `Admin`. A `location` is one into which another cluster, the source, runs `follow_backup`."""

    job: Callable[..., Job]

    def create_standby(self, location: Location, *, replace: bool = False, key_file: KeyFile | None = None) -> str:
        """Make this cluster a read-only standby, and return the id of its source. `run_standby` then fills it.

        The cluster must have no keys. `replace`: delete all its data instead.
        """
        from shardkv.backup.location.key_file import with_key
        from shardkv.standby.running import create

        return create(self._site(None), with_key(location, key_file), replaces=replace)

    def run_standby(
        self,
        location: Location,
        *,
        stop: Stop | None = None,
        rate_bytes_s: int = 0,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
    ) -> None:
        """Copy the keyspaces of the source, and keep applying its changes until `stop`, a `threading.Event`, is set.

        It waits while the cluster is no standby, or another call applies the changes. It reports failures to
        `on_progress`, and retries. `rate_bytes_s`: for each copy of whole keyspaces.
        """
        from shardkv.backup.location.key_file import with_key
        from shardkv.standby.running import StandbyRun

        StandbyRun(self._site(on_progress, rate_bytes_s), with_key(location, key_file), stop).run()

    def promote_standby(
        self,
        location: Location | None = None,
        *,
        rehearsal: bool = False,
        without_location: bool = False,
        accept_two_writable_sites: bool = False,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
    ) -> Promotion:
        """Apply the last stored moment, tell the source to become read-only, and take writes.

        `location`: by default the one that the standby has read last. `rehearsal`: leave the source alone, and take
        none of its clients. `without_location`: use only the data that the standby has, and do not tell the source.
        `accept_two_writable_sites`: instead make a source writable again, although its standby was promoted.

        Raises InvalidArgument if the standby lacks its first copy, or would have half a moment.
        """
        from shardkv.backup.location.key_file import with_key
        from shardkv.standby.promotion import promote, promote_as_it_is, reopen, standby_role

        site = self._site(on_progress)
        if accept_two_writable_sites:
            if rehearsal or without_location or location is not None or key_file is not None:
                raise InvalidArgument("--accept-two-writable-sites takes no location, key or other kind of promotion.")
            return reopen(site)
        if without_location:
            return promote_as_it_is(site, is_rehearsal=rehearsal)
        if location is None:
            location = standby_role(site.cluster.topology()).location
        return promote(site, with_key(location, key_file), is_rehearsal=rehearsal)

    def switch_standby(
        self,
        source: Admin,
        location: Location | None = None,
        *,
        back: Location | None = None,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
        back_key_file: KeyFile | None = None,
    ) -> Promotion:
        """Exchange the roles of this standby and `source`, an `Admin` of its source. No write is lost.

        Both need a running `follow_backup`. `location`: as for `promote_standby`. `back`: the location of this
        cluster's changes, if it has several. `back_key_file`: its key; by default that of `location`.

        After an error, the same call continues the switch.
        """
        from shardkv.backup.location.key_file import KeyedLocation, with_key
        from shardkv.standby.switching import switch, way_back_of

        def locate(role: RoleDocument) -> tuple[Location, Location]:
            forward = with_key(role.location if location is None else location, key_file)
            way_back = way_back_of(role) if back is None else back
            if isinstance(forward, KeyedLocation) and back_key_file is None:  # the file may be a pipe
                return forward, KeyedLocation(os.fspath(way_back), forward.key, forward.key_file)
            return forward, with_key(way_back, back_key_file)

        if not isinstance(source, StandbyCalls):
            raise InvalidArgument(f"source must be an Admin, got {type(source).__name__}.")
        return switch(self._site(on_progress), source._site(on_progress), locate)

    def _site(self, on_progress: OnProgress | None, rate_bytes_s: int = 0) -> SiteAccess:
        from shardkv.standby.writer import SiteAccess

        return SiteAccess(self._for_backup(rate_bytes_s, on_progress), self._backup_client, self.job)
