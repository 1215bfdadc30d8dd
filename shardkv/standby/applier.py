"""`Applier`: brings the keyspaces of a standby to the last marks of its source, in rounds.

Invariant: a goal or a copy is stored before the keyspace changes, and a position only after all its writes (Y3).
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager

from msgspec.structs import replace

from shardkv.backup.cluster import RETRIED
from shardkv.backup.cut import saved_keyspaces
from shardkv.backup.location.changes_format import Change, MarkedRole
from shardkv.backup.location.ends import SeriesEnd
from shardkv.backup.location.format import BackupDamage
from shardkv.control.commands.roles import role_changed
from shardkv.errors import ShardKVError, StorageError
from shardkv.standby.copies import KeyspaceCopy
from shardkv.standby.definitions import copy_caches, copy_limit, copy_users, defined_by
from shardkv.standby.positions import POSITIONS_ROW, KeyspacePosition, Positions, own_identity
from shardkv.standby.source import LastMarks, StandbySource, stored_as
from shardkv.standby.steps import STEP_BYTES, ApplierStep
from shardkv.standby.writer import SiteAccess, SoleWriter, displacing
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology

COPY_POLL_S = 0.5
COPY_RETRY_S = 10.0


@contextmanager
def taking_over(site: SiteAccess, role: RoleDocument, source: StandbySource) -> Iterator[Applier]:
    """Become the applier of a standby, in the place of any other."""
    with closing(displacing(site, replace(role, location=source.where))) as writer:
        writer.start()
        yield Applier(writer, source)


def note_source(positions: Positions, marks: LastMarks) -> None:
    """Keep what a promotion needs of the newest mark, since the location may be lost by then."""
    positions.source_ms = marks.taken_ms
    positions.source_role = marks.newest.role or MarkedRole()
    positions.existing = [*marks.ends] if marks.newest.existing is None else marks.newest.existing
    positions.term = max(positions.term, marks.newest.term)


class Applier:
    """After an error, it takes a new writer to continue."""

    def __init__(self, writer: SoleWriter, source: StandbySource) -> None:
        self.writer = writer
        self.source = source
        self.positions = Positions.decode(writer.positions.get(POSITIONS_ROW))
        self.problems: dict[str, str] = {}
        """By keyspace: why it does not advance."""
        self._topology = Topology()
        self._saved: dict[bytes, bytes] = {}
        self._ahead: dict[str, list[Change] | None] = {}
        self._copies: list[KeyspaceCopy] = []
        self._copy_at: dict[str, float] = {}
        """By keyspace: when a copy that has failed is tried again."""

    def catch_up(self) -> LastMarks:
        """Reach the marks that are the last ones now, and return them. Raises StorageError if a keyspace cannot."""
        marks = self.source.last_marks()
        while not self.advance(marks):
            for name, problem in self.problems.items():
                raise StorageError(f"Keyspace {name!r} cannot reach its last stored moment. {problem}")
            if self._copies:
                self._copies[0].job.wait(COPY_POLL_S)
        return marks

    def advance(self, marks: LastMarks) -> bool:
        """Run one round. Return whether all keyspaces are at these marks."""
        positions = self.positions
        self._take_copies()
        self._topology = self.writer.cluster.topology()
        if self._topology.role.writer != self.writer.id:
            raise role_changed()
        copying = {name for copy in self._copies for name in copy.marks}
        for name in sorted(positions.keyspaces.keys() - copying):
            self._check_identity(name)
        before_ms = positions.source_ms
        if marks.taken_ms >= before_ms or self._are_later(marks):  # else the location was put back
            self._follow_definitions(marks, copying)
        ends = {
            name: end
            for name, end in marks.ends.items()
            if name in positions.existing and positions.dropped.get(end.stored.series) != end.last_ms
        }
        for name in ends:  # a new keyspace counts as behind until it is copied (Y9)
            positions.keyspaces.setdefault(name, KeyspacePosition(taken_ms=before_ms))
        self.problems = {name: text for name, text in self.problems.items() if name in ends and self._must_wait(name)}
        due = {name: end for name, end in ends.items() if name not in copying and not self._must_wait(name)}
        steps = self._plan(due)
        self._start_copies([name for name in due if positions.keyspaces[name].copy])
        self._apply(steps)
        reached = [name for name, end in due.items() if self._note_reached(name, end)]
        chosen = positions.source_role.chosen
        wanted = [positions.keyspaces.get(name) for name in positions.existing if chosen is None or name in chosen]
        positions.is_complete |= all(each is not None and each.mark for each in wanted)
        self._save()
        self.source.end_round(each.mark for each in positions.keyspaces.values())
        return len(reached) == len(ends) and not self._copies

    def _are_later(self, marks: LastMarks) -> bool:
        """Judge by the numbers of objects, since the clock of `follow` may have been set back."""
        reached = [stored_as(each.mark) for each in self.positions.keyspaces.values() if each.mark]
        last = {end.stored.series: end.stored.number for end in marks.ends.values()}
        gains = [last[each.series] - each.number for each in reached if each.series in last]
        return any(gains) and min(gains) >= 0

    def _save(self) -> None:
        if (rows := self.positions.rows(self._topology)) != self._saved:
            self.writer.write_positions(rows)
            self._saved = rows

    def _check_identity(self, name: str) -> None:
        """Notice that a copy is in place, or that the standby itself has lost data."""
        position, identity = self.positions.keyspaces[name], own_identity(self._topology, name)
        if identity == position.identity:
            return
        self._ahead.pop(name, None)
        if position.copy and identity[0] > position.identity[0]:  # only that copy can have replaced it
            position = KeyspacePosition(position.copy, stored_as(position.copy).taken_ms, identity)
        else:
            position = replace(position, mark="", identity=identity)
        self.positions.keyspaces[name] = position

    def _follow_definitions(self, marks: LastMarks, copying: set[str]) -> None:
        positions, own = self.positions, self._topology
        note_source(positions, marks)
        existing = {*positions.existing}
        positions.dropped = {
            end.stored.series: end.last_ms
            for name, end in marks.ends.items()
            if name not in existing or positions.dropped.get(end.stored.series) == end.last_ms
        }
        for name in sorted({*saved_keyspaces(own), *positions.keyspaces} - existing - copying):
            if name in own.keyspaces:
                self.writer.drop_keyspace(name)
            positions.keyspaces.pop(name, None)
            self._ahead.pop(name, None)
            self._topology = own = self.writer.cluster.topology()
        if (documents := self.source.documents(marks.newest)) is not None:
            defined = defined_by(documents)
            copy_users(self.writer, own, defined)
            copy_caches(self.writer, own, defined, positions)

    # Steps

    def _plan(self, ends: dict[str, SeriesEnd]) -> dict[str, ApplierStep]:
        """Return the steps of this round, for the keyspaces that are furthest behind. Set `copy` at a gap."""
        steps: dict[str, ApplierStep] = {}
        size = 0
        for name in sorted(ends, key=lambda each: self.positions.keyspaces[each].taken_ms):
            position, end = self.positions.keyspaces[name], ends[name]
            if position.copy or (position.mark == end.name and not position.goal) or size >= 2 * STEP_BYTES:
                continue
            reason = "The source has started its changes over." if position.mark else "The standby lacks it."
            if position.mark and stored_as(position.mark).series == end.stored.series:
                try:
                    steps[name] = ApplierStep(self.source, name, position, end.stored, self._ahead.pop(name, None))
                    size += steps[name].size
                    continue
                except BackupDamage as error:
                    reason = error.message
            if position.mark and end.last_ms < position.taken_ms:
                self.problems[name] = f"{self.source.where} has only older data than the standby."
            else:
                self.writer.site.report(notice=f"Copying keyspace {name!r} from a backup. {reason}")
                position.copy = end.name
                position.identity = own_identity(self._topology, name)
        return steps

    def _apply(self, steps: dict[str, ApplierStep]) -> None:
        if not steps:
            return
        positions = self.positions
        for name, step in steps.items():
            positions.keyspaces[name].goal = step.goal.name
        positions.steps += 1
        self._save()
        for name, step in steps.items():
            self._ahead[name] = step.apply(self.writer)
            identity = positions.keyspaces[name].identity
            positions.keyspaces[name] = KeyspacePosition(step.goal.name, step.goal.taken_ms, identity)

    def _note_reached(self, name: str, end: SeriesEnd) -> bool:
        position = self.positions.keyspaces[name]
        if position.mark != end.name or position.copy or position.goal:
            return False
        mark = self.source.mark(end.name)
        position.taken_ms = end.last_ms
        self.positions.term = max(self.positions.term, mark.term)
        if mark.definition is not None:
            copy_limit(self.writer, self._topology, mark.definition)
        return True

    # Copies

    def _must_wait(self, name: str) -> bool:
        return name in self._copy_at and time.monotonic() < self._copy_at[name]

    def _start_copies(self, names: list[str]) -> None:
        """A keyspace keeps its number of replicas, and a new one gets the standby's default."""
        topology = self._topology
        assert topology.cluster is not None
        by_replicas = defaultdict[int, dict[str, str]](dict)
        for name in names:
            model = topology.keyspace_documents[name] if name in topology.keyspaces else topology.cluster
            by_replicas[model.replicas][name] = self.positions.keyspaces[name].copy
        for replicas, marks in by_replicas.items():
            self._save()
            self._copies.append(KeyspaceCopy(self.writer, self.source, marks, replicas))

    def _take_copies(self) -> None:
        for copy in [*self._copies]:
            is_done = copy.job.is_done
            while copy.reports:
                self.writer.cluster.on_progress(copy.reports.popleft())
            if not is_done:
                continue
            self._copies.remove(copy)
            try:
                failed = dict.fromkeys(copy.job.result(), "Its backup or some changes are missing or damaged.")
                for name in failed:
                    self.positions.keyspaces[name].copy = ""
            except RETRIED:  # its swap may still arrive
                raise
            except ShardKVError as error:
                failed = dict.fromkeys(copy.marks, str(error))
            self.problems |= failed
            self._copy_at |= dict.fromkeys(failed, time.monotonic() + COPY_RETRY_S)
