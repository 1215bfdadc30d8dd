"""`standby run`: keeps a standby current, and watches the other site while its own is no standby."""

import time
from contextlib import closing
from math import inf

from shardkv.backup.following.follow import Stop
from shardkv.backup.location.repository import Location, open_objects
from shardkv.base.backoff import backoff_s
from shardkv.control.status.role_status import paused_finding
from shardkv.errors import (
    AuthError,
    ClientClosed,
    ClusterMismatch,
    ConditionFailed,
    InvalidArgument,
    ReadOnly,
    ShardKVError,
    StorageError,
    UnknownKeyspace,
    UnsupportedFormat,
)
from shardkv.standby.applier import Applier, advising_on_disk_space
from shardkv.standby.peer_monitor import PeerMonitor
from shardkv.standby.replication_lag import ReplicationLag
from shardkv.standby.source import StandbySource
from shardkv.standby.writer import LEASE_ROW, LEASE_S, RELEASED, SiteAccess, SoleWriter
from shardkv.topology.role import RoleDocument
from shardkv.topology.role_changes import check_writer, start_applier
from shardkv.topology.view import Topology

PAUSE_SHARE = 0.1
PAUSE_MIN_S = 0.2
"""The time between two looks at the location. A snapshot must fit into it (Y4)."""
WAIT_S = 1.0
"""The time between two looks at the role, while there is nothing to apply."""
RETRY_MAX_S = 10.0
FINAL_ERRORS = (AuthError, ClientClosed, ClusterMismatch, UnsupportedFormat)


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
        self._watch: PeerMonitor | None = None
        self._lag = ReplicationLag()
        self._lag_keyspace = ""
        """The `keyspace` of the role that they belong to."""

    def run(self) -> None:
        self._site.cluster.topology()  # without a cluster or the right key, fail at once
        open_objects(self._location)
        while not self._is_stopped():
            try:
                topology = self._site.cluster.topology()
                role = topology.role
                if not role.is_standby:  # Y6
                    self._watch_other_site(topology)
                    continue
                self._watch = None
                if self._is_taken(role):
                    self._wait("Another command is applying the changes. Waiting until it ends.")
                else:
                    with advising_on_disk_space(self._site):
                        self._apply(role)
            except FINAL_ERRORS:
                raise
            except ConditionFailed, ReadOnly:  # another command has taken over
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

    def _watch_other_site(self, topology: Topology) -> None:
        self._tell("This cluster is no standby. Waiting until `standby create` or a switch makes it one.")
        self._watch = self._watch or PeerMonitor(self._site, self._location)
        self._lag_keyspace = ""
        self._watch.tell_sources(topology)
        try:
            self._watch.read_location(topology)
        except (StorageError, InvalidArgument) as error:  # even a later format: it has nothing to apply yet
            self._watch.warn(f"This command would not notice a promotion of the other site. {error}")
        self._sleep(WAIT_S)

    def _is_taken(self, role: RoleDocument) -> bool:
        """A new writer gets time to store its lease."""
        if role.writer in (b"", self._own_id):
            return False
        if role.writer != self._other_id:
            self._other_id = role.writer
            self._other_since = time.monotonic()
        try:
            lease = self._site.read_row(role, LEASE_ROW, WAIT_S)
        except UnknownKeyspace:
            if self._site.cluster.topology().role.keyspace == role.keyspace:
                raise
            return True  # a promotion or switch has just dropped it, and the next look at the role shows that
        is_new = time.monotonic() < self._other_since + LEASE_S
        return lease == role.writer or (is_new and lease != RELEASED + role.writer)

    def _apply(self, role: RoleDocument) -> None:
        if self._lag_keyspace != role.keyspace:
            self._lag, self._lag_keyspace = ReplicationLag(), role.keyspace
        elif role.writer != self._own_id:
            self._lag.forget()
        source = StandbySource(self._site.cluster, self._location, role.peer, self._lag)
        source.last_points()  # with a wrong location, it must not take the place of another applier
        with closing(SoleWriter(self._site, lambda now: start_applier(now, role, source.where))) as writer:
            self._own_id = writer.id
            try:
                writer.start()
                self._tell(f"Applying the changes of cluster {role.peer} from {source.where}.")
                self._keep_up(Applier(writer, source))
            except UnknownKeyspace:
                check_writer(self._site.cluster.topology().role, writer.id)  # a promotion drops the positions
                raise

    def _keep_up(self, applier: Applier) -> None:
        reached = None
        reported_ms = 0
        while not self._is_stopped():
            applier.writer.check()
            started = time.monotonic()
            try:
                points = applier.source.last_points()
            except FINAL_ERRORS:
                raise
            except (StorageError, InvalidArgument) as error:  # it has written nothing, so it can keep its id
                self._fail(error)
                continue
            if points != reached:
                reached = points if applier.advance(points) else None
            applier.check_clocks()
            self._failures = 0
            if applier.positions.paused_for:
                self._site.report(problem=" ".join(paused_finding(applier.positions.paused_for)))
            for name, problem in applier.problems.items():
                self._site.report(problem=f"keyspace {name!r}: {problem}")
            if applier.positions.is_complete and applier.positions.taken_ms != reported_ms and not applier.problems:
                reported_ms = applier.positions.taken_ms
                self._site.report(stored_ms=reported_ms)
            self._sleep(max(PAUSE_MIN_S, PAUSE_SHARE * (time.monotonic() - started)))
