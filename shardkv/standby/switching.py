"""`standby switch`: a standby and its source exchange their roles, without a lost write or a copy (Y8).

    1. Both roles announce it. A restore point with each shows that both `follow` run, and they now store moments
       quickly.
    2. The source is frozen. Once all its nodes know that, its role changes again: a restore point with that has all its
       writes.
    3. The standby applies those restore points, and changes its role too: a restore point with that has the data of
       both clusters.
    4. The source becomes a standby at these restore points.
    5. The standby takes writes. It leaves a record like a promotion, for a source that is put back to a snapshot.

Invariant: at most one of them is writable. Before step 4, a failure or the timeout makes the source writable again.
After it, or after a kill, the same command continues.
"""

import dataclasses
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.backup.background import BackgroundCall
from shardkv.backup.caches import mark_caches
from shardkv.backup.cluster import Cluster
from shardkv.backup.consistent_snapshot import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.repository import Location
from shardkv.backup.results import Progress
from shardkv.control.status.role_status import early_expiry_finding
from shardkv.errors import (
    AuthError,
    ConditionFailed,
    InvalidArgument,
    RouterUnavailable,
    ShardKVError,
    ShardUnavailable,
)
from shardkv.standby.applier import Applier, note_source, taking_over
from shardkv.standby.definitions import defined_by
from shardkv.standby.expiry import compare_clocks, read_clocks
from shardkv.standby.positions import FORMAT, KeyspacePosition, Positions, own_identity
from shardkv.standby.promotion import complete_positions, open_standby, standby_role, switch_claim
from shardkv.standby.promotion_records import write_records
from shardkv.standby.results import Promotion
from shardkv.standby.source import LastPoints, StandbySource
from shardkv.standby.writer import POLL_S, SiteAccess, SoleWriter, displacing, new_keyspace_name, unfinished_work
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import PromotionClaim, Upstream
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology


def switch(
    standby: SiteAccess, source: SiteAccess, locate: Callable[[RoleDocument], tuple[Location, Location]]
) -> Promotion:
    """`locate`: returns the locations of the source's changes and of the standby's, given the standby's role."""
    ours, theirs = standby.cluster.topology(), topology_of_source(source)
    own_id, source_id = cluster_id_of(ours), cluster_id_of(theirs)
    has_yielded = theirs.role.is_standby and theirs.role.peer == own_id
    if has_yielded and ours.role.is_writable and not ours.role.is_rehearsal:
        return Promotion(own_id, source_id, 0, source_is_told=True)
    role = standby_role(ours)
    if role.peer != source_id:
        raise InvalidArgument(f"This is a standby of cluster {role.peer}, but --from leads to cluster {source_id}.")
    complete_positions(standby, role)
    if has_yielded and role.is_switching:
        with closing(displacing(standby, role)) as writer:
            writer.start()
            return _finish(writer, locate(role)[0], theirs.role.taken_over.get(own_id, 0))
    if not role_changes.can_switch_to(theirs.role, own_id):
        hint = "If a switch to it was interrupted, repeat that one there."
        if theirs.role.is_stopped_by_hand:
            hint = "Run `shardkv standby resume-writes` there first."
        raise InvalidArgument(f"The source is read-only itself: its role is {theirs.role.state}.", hint=hint)
    location, way_back = locate(role)
    limit = _PauseLimit(standby)
    forward = StandbySource(dataclasses.replace(standby.cluster, on_progress=limit.report), location, source_id)
    back = open_way_back(dataclasses.replace(source.cluster, on_progress=limit.report), way_back, own_id)
    for each in (forward, back):
        each.last_points()
    with taking_over(standby, role, forward, gap_s=standby.cluster.timeout_s) as applier:
        applier.catch_up()
        _check_lossless(standby, source, applier.positions)
        handover = _Switch(applier, source, back, limit).hand_over(theirs.role)
        result = open_standby(applier.writer, applier.positions, handover.claim, is_switch=True)
        pause_ms = round(1000 * (time.monotonic() - handover.frozen_at))
    claim = handover.earlier_claim
    untold = (
        []
        if claim is None or claim.is_dismissed or claim.is_switch
        else [each for each in claim.untold if each != own_id]
    )
    warnings = [f"Cluster {each} was never told to stop. If it still runs, stop its writes." for each in untold]
    warnings += _leave_record(standby, own_id, handover.claim, location)
    return replace(result, pause_ms=pause_ms, warnings=result.warnings + warnings)


