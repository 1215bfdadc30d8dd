"""`standby create` makes a cluster a standby, and `standby run` keeps it current."""

from __future__ import annotations

import time
from contextlib import closing
from math import inf

from msgspec.structs import replace

from shardkv.backoff import backoff_s
from shardkv.backup.cut import caches_of, saved_keyspaces
from shardkv.backup.following.follow import Stop
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.promotions import withdraw_promotion
from shardkv.backup.location.repository import Location, open_objects
from shardkv.errors import (
    AuthError,
    ClientClosed,
    ClusterMismatch,
    ConditionFailed,
    InvalidArgument,
    ReadOnly,
    ShardKVError,
    StorageError,
    UnsupportedFormat,
)
from shardkv.standby.applier import Applier
from shardkv.standby.source import StandbySource
from shardkv.standby.writer import LEASE_ROW, LEASE_S, RELEASED, SiteAccess, SoleWriter, new_keyspace_name
from shardkv.topology.role import RoleDocument

PAUSE_SHARE = 0.1
PAUSE_MIN_S = 0.2
"""The time between two looks at the location. A snapshot must fit into it (Y4)."""
WAIT_S = 1.0
"""The same for the role, while there is nothing to apply."""
RETRY_MAX_S = 10.0
FINAL_ERRORS = (AuthError, ClientClosed, ClusterMismatch, UnsupportedFormat)


def create(site: SiteAccess, location: Location, *, replaces: bool) -> str:
    """Return the id of the source."""
    topology = site.cluster.topology()
    before = topology.role
    source = StandbySource(site.cluster, location)
    marks = source.last_marks()
    if source.cluster_id == cluster_id_of(topology):
        hint = "Run this command on the other cluster."
        raise InvalidArgument(f"{source.where} has the changes of this very cluster.", hint=hint)
    if marks.newest.role is None:
        hint = "Upgrade it at the source, and start it again."
        raise InvalidArgument(f"A `backup follow` without standbys has written {source.where}.", hint=hint)
    if before.is_standby and before.peer == source.cluster_id and not replaces:
        return source.cluster_id
    if marks.newest.role.follows == cluster_id_of(topology):  # each would delete the keyspaces that the other lacks
        hint = "Run this command on the other cluster. To exchange the roles, use `standby switch` there."
        if not before.is_writable:
            hint = "Finish the promotion or switch there, and wait until its `backup follow` has stored a moment."
        raise InvalidArgument(f"{source.where} has the changes of this cluster's own standby.", hint=hint)
    if not replaces:
        _check_empty(site)
    frozen = replace(
        before, state="frozen", peer=source.cluster_id, location=source.where, keyspace=new_keyspace_name()
    )
    has_served = before.state in ("writable", "superseded") and not before.is_rehearsal
    if has_served and cluster_id_of(topology) in marks.newest.role.ancestors:  # its successor got all its users
        frozen = replace(frozen, users=sorted(topology.users))
    with closing(SoleWriter(site, replace(frozen, is_switching=False, since=before.changes + 1))) as writer:
        writer.start()
        try:
            if not replaces:
                _check_empty(site)  # a program may have written since the first look
        except InvalidArgument:
            writer.role = site.set_role(replace(before, changes=writer.role.changes))
            raise
        withdraw_promotion(source.objects, source.cluster_id, cluster_id_of(topology))
        writer.drop_stagings()
        for name in _keyspaces(site):  # also the empty ones, whose readers would find keys missing
            writer.drop_keyspace(name)
        was_source = before.was_source or (replaces and before.is_writable and not before.is_rehearsal)
        writer.change_role(state="standby", writer=b"", ancestors=[], is_rehearsal=False, was_source=was_source)
    site.confirm_role()
    return source.cluster_id


def _keyspaces(site: SiteAccess) -> list[str]:
    topology = site.cluster.topology()
    return [*saved_keyspaces(topology), *caches_of(topology)]


