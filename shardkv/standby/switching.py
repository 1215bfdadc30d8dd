"""`standby switch`: a standby and its source exchange their roles, without a lost write or a copy (Y8).

    1. Both roles announce it. A mark with each shows that both `follow` run, and they now store moments quickly.
    2. The source is frozen. Once all its nodes know that, its role changes again: a mark with that has all its writes.
    3. The standby applies those marks, and changes its role too: a mark with that has the data of both clusters.
    4. The source becomes a standby at these marks.
    5. The standby takes writes.

Invariant: at most one of them is writable. Before step 4, a failure makes the source writable again. After it, or
after a kill, the same command continues.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress

from msgspec.structs import replace

from shardkv.backup.cut import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.repository import Location
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, ShardUnavailable
from shardkv.standby.applier import Applier, note_source, taking_over
from shardkv.standby.definitions import defined_by
from shardkv.standby.positions import FORMAT, KeyspacePosition, Positions, own_identity
from shardkv.standby.promotion import complete_positions, open_standby, standby_role, writable
from shardkv.standby.results import Promotion
from shardkv.standby.source import LastMarks, StandbySource
from shardkv.standby.writer import POLL_S, SiteAccess, SoleWriter, displacing, new_keyspace_name, unfinished_work
from shardkv.topology.role import RoleDocument


def switch(
    standby: SiteAccess, source: SiteAccess, locate: Callable[[RoleDocument], tuple[Location, Location]]
) -> Promotion:
    """`locate`: returns the locations of the source's changes and of the standby's, given the standby's role."""
    ours, theirs = standby.cluster.topology(), source.cluster.topology()
    own_id, source_id = cluster_id_of(ours), cluster_id_of(theirs)
    has_yielded = theirs.role.is_standby and theirs.role.peer == own_id
    if has_yielded and ours.role.is_writable:
        return Promotion(own_id, source_id, 0, source_is_told=True)
    role = standby_role(ours)
    if role.peer != source_id:
        raise InvalidArgument(f"This is a standby of cluster {role.peer}, but --from leads to cluster {source_id}.")
    complete_positions(standby, role)
    if has_yielded and role.is_switching:
        with closing(displacing(standby, role)) as writer:
            writer.start()
            return _finish(writer, locate(role)[0])
    is_frozen_for_us = theirs.role.state == "frozen" and theirs.role.is_switching and theirs.role.peer == own_id
    if not (theirs.role.is_writable or is_frozen_for_us):
        hint = "If a switch to it was interrupted, repeat that one there."
        raise InvalidArgument(f"The source is read-only itself: its role is {theirs.role.state}.", hint=hint)
    location, way_back = locate(role)
    forward = StandbySource(standby.cluster, location, source_id)
    back = StandbySource(source.cluster, way_back, own_id)
    for each in (forward, back):
        each.last_marks()
    with taking_over(standby, role, forward) as applier:
        frozen_at = _Switch(applier, source, back).hand_over(theirs.role)
        result = open_standby(applier.writer, applier.positions, is_switch=True)
    return replace(result, pause_ms=round(1000 * (time.monotonic() - frozen_at)))


def _finish(writer: SoleWriter, location: Location) -> Promotion:
    """Take step 5 alone. An applier that has run since may have left a goal, although it had no change to write."""
    applier = Applier(writer, StandbySource(writer.cluster, location, writer.role.peer))
    applier.catch_up()
    return open_standby(writer, applier.positions, is_switch=True)


def way_back_of(role: RoleDocument) -> str:
    """Return the only location into which a standby is being followed. Raises InvalidArgument."""
    if not role.followed_into:
        hint = "Start `shardkv backup follow LOCATION --every 1s` here, with a location at the other site."
        raise InvalidArgument("No `backup follow` stores this standby, so there would be no way back.", hint=hint)
    if len(role.followed_into) > 1:
        hint = "Pass the one that the other site will read with --back."
        raise InvalidArgument(f"This standby was followed into {', '.join(role.followed_into)}.", hint=hint)
    return role.followed_into[0]