def _leave_record(site: SiteAccess, own_id: str, claim: PromotionClaim, location: Location) -> list[str]:
    """Return a warning if that fails. It comes last, or it could stop the source of a switch that never ends."""
    if write_records(own_id, claim, location, Upstream()).untold:
        return [
            f"The switch could not leave its record in {os.fspath(location)}. If the other site is put back to a "
            "snapshot, only its `standby run` stops its writes."
        ]
    with suppress(ShardKVError):  # `run` repeats it
        site.change_role(lambda role: role_changes.note_untold(role, claim.id, []))
    return []


def topology_of_source(source: SiteAccess) -> Topology:
    try:
        return source.cluster.topology()
    except RouterUnavailable as error:  # its own hint is to start a cluster
        error.hint = "Check --from. If the source is lost, run `shardkv standby promote` instead."
        raise


def open_way_back(cluster: Cluster, location: Location, own_id: str) -> StandbySource:
    try:
        return StandbySource(cluster, location, own_id)
    except InvalidArgument as error:
        if "encrypted" in error.message:
            error.hint = f"If this location has another key, pass that with --back-key-file. {error.hint}"
        raise


def _check_lossless(standby: SiteAccess, source: SiteAccess, positions: Positions) -> None:
    """Raise InvalidArgument if a switch would lose keys (Y13), or leave no site writable."""
    if new := mark_caches(source.cluster, source.client, source.cluster.topology(), None):
        raise ShardUnavailable(
            f"The cache {new[0]} has a new table, queue or log, which the standby lacks.",
            hint="Repeat the switch once the standby has copied that keyspace.",
        )
    early = positions.early if positions.early is not None and positions.early.is_proven else None
    early = early or compare_clocks(positions, read_clocks(standby.cluster), read_clocks(source.cluster))
    if early is not None:
        fact, remedy = early_expiry_finding(early)
        raise InvalidArgument(f"A switch could lose keys that this standby has expired. {fact}", hint=remedy)
    for problem, remedy in stopping_promotions(standby, positions):
        raise InvalidArgument(problem, hint=remedy)


def stopping_promotions(standby: SiteAccess, positions: Positions) -> Iterator[tuple[str, str]]:
    """Yield a problem and its remedy for each promotion that would stop a standby once it takes writes."""
    topology = standby.cluster.topology()
    for rival in topology.role.successors(positions.upstream(cluster_id_of(topology), topology.role)):
        yield (
            f"Cluster {rival.cluster_id} was promoted in the place of this one, which would stop it after a switch.",
            "Make that cluster a standby again. If it is gone, run `shardkv standby dismiss` here.",
        )


def _finish(writer: SoleWriter, location: Location, term: int) -> Promotion:
    """Take step 5 alone. An applier that has run since may have left a goal, although it had no change to write.

    `term`: the one that the source has recorded for this switch. After a switch of 0.9.0, it is outdated.
    """
    applier = Applier(writer, StandbySource(writer.cluster, location, writer.role.peer))
    applier.catch_up()
    own_id, role = cluster_id_of(writer.cluster.topology()), writer.role
    claim = switch_claim(role, applier.positions.upstream(own_id, role), term if term > role.term_min else 0)
    result = open_standby(writer, applier.positions, claim, is_switch=True)
    return replace(result, warnings=result.warnings + _leave_record(writer.site, own_id, claim, location))


