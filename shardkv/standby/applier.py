"""`Applier`: brings the keyspaces of a standby to the last restore points of its source, in rounds.

Invariant: a goal or a copy is stored before the keyspace changes, and a position only after all its writes (Y3).
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from math import inf

from msgspec.structs import replace

from shardkv.backup.background import BackgroundCall
from shardkv.backup.cluster import RETRIED
from shardkv.backup.consistent_snapshot import saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.changes_format import Change
from shardkv.backup.location.format import BackupDamage, MissingObject
from shardkv.backup.location.series_ends import SeriesEnd
from shardkv.backup.times import format_time
from shardkv.control.status.role_status import HELD, paused_finding
from shardkv.errors import DiskFull, InvalidArgument, ShardKVError, StorageError
from shardkv.standby.copies import KeyspaceCopy, possible_replicas
from shardkv.standby.definitions import copy_caches, copy_limit, copy_users, defined_by
from shardkv.standby.divergence_check import reason_to_pause
from shardkv.standby.expiry import ClockReading, note_early_expiry, read_clocks
from shardkv.standby.late_objects import before_gap, last_whole
from shardkv.standby.positions import KeyspacePosition, Positions, own_identity
from shardkv.standby.source import LastPoints, StandbySource, stored_as
from shardkv.standby.steps import STEP_BYTES, ApplierStep
from shardkv.standby.writer import SiteAccess, SoleWriter, displacing
from shardkv.topology.remedies import Step, advised, node_addition
from shardkv.topology.role import RoleDocument
from shardkv.topology.role_changes import role_changed
from shardkv.topology.view import Topology

COPY_POLL_S = 0.5
COPY_RETRY_S = 10.0
GAP_S = 900.0
"""How long it waits for a missing object before it copies the keyspace again. S3 replicates nearly all in that time."""
GAP_POLL_S = 0.5
GAP_QUIET_S = 2.0
"""A shorter wait is usual in a replicated bucket, and is not reported."""
CLOCK_INTERVAL_S = 5.0


@contextmanager
def taking_over(
    site: SiteAccess, role: RoleDocument, source: StandbySource, *, gap_s: float = GAP_S
) -> Iterator[Applier]:
    """Become the applier of a standby, in the place of any other."""
    with closing(displacing(site, role, source.cluster_id, source.where)) as writer:
        writer.start()
        yield Applier(writer, source, gap_s)


@contextmanager
def advising_on_disk_space(site: SiteAccess) -> Iterator[None]:
    """Replace the advice of a full node, which is to delete keys. A standby refuses that."""
    try:
        yield
    except DiskFull as error:
        if "reserve_bytes" in error.detail or "steps" in error.detail:  # else it is the location that is full
            _advise_on_disk_space(error, site.cluster.topology())
        raise


def _advise_on_disk_space(error: ShardKVError, topology: Topology) -> None:
    advised(
        error,
        "Free space on the disks of this standby, or enlarge them. Or ",
        node_addition(topology, then=Step("wait")),
        " for its shards to move. `standby run` then continues by itself, and a promotion can be repeated.",
    )


def note_source(positions: Positions, points: LastPoints) -> None:
    """Keep what a promotion needs of the newest restore point, since the location may be lost by then."""
    positions.source_ms = points.taken_ms
    positions.revision = points.newest.revision
    positions.source_role = points.role
    positions.starts = points.starts
    positions.existing = [*points.ends] if points.newest.existing is None else points.newest.existing
    positions.term = max(positions.term, points.newest.term)


def note_undone(positions: Positions, points: LastPoints) -> None:
    for position in positions.keyspaces.values():
        if points.undone and position.point and stored_as(position.point).series in points.undone:
            position.is_undone = True


class Applier:
    """After an error, it takes a new writer to continue. `gap_s`: how long it waits for a missing object."""

    def __init__(self, writer: SoleWriter, source: StandbySource, gap_s: float = GAP_S) -> None:
        self.writer = writer
        self.source = source
        self.positions = writer.read_positions()
        self.problems: dict[str, str] = {}
        """By keyspace: why it does not advance."""
        self._gap_s = gap_s
        self._topology = Topology()
        self._saved: dict[bytes, bytes] = {}
        self._ahead: dict[str, list[Change] | None] = {}
        self._copies: list[KeyspaceCopy] = []
        self._copied_expiries: dict[str, tuple[int, int]] = {}
        self._retry_at: dict[str, float] = {}
        """By keyspace: when a step or a copy that has failed is tried again."""
        self._copy_retry_s: dict[str, float] = {}
        self._gaps: dict[str, tuple[str, float]] = {}
        """By keyspace that waits for a missing object: its restore point, and since when."""
        self._damaged: set[str] = set()
        self._unreachable: set[str] = set()
        """The keyspaces whose problem is only that the location lacks something."""
        self._behind: set[str] = set()
        self._clocks: BackgroundCall[dict[str, ClockReading]] | None = None
        self._clocks_at = -inf
        writer.age_s = self.age_s

    def age_s(self) -> float | None:
        """Return how old the data is at most (Y12). None: unknown."""
        data_at, role = self.source.lag.data_at, self.positions.source_role
        is_hidden = bool(role.follows) and not role.state  # `follow` of 0.8.0 does not say how old a standby's data is
        return None if data_at is None or is_hidden else time.monotonic() - data_at

    def catch_up(self, *, accepts_gaps: bool = False) -> LastPoints:
        """Reach the points that are the last ones now, and return them. Raises StorageError if a keyspace cannot.

        `accepts_gaps`: a keyspace stays at the newest moment that has arrived whole, if it cannot reach them.
        """
        points = self.source.last_points()
        while not self.advance(points):
            given_up = self._unreachable if accepts_gaps else set()
            for name in sorted(self.problems.keys() - given_up - self._gaps.keys()):
                raise StorageError(f"Keyspace {name!r} cannot reach its last stored moment. {self.problems[name]}")
            if self._copies:
                self._copies[0].job.wait(COPY_POLL_S)
            elif self._behind <= given_up:
                break
            elif all(map(self._must_wait, self._behind)):
                time.sleep(GAP_POLL_S / 5)
        if self.positions.paused_for and not accepts_gaps:
            fact, remedy = paused_finding(self.positions.paused_for)
            raise StorageError(fact, hint=remedy)
        if self.positions.is_held and not accepts_gaps:
            raise StorageError(HELD, hint="Wait until it is a standby with a complete copy again.")
        return points

    def shortfalls(self, points: LastPoints) -> Iterator[str]:
        """Yield what an operator should know after `catch_up`."""
        if self.positions.is_held:
            yield paused_finding(self.positions.paused_for)[0] if self.positions.paused_for else HELD
        elif points.role.is_rehearsal:
            yield "The source is a rehearsal. This cluster has the writes of its test, and replaces no other site."
        yield from self.unapplied(points)
        for name in sorted(self.positions.keyspaces):
            if name in points.ends and self.source.point(points.ends[name].name).dropping:
                yield f"The source was dropping a range of keyspace {name!r}. Drop it again."
            if name in self._topology.keyspaces and self._lacks_replicas(name):
                yield f"Keyspace {name!r} gets its other replicas once the nodes that are down have returned."

    def unapplied(self, points: LastPoints) -> Iterator[str]:
        """Yield the shortfalls that are a loss: changes that the source has stored, and that this cluster lacks."""
        for name in sorted(self._behind & self.problems.keys()):
            yield f"Keyspace {name!r} has not reached its last stored moment. {self.problems[name]}"
        for name, position in sorted(self.positions.keyspaces.items()):
            if name in points.late:
                times = format_time(position.taken_ms), format_time(points.late[name])
                yield f"Keyspace {name!r} has the data of {times[0]}. Its changes up to {times[1]} have not arrived."

    def _lacks_replicas(self, name: str) -> bool:
        wanted = max(self.positions.keyspaces[name].replicas, self._topology.keyspace_documents[name].replicas)
        return any(len(shard.holders) < wanted for shard in self._topology.keyspaces[name].shards)

    def advance(self, points: LastPoints) -> bool:
        """Run one round. Return whether all keyspaces are at these restore points."""
        positions = self.positions
        self._take_copies()
        self._topology = self.writer.cluster.topology()
        if self._topology.role.writer != self.writer.id:
            raise role_changed()
        copying = {name for copy in self._copies for name in copy.points}
        for name in sorted(positions.keyspaces.keys() - copying):
            self._check_identity(name)
            self._add_replicas(name)
        before_ms = positions.source_ms
        note_undone(positions, points)
        positions.paused_for = reason_to_pause(positions, points, self._topology.role, cluster_id_of(self._topology))
        positions.is_held = bool(positions.paused_for) or self._must_hold(points)
        if not positions.is_held and not self._are_outdated(points):
            self._follow_definitions(points, copying)
        ends = self._ends_to_reach(points)
        for name in [*positions.followed, *ends]:  # a new keyspace counts as behind until it is copied (Y9)
            positions.keyspaces.setdefault(name, KeyspacePosition(taken_ms=before_ms))
        self.problems = {name: text for name, text in self.problems.items() if name in ends and self._must_wait(name)}
        self._unreachable &= self.problems.keys()
        due = {name: end for name, end in ends.items() if name not in copying and not self._must_wait(name)}
        steps = self._plan(due)
        self._start_copies([name for name in due if positions.keyspaces[name].copy])
        self._apply(steps)
        self._behind = ends.keys() - {name for name, end in due.items() if self._note_reached(name, end)}
        has_all = all(positions.keyspaces[name].point for name in positions.followed)
        positions.is_complete |= has_all and bool(positions.source_ms)
        self._note_age()
        self._save()
        self.source.end_round(each.point for each in positions.keyspaces.values())
        return not (self._behind or self._copies)

    def _must_hold(self, points: LastPoints) -> bool:
        """Whole data of an earlier time is worth more than a part of the newest, or than the writes of a test (Y17)."""
        before = self.positions.source_role
        has_started_rehearsal = points.role.is_rehearsal and bool(before.follows) and not before.is_rehearsal
        return has_started_rehearsal or not points.taken_ms

    def _ends_to_reach(self, points: LastPoints) -> dict[str, SeriesEnd]:
        positions = self.positions
        if positions.is_held:
            unfinished = {name: each for name, each in positions.keyspaces.items() if each.goal}
            return {name: SeriesEnd(each.goal, "", source_ms=each.taken_ms) for name, each in unfinished.items()}
        return {
            name: end
            for name, end in points.ends.items()
            if name in positions.existing and positions.dropped.get(end.stored.series) != end.last_ms
        }

    def _note_age(self) -> None:
        positions = self.positions.keyspaces
        points = {name: stored_as(each.point) if each.point else None for name, each in positions.items()}
        lost = [name for name, each in positions.items() if not each.point and any(each.identity)]
        self.source.lag.note_positions(points, lost)

    def check_clocks(self) -> None:
        """Call it between rounds (Y13). A node that is frozen must not delay those, so a thread reads the clocks."""
        if self._clocks is not None and self._clocks.is_done:
            clocks, self._clocks = self._clocks.result(), None
            note_early_expiry(self.positions, clocks, self.age_s())
            self._save()
        if self._clocks is None and time.monotonic() >= self._clocks_at and self.positions.is_complete:
            is_age_known = self.age_s() is not None
            self._clocks_at = time.monotonic() + (CLOCK_INTERVAL_S if is_age_known else CLOCK_INTERVAL_S / 5)
            self._clocks = BackgroundCall(lambda: read_clocks(self.writer.cluster))

    def _are_outdated(self, points: LastPoints) -> bool:
        """Return whether the location was put back, or is a copy that lags."""
        positions = self.positions
        is_older = self._is_older(points.newest_end, points.taken_ms, positions.revision, positions.source_ms)
        return is_older and not self._are_later(points)

    def _is_older(self, end: SeriesEnd, end_ms: int, revision: int, taken_ms: int) -> bool:
        """Compare a point with one that had this revision and time. Times decide only where revisions cannot (Y12)."""
        theirs, is_earlier = self.source.point(end.name).revision, end_ms < taken_ms
        if not theirs or not revision or theirs == revision:
            return is_earlier
        # A source that was put back as a whole has lower revisions, but keeps storing moments.
        return theirs < revision and (is_earlier or self.source.lag.current_at(end.stored) is None)

    def _are_later(self, points: LastPoints) -> bool:
        """Judge by the numbers of objects, since the clock of `follow` may have been set back."""
        reached = [stored_as(each.point) for each in self.positions.keyspaces.values() if each.point]
        last = {end.stored.series: end.stored.number for end in points.ends.values()}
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
            self._copy_retry_s.pop(name, None)
            expiries = self._copied_expiries.pop(name, None)
            position = replace(self._at(position, position.copy), identity=identity, expiries=expiries, early_ms=0)
        else:
            position = replace(position, point="", identity=identity)
        self.positions.keyspaces[name] = position

    def _at(self, position: KeyspacePosition, point: str) -> KeyspacePosition:
        """Return a position that has reached a restore point."""
        position = replace(position, point=point, goal="", copy="")
        with suppress(BackupDamage):  # `prune` has deleted it during a long copy. The earlier time is safe
            taken_ms = self.source.data_ms(point) or position.taken_ms
            position = replace(position, taken_ms=taken_ms, revision=self.source.point(point).revision)
        return position

    def _follow_definitions(self, points: LastPoints, copying: set[str]) -> None:
        positions, own = self.positions, self._topology
        note_source(positions, points)
        existing = {*positions.existing}
        positions.dropped = {
            end.stored.series: end.last_ms
            for name, end in points.ends.items()
            if name not in existing or positions.dropped.get(end.stored.series) == end.last_ms
        }
        unknown = () if own.role.is_rehearsal else saved_keyspaces(own)  # a rehearsal keeps those of its test
        for name in sorted({*unknown, *positions.keyspaces} - existing - copying):
            if name in own.keyspaces:
                self.writer.drop_keyspace(name)
            positions.keyspaces.pop(name, None)
            self._ahead.pop(name, None)
            self._topology = own = self.writer.cluster.topology()
        if (documents := self.source.documents(points.newest)) is not None:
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
            if position.copy or (position.point == end.name and not position.goal) or size >= 2 * STEP_BYTES:
                continue
            reason = "The source has started its changes over." if position.point else "The standby lacks it."
            reached = stored_as(position.point) if position.point else None
            is_older = reached is not None and self._is_older(end, end.data_ms, position.revision, position.taken_ms)
            self._damaged.discard(name)
            if reached is not None and reached.series == end.stored.series:
                is_older = end.stored.number < reached.number
                try:
                    if (step := self._step(name, position, end)) is not None:
                        steps[name] = step
                        size += step.size
                    continue
                except BackupDamage as error:
                    reason = error.message
                    self._damaged |= set() if isinstance(error, MissingObject) else {name}
            if is_older:
                self._note_problem(name, f"{self.source.where} has only older data than the standby.", GAP_POLL_S)
                self._unreachable.add(name)
            else:
                self.writer.site.report(notice=f"Copying keyspace {name!r} from a backup. {reason}")
                position.copy = end.name
                position.identity = own_identity(self._topology, name)
        return steps

    def _step(self, name: str, position: KeyspacePosition, end: SeriesEnd) -> ApplierStep | None:
        """Go as far as the objects have arrived (Y15). None: it waits for one. Raises BackupDamage instead."""
        ahead, gap = self._ahead.pop(name, None), self._gaps.pop(name, None)
        try:
            return ApplierStep(self.source, name, position, end.stored, ahead)
        except MissingObject as error:
            start = stored_as(position.point)
            whole = last_whole(self.source.objects, start, end.stored)
            if whole is None:
                raise
            if whole.number > start.number and whole.number >= stored_as(position.goal or position.point).number:
                return ApplierStep(self.source, name, position, whole, ahead)
            since = gap[1] if gap is not None and gap[0] == position.point else time.monotonic()
            self._ahead[name] = ahead
            waited_s = time.monotonic() - since
            if waited_s >= self._gap_s:
                raise
            self._gaps[name] = position.point, since
            problem = f"{error.message} Waiting for it, in case the location gets it late."
            self._note_problem(name, problem if waited_s >= GAP_QUIET_S else "", GAP_POLL_S)
            return None

    def _note_problem(self, name: str, problem: str, retry_s: float) -> None:
        self._retry_at[name] = time.monotonic() + retry_s
        if problem:
            self.problems[name] = problem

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
            positions.keyspaces[name].note_expiries(*step.expiries)
            positions.keyspaces[name] = self._at(positions.keyspaces[name], step.goal.name)

    def _note_reached(self, name: str, end: SeriesEnd) -> bool:
        position = self.positions.keyspaces[name]
        if position.point != end.name or position.copy or position.goal:
            return False
        point = self.source.point(end.name)
        position.taken_ms = end.data_ms or position.taken_ms
        self.positions.term = max(self.positions.term, point.term)
        if point.definition is not None:
            copy_limit(self.writer, self._topology, point.definition)
        return True

    # Copies

    def _must_wait(self, name: str) -> bool:
        return time.monotonic() < self._retry_at.get(name, -inf)

    def _start_copies(self, names: list[str]) -> None:
        """A keyspace keeps its number of replicas, and a new one gets the standby's default."""
        topology = self._topology
        assert topology.cluster is not None
        by_replicas = defaultdict[int, dict[str, str]](dict)
        for name in names:
            position = self.positions.keyspaces[name]
            model = topology.keyspace_documents[name] if name in topology.keyspaces else topology.cluster
            by_replicas[position.replicas or model.replicas][name] = position.copy
        for wanted, points in by_replicas.items():
            replicas = possible_replicas(self.writer.site, wanted)
            for name in points:
                self.positions.keyspaces[name].replicas = wanted if replicas < wanted else 0
            self._save()
            self._copies.append(KeyspaceCopy(self.writer, self.source, points, replicas))

    def _add_replicas(self, name: str) -> None:
        """Start the job that completes a copy with too few replicas (Y16). It waits for the nodes that are down."""
        position = self.positions.keyspaces[name]
        if position.replicas and position.point and not position.copy:
            with suppress(InvalidArgument):  # the job of an earlier attempt is running, or there are too few nodes
                self.writer.set_replicas(name, position.replicas)
            if self.writer.cluster.topology().keyspace_documents[name].replicas == position.replicas:
                position.replicas = 0

    def _take_copies(self) -> None:
        for copy in [*self._copies]:
            is_done = copy.job.is_done
            while copy.reports:
                self.writer.cluster.on_progress(copy.reports.popleft())
            if not is_done:
                continue
            self._copies.remove(copy)
            self._copied_expiries |= copy.expiries
            try:
                left_out = copy.job.result()
            except RETRIED:  # its swap may still arrive
                raise
            except ShardKVError as error:
                if isinstance(error, DiskFull):
                    _advise_on_disk_space(error, self._topology)
                for name in copy.points:
                    self._note_problem(name, str(error), COPY_RETRY_S)
            else:
                for name in left_out:
                    self._copy_earlier_point(name)

    def _copy_earlier_point(self, name: str) -> None:
        """Copy an earlier restore point if the chosen one cannot be restored, as in a bucket that lags (Y15)."""
        position = self.positions.keyspaces[name]
        earlier = before_gap(self.source.objects, stored_as(position.copy))
        reached = stored_as(position.point) if position.point else None
        if earlier is not None and (reached is None or reached.series != earlier.series):
            position.copy = earlier.name
            return
        position.copy = ""
        # A late object is there within seconds. Each attempt lists the location, so later ones wait longer.
        self._copy_retry_s[name] = min(2 * self._copy_retry_s.get(name, COPY_POLL_S), COPY_RETRY_S)
        self._note_problem(name, "Its backup or some changes are missing or damaged.", self._copy_retry_s[name])
        self._unreachable |= {name} - self._damaged