def _check_empty(site: SiteAccess) -> None:
    for name in _keyspaces(site):
        with site.client(name) as db:
            if list(db.scan(keys_only=True, limit=1)):
                hint = "Check that this is the right cluster. To delete all its data, pass --replace."
                raise InvalidArgument(f"A standby must start empty, but keyspace {name!r} has data.", hint=hint)


class StandbyRun:
    """Applies changes whenever the cluster is a standby that has no other applier."""

    def __init__(self, site: SiteAccess, location: Location, stop: Stop | None) -> None:
        self._site = site
        self._location = location
        self._stop = stop
        self._own_id = b""
        self._other_id = b""
        self._other_since = -inf
        """When it first saw that writer."""
        self._notice = ""
        self._failures = 0

    def run(self) -> None:
        self._site.cluster.topology()  # without a cluster or the right key, fail at once
        open_objects(self._location)
        while not self._is_stopped():
            try:
                role = self._site.cluster.topology().role
                if not role.is_standby:  # Y6
                    self._wait("This cluster is no standby. Waiting until `standby create` or a switch makes it one.")
                elif self._is_taken(role):
                    self._wait("Another command is applying the changes. Waiting until it ends.")
                else:
                    self._apply(role)
            except FINAL_ERRORS:
                raise
            except (ConditionFailed, ReadOnly):  # another command has taken over
                self._sleep(WAIT_S)
            except ShardKVError as error:
                self._fail(error)

    def _is_stopped(self) -> bool:
        return self._stop is not None and self._stop.is_set()

    def _sleep(self, seconds: float) -> None:
        while seconds > 0 and not self._is_stopped():
            time.sleep(min(seconds, PAUSE_MIN_S))
            seconds -= PAUSE_MIN_S

    def _tell(self, notice: str) -> None:
        if notice != self._notice:
            self._notice = notice
            self._site.report(notice=notice)

    def _wait(self, notice: str) -> None:
        self._tell(notice)
        self._sleep(WAIT_S)

    def _fail(self, error: ShardKVError) -> None:
        self._site.report(problem=str(error))
        self._sleep(backoff_s(self._failures, initial_s=PAUSE_MIN_S, max_s=RETRY_MAX_S))
        self._failures += 1

    def _is_taken(self, role: RoleDocument) -> bool:
        """A new writer gets time to store its lease."""
        if role.writer in (b"", self._own_id):
            return False
        if role.writer != self._other_id:
            self._other_id = role.writer
            self._other_since = time.monotonic()
        lease = self._site.read_row(role, LEASE_ROW)
        is_new = time.monotonic() < self._other_since + LEASE_S
        return lease == role.writer or (is_new and lease != RELEASED + role.writer)

    def _apply(self, role: RoleDocument) -> None:
        source = StandbySource(self._site.cluster, self._location, role.peer)
        source.last_marks()  # with a wrong location, it must not take the place of another applier
        with closing(SoleWriter(self._site, replace(role, location=source.where))) as writer:
            self._own_id = writer.id
            writer.start()
            self._tell(f"Applying the changes of cluster {role.peer} from {source.where}.")
            self._keep_up(Applier(writer, source))

    def _keep_up(self, applier: Applier) -> None:
        reached = None
        reported_ms = 0
        while not self._is_stopped():
            applier.writer.check()
            started = time.monotonic()
            try:
                marks = applier.source.last_marks()
            except FINAL_ERRORS:
                raise
            except (StorageError, InvalidArgument) as error:  # it has written nothing, so it can keep its id
                self._fail(error)
                continue
            if marks != reached:
                reached = marks if applier.advance(marks) else None
            self._failures = 0
            for name, problem in applier.problems.items():
                self._site.report(problem=f"keyspace {name!r}: {problem}")
            if applier.positions.is_complete and applier.positions.taken_ms != reported_ms and not applier.problems:
                reported_ms = applier.positions.taken_ms
                self._site.report(stored_ms=reported_ms)
            self._sleep(max(PAUSE_MIN_S, PAUSE_SHARE * (time.monotonic() - started)))