class _Switch:
    """Steps 1 to 4."""

    def __init__(self, applier: Applier, source: SiteAccess, back: StandbySource) -> None:
        self._applier = applier
        self._ours = applier.writer
        self._source = source
        self._back = back

    def hand_over(self, role: RoleDocument) -> float:
        """`role`: that of the source. Returns when that was frozen."""
        applier, ours, back = self._applier, self._ours, self._back
        applier.catch_up()
        ours.site.report(notice="Waiting for a moment from `backup follow` at each site.")
        ours.change_role(is_switching=True)
        try:
            _wait_for_marks(ours, back, back.last_marks)
        except BaseException:
            self._end_announcement()
            raise
        role = replace(role, is_switching=True, peer=back.cluster_id, location=back.where, keyspace=new_keyspace_name())
        with closing(self._announce_at_source(role)) as theirs:
            try:
                theirs.start()
                _wait_for_marks(theirs, applier.source, applier.catch_up)
                applier.catch_up()
                ours.site.report(notice="Stopping the writes of the source.")
                frozen_at = time.monotonic()
                self._freeze(theirs)
                _wait_for_marks(theirs, applier.source, applier.catch_up)
                ours.change_role(since=ours.role.changes + 1)
                self._give_positions(theirs, _wait_for_marks(ours, back, back.last_marks))
            except BaseException:
                self._thaw(theirs)
                raise
            theirs.change_role(
                state="standby",
                writer=b"",
                is_switching=False,
                was_source=True,
                is_rehearsal=False,
                users=ours.role.users,
            )
        return frozen_at

    def _announce_at_source(self, role: RoleDocument) -> SoleWriter:
        try:
            return SoleWriter(self._source, role)
        except (InvalidArgument, AuthError) as error:  # it is too old, or a right is missing
            error.message = f"The source refuses the switch. {error.message}"
            self._end_announcement()
            raise

    def _freeze(self, theirs: SoleWriter) -> None:
        theirs.change_role(state="frozen")
        self._source.confirm_role()
        if work := unfinished_work(theirs.cluster.topology()):
            raise ShardUnavailable(f"The source is busy. {work}", hint="Repeat the switch after that.")
        theirs.change_role()

    def _thaw(self, theirs: SoleWriter) -> None:
        warning = "The source may be read-only now. Repeat this command, or see `shardkv cluster status` there."
        with suppress(ShardKVError):
            role = theirs.cluster.topology().role  # its last change may have had an unknown outcome
            if role.writer == theirs.id:
                theirs.role = self._source.set_role(writable(role))
                self._source.confirm_role()
                warning = "The switch was cancelled. The source takes writes."
        self._ours.site.report(warning=warning)
        self._end_announcement()

    def _end_announcement(self) -> None:
        with suppress(ShardKVError):
            self._ours.change_role(is_switching=False)

    def _give_positions(self, theirs: SoleWriter, marks: LastMarks) -> None:
        topology = theirs.cluster.topology()
        positions = Positions(FORMAT, is_complete=True)
        note_source(positions, marks)
        users = defined_by(self._back.documents(marks.newest)).users
        copied = {name: users.get(name) for name in self._ours.role.users}
        if positions.existing != saved_keyspaces(topology) or copied != dict(topology.users):
            raise ShardUnavailable("The keyspaces or users of the source have changed.", hint="Repeat the switch.")
        for name in positions.existing:
            end = marks.ends[name]
            positions.keyspaces[name] = KeyspacePosition(end.name, end.last_ms, own_identity(topology, name))
        theirs.write_positions(positions.rows(topology))


def _wait_for_marks(writer: SoleWriter, changes: StandbySource, read: Callable[[], LastMarks]) -> LastMarks:
    """Return marks of all keyspaces whose cuts were taken after the writer's last change of the role."""

    def is_new(name: str) -> bool:
        role = changes.mark(marks.ends[name].name).role if name in marks.ends else None
        return role is not None and role.changes >= writer.role.changes

    names = saved_keyspaces(writer.cluster.topology())
    end = time.monotonic() + writer.cluster.timeout_s
    while True:
        is_late = time.monotonic() > end
        marks = read()
        if not (behind := [name for name in names if not is_new(name)]):
            return marks
        if is_late:
            raise ShardUnavailable(
                f"{changes.where} gets no new moment of keyspace {behind[0]!r}.",
                hint="Check that `backup follow` runs there for all keyspaces, and has finished its backup. "
                "--timeout must be longer than its --every.",
            )
        time.sleep(POLL_S)
