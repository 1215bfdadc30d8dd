"""The methods of `Admin` for standbys."""

import os
from collections.abc import Callable

from shardkv.admin.backup_calls import BackupCalls
from shardkv.errors import InvalidArgument
lazy from shardkv.admin.admin import Admin
lazy from shardkv.backup.following.follow import Stop
lazy from shardkv.backup.location.key_file import KeyedLocation, KeyFile, with_key
lazy from shardkv.backup.location.repository import Location
lazy from shardkv.backup.results import OnProgress
lazy from shardkv.control.status.status import Job, Status
lazy from shardkv.standby.checking import check
lazy from shardkv.standby.creating import cancel, create
lazy from shardkv.standby.promotion import promote, promote_again, promote_as_it_is, standby_role
lazy from shardkv.standby.results import Promotion, SiteChange, StandbyCheck
lazy from shardkv.standby.running import StandbyRun
lazy from shardkv.standby.stopping import dismiss, reopen, resume_writes, stop_writes
lazy from shardkv.standby.switching import switch, way_back_of
lazy from shardkv.standby.writer import SiteAccess
lazy from shardkv.topology.role import RoleDocument


class StandbyCalls(BackupCalls):
    """A part of `Admin`. A `location` is one into which another cluster, the source, runs `follow_backup`."""

    job: Callable[..., Job]
    status: Callable[..., Status]

    def create_standby(
        self,
        location: Location,
        *,
        replace: bool = False,
        key_file: KeyFile | None = None,
        source_id: str | None = None,
        accept_no_writable_site: bool = False,
        on_progress: OnProgress | None = None,
    ) -> str:
        """Make this cluster a read-only standby, and return the id of its source. `run_standby` then fills it.

        The cluster must have no keys. `replace`: delete all its data instead. If it has taken over from another site,
        or takes writes that `follow_backup` stores, that first waits for new moments of the source. It is refused if
        this cluster may be the only one for its programs, unless `accept_no_writable_site` is true.
        `source_id`: the source, if the location has several clusters of which none has replaced the others.
        """
        if accept_no_writable_site and not replace:
            raise InvalidArgument("--accept-no-writable-site is only for --replace.")
        return create(
            self._site(on_progress),
            with_key(location, key_file),
            replaces=replace,
            source_id=source_id or "",
            accepts_no_writable=accept_no_writable_site,
        )

    def cancel_standby(self) -> SiteChange:
        """Make a standby whose first copy is not complete an ordinary cluster again. Its source notices nothing.

        It keeps the keyspaces and users that it has copied so far. Raises InvalidArgument if the copy is complete.
        """
        return cancel(self._site(None))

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

        It waits while another call applies the changes. While the cluster is no standby, it watches the other site,
        and makes this one read-only if that was promoted in its place. It reports failures to `on_progress`, and
        retries. `rate_bytes_s`: for each copy of whole keyspaces.
        """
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
        accept_rehearsal_writes: bool = False,
    ) -> Promotion:
        """Apply the last stored moment, tell the source to become read-only, and take writes.

        `location`: by default the one that the standby has read last. `rehearsal`: leave the source alone, and take
        none of its clients. `without_location`: use only the data that the standby has, and do not tell the source.
        `accept_two_writable_sites`: instead make a source writable again, although its standby was promoted.
        `accept_rehearsal_writes`: make a rehearsal a real promotion, with the source's later changes on top.

        On a promoted cluster that has not notified its source yet, it does so now.

        Raises InvalidArgument if the standby lacks its first copy, or would have half a moment.
        """
        site = self._site(on_progress)
        if accept_two_writable_sites:
            if rehearsal or without_location or accept_rehearsal_writes or location is not None or key_file is not None:
                raise InvalidArgument("--accept-two-writable-sites takes no location, key or other kind of promotion.")
            return reopen(site)
        topology = site.cluster.topology()
        claim = topology.role.promotion
        is_owed = claim is not None and claim.untold and not claim.is_switch and topology.role.is_writable
        if claim is not None and is_owed and not (rehearsal or without_location):
            return promote_again(site, claim, with_key(location or claim.origins[0].location, key_file))
        if accept_rehearsal_writes and rehearsal:
            raise InvalidArgument("--accept-rehearsal-writes makes a real promotion, so it takes no --rehearsal.")
        role = standby_role(topology, accepts_rehearsal=accept_rehearsal_writes)
        if without_location:
            return promote_as_it_is(site, role, is_rehearsal=rehearsal)
        if location is None and not role.location:
            raise InvalidArgument("This rehearsal has no record of its source.", hint="Pass the location of that.")
        location = with_key(role.location if location is None else location, key_file)
        return promote(site, role, location, is_rehearsal=rehearsal)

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
        if not isinstance(source, StandbyCalls):
            raise InvalidArgument(f"source must be an Admin, got {type(source).__name__}.")
        both = _BothLocations(location, back, key_file, back_key_file)
        return switch(
            self._site(on_progress), source._site(on_progress), lambda role: (both.forward(role), both.back(role))
        )

    def check_standby(
        self,
        source: Admin | None = None,
        location: Location | None = None,
        *,
        back: Location | None = None,
        on_progress: OnProgress | None = None,
        key_file: KeyFile | None = None,
        back_key_file: KeyFile | None = None,
    ) -> StandbyCheck:
        """Try what a promotion and a switch need, and return the problems. It changes nothing.

        The arguments are those of `switch_standby`. Without `source`, it does not try the access to that.
        """
        if source is not None and not isinstance(source, StandbyCalls):
            raise InvalidArgument(f"source must be an Admin, got {type(source).__name__}.")
        both = _BothLocations(location, back, key_file, back_key_file)
        return check(self._site(on_progress), None if source is None else source._site(None), both.forward, both.back)

    def stop_writes(self) -> SiteChange:
        """Make this cluster read-only, and wait until all nodes refuse writes. It deletes nothing."""
        return stop_writes(self._site(None))

    def resume_writes(self) -> SiteChange:
        """Undo `stop_writes`. Raises InvalidArgument if the cluster is read-only for another reason."""
        return resume_writes(self._site(None))

    def dismiss_site_warnings(self) -> SiteChange:
        """End the current warnings about other writable sites, and about sources that were not notified.

        On a standby, the promotions that it knows of then no longer stop it once it takes writes.
        """
        return dismiss(self._site(None))

    def _site(self, on_progress: OnProgress | None, rate_bytes_s: int = 0) -> SiteAccess:
        return SiteAccess(self._for_backup(rate_bytes_s, on_progress), self._backup_client, self.job, self.status)


class _BothLocations:
    """The locations of the source's changes and of the standby's, with their keys. Each key file is read once."""

    def __init__(
        self, forward: Location | None, back: Location | None, key_file: KeyFile | None, back_key_file: KeyFile | None
    ) -> None:
        self._forward, self._back = forward, back
        self._key_file, self._back_key_file = key_file, back_key_file

    def forward(self, role: RoleDocument) -> Location:
        self._forward = with_key(role.location if self._forward is None else self._forward, self._key_file)
        return self._forward

    def back(self, role: RoleDocument) -> Location:
        """Requires: `forward` was called."""
        back = way_back_of(role) if self._back is None else self._back
        if isinstance(self._forward, KeyedLocation) and self._back_key_file is None:  # the file may be a pipe
            return KeyedLocation(os.fspath(back), self._forward.key, self._forward.key_file)
        return with_key(back, self._back_key_file)