def way_back_of(role: RoleDocument) -> str:
    """Return the only location into which a standby is being followed. Raises InvalidArgument."""
    if not role.followed_into:
        hint = "Start `shardkv backup follow LOCATION --every 1s` here, with a location at the other site."
        raise InvalidArgument("No `backup follow` stores this standby, so there would be no way back.", hint=hint)
    if len(role.followed_into) > 1:
        hint = "Pass the one that the other site will read with --back."
        raise InvalidArgument(f"This standby was followed into {', '.join(role.followed_into)}.", hint=hint)
    return role.followed_into[0]


class _PauseLimit:
    """Bounds the time for which the source is frozen. It needs a thread, since a request to S3 can take minutes."""

    def __init__(self, site: SiteAccess) -> None:
        self._cluster = site.cluster
        self._end = inf

    def start(self, reopen: Callable[[], object]) -> None:
        """Call `reopen` at the timeout, until it succeeds or `cancel` is called."""

        def watch() -> None:
            while self._end < inf:
                if self.is_exceeded:
                    with suppress(ShardKVError):
                        reopen()
                        return
                time.sleep(POLL_S)

        self._end = time.monotonic() + self._cluster.timeout_s
        BackgroundCall(watch)

    def cancel(self) -> None:
        self._end = inf

    @property
    def is_exceeded(self) -> bool:
        return time.monotonic() > self._end

    def check(self, cause: str = "") -> None:
        if self.is_exceeded:
            raise ShardUnavailable(
                f"The switch would keep writers out for more than {self._cluster.timeout_s:g} s. {cause}".strip(),
                hint="Run `shardkv standby check`, and repeat the switch. --timeout allows a longer pause.",
            )

    def report(self, progress: Progress) -> None:
        """The `on_progress` of a location, which ends its retries."""
        if progress.problem:
            self.check(progress.problem)
        self._cluster.on_progress(progress)


class _Handover(NamedTuple):
    frozen_at: float
    claim: PromotionClaim
    earlier_claim: PromotionClaim | None
    """The one that the source had."""


class _Switch:
    """Steps 1 to 4."""

    def __init__(self, applier: Applier, source: SiteAccess, back: StandbySource, limit: _PauseLimit) -> None:
        self._limit = limit
        self._applier = applier
        self._ours = applier.writer
        self._source = source
        self._back = back

    def hand_over(self, seen: RoleDocument) -> _Handover:
        """`seen`: the role of the source."""
        applier, ours, back = self._applier, self._ours, self._back
        ours.site.report(notice="Waiting for a moment from `backup follow` at each site.")
        ours.change_role(role_changes.announce_switch)
        try:
            _wait_for_points(ours, back, back.last_points)
            theirs = self._announce_at_source(seen)
        except BaseException:
            self._end_announcement()
            raise
        with closing(theirs):
            try:
                theirs.start()
                _wait_for_points(theirs, applier.source, applier.catch_up)
                applier.catch_up()
                ours.site.report(notice="Stopping the writes of the source.")
                frozen_at = time.monotonic()
                self._limit.start(lambda: self._reopen(theirs))
                self._freeze(theirs)
                _wait_for_points(theirs, applier.source, applier.catch_up, self._limit.check)
                ours.change_role(role_changes.start_new_time)
                self._give_positions(theirs, _wait_for_points(ours, back, back.last_points, self._limit.check))
                self._limit.check()
            except BaseException as error:
                self._thaw(theirs, error)
                raise
            claim = switch_claim(ours.role, applier.positions.upstream(back.cluster_id, ours.role))
            handover = _Handover(frozen_at, claim, theirs.role.promotion)
            self._yield(theirs, claim.term)
        return handover

    def _yield(self, theirs: SoleWriter, term: int) -> None:
        """Step 4."""
        try:
            theirs.change_role(lambda role: role_changes.yield_to_standby(role, self._ours.role.users, term))
        except ConditionFailed as error:
            self._thaw(theirs, error)
            raise
        finally:
            self._limit.cancel()

    def _announce_at_source(self, seen: RoleDocument) -> SoleWriter:
        fields = self._back.cluster_id, self._back.where, new_keyspace_name()
        try:
            return SoleWriter(self._source, lambda role: role_changes.offer_switch(role, seen, *fields))
        except (InvalidArgument, AuthError) as error:
            error.message = f"The source refuses the switch. {error.message}"
            raise

    def _freeze(self, theirs: SoleWriter) -> None:
        theirs.change_role(role_changes.freeze_for_switch)
        self._source.confirm_role()
        if work := unfinished_work(theirs.cluster.topology()):
            raise ShardUnavailable(f"The source is busy. {work}", hint="Repeat the switch after that.")
        theirs.change_role(role_changes.confirm_freeze)

    def _reopen(self, theirs: SoleWriter) -> RoleDocument:
        """Return the role of the source. Any thread may call this."""
        return self._source.change_role(lambda role: role_changes.cancel_switch(role, theirs.id)).after

    def _thaw(self, theirs: SoleWriter, cause: BaseException) -> None:
        """Cancel the switch. Raises the error of the timeout if `cause` may be only a result of that."""
        warning = "The source may be read-only now. Repeat this command, or see `shardkv cluster status` there."
        try:
            with suppress(ShardKVError):
                theirs.role = self._reopen(theirs)
                if theirs.role.is_writable:
                    self._source.confirm_role()
                    warning = "The switch was cancelled. The source takes writes."
            self._ours.site.report(warning=warning)
            if not theirs.role.is_standby:
                self._end_announcement()
            if isinstance(cause, ShardKVError) and not isinstance(cause, ShardUnavailable):
                self._limit.check(cause.message)
        finally:
            self._limit.cancel()

    def _end_announcement(self) -> None:
        with suppress(ShardKVError):
            self._ours.change_role(role_changes.end_announcement)

    def _give_positions(self, theirs: SoleWriter, points: LastPoints) -> None:
        topology = theirs.cluster.topology()
        positions = Positions(FORMAT, is_complete=True)
        note_source(positions, points)
        users = defined_by(self._back.documents(points.newest)).users
        copied = {name: users.get(name) for name in self._ours.role.users}
        if positions.existing != saved_keyspaces(topology) or copied != dict(topology.users):
            raise ShardUnavailable("The keyspaces or users of the source have changed.", hint="Repeat the switch.")
        for name in positions.existing:
            end = points.ends[name]
            positions.keyspaces[name] = KeyspacePosition(
                end.name,
                end.data_ms,
                own_identity(topology, name),
                revision=self._back.point(end.name).revision,
                expiries=self._applier.positions.keyspaces[name].expiries,
            )
        theirs.write_positions(positions.rows(topology))


def _wait_for_points(
    writer: SoleWriter,
    changes: StandbySource,
    read: Callable[[], LastPoints],
    check_limit: Callable[[str], None] = lambda cause: None,
) -> LastPoints:
    """Return restore points of all keyspaces whose barriers were taken after the writer's last change of the role."""

    def is_new(name: str) -> bool:
        role = changes.point(points.ends[name].name).role if name in points.ends else None
        return role is not None and role.changes >= writer.role.changes

    names = saved_keyspaces(writer.cluster.topology())
    end = time.monotonic() + writer.cluster.timeout_s
    while True:
        is_late = time.monotonic() > end
        points = read()
        if not (behind := [name for name in names if not is_new(name)]):
            return points
        problem = f"{changes.where} gets no new moment of keyspace {behind[0]!r}."
        check_limit(problem)
        if is_late:
            raise ShardUnavailable(
                problem,
                hint="Check that `backup follow` runs there for all keyspaces, and has finished its backup. "
                "--timeout must be longer than its --every.",
            )
        time.sleep(POLL_S)
