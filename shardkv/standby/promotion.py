"""`standby promote`: lets programs write to a standby, and tells its source to stop (Y5 to Y7)."""

import dataclasses
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from msgspec.structs import replace

from shardkv.backup.cluster import RETRIED
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.objects import Outage
from shardkv.backup.location.repository import Location
from shardkv.backup.results import Progress
from shardkv.backup.times import format_time
from shardkv.base.units import time_text
from shardkv.control.recovery.terms import FOREIGN_TERM_GAP, TERM_GAP, skip_terms, term_above
from shardkv.control.status.role_status import BEHIND_AFTER_S, early_expiry_finding
from shardkv.errors import DiskFull, InvalidArgument, StorageError
from shardkv.standby.applier import advising_on_disk_space, taking_over
from shardkv.standby.expiry import note_early_expiry, read_clocks
from shardkv.standby.positions import POSITIONS_ROW, Positions
from shardkv.standby.promotion_records import (
    PromotionRecordResult,
    note_siblings,
    recorded_term,
    write_pending_records,
    write_records,
)
from shardkv.standby.results import Promotion
from shardkv.standby.source import LastPoints, StandbySource
from shardkv.standby.writer import POLL_S, SiteAccess, SoleWriter, displacing
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import PromotionClaim, Rival, Upstream
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology

STEP_WAIT_S = 5.0
"""How long a promotion without the location lets a running applier finish its step."""
GAP_WAIT_S = 5.0
"""How long a promotion waits for an object that is missing between others."""
ID_BYTES = 8
UNTOLD = "The source may still take writes: stop it, or keep all programs away from it."
_REPEAT = "Repeat the promotion to finish it."
_OTHER_WAY = (
    "To promote the standby with only the data that it has, and without telling the source, pass --without-location."
)


def standby_role(topology: Topology, *, accepts_rehearsal: bool = False) -> RoleDocument:
    """Raises InvalidArgument unless the cluster is a standby, or a rehearsal that is accepted."""
    role = topology.role
    if role.is_rehearsal and role.state in ("writable", "standby"):
        if accepts_rehearsal:
            return role
        raise InvalidArgument(
            "This cluster is no standby: it was promoted as a rehearsal.",
            hint="To take over with the writes of the test, run `shardkv standby promote --accept-rehearsal-writes`. "
            "To delete them, run `shardkv standby create LOCATION --replace`.",
            detail={"takes_writes": True},
        )
    if role.is_writable:
        raise InvalidArgument(
            "This cluster is no standby: it already takes writes.",
            hint="See `shardkv cluster status`.",
            detail={"takes_writes": True},
        )
    if not role.is_standby:
        hint = "To take writes here too, run `shardkv standby promote --accept-two-writable-sites`."
        raise InvalidArgument(role.refusal().message, hint=role.refusal().hint if role.is_stopped_by_hand else hint)
    return role


def complete_positions(site: SiteAccess, role: RoleDocument) -> Positions:
    """Read the positions without ending the applier. Raises InvalidArgument before the first copy is complete."""
    positions = Positions.decode(site.read_row(role, POSITIONS_ROW))
    if not positions.is_complete:
        raise InvalidArgument(
            "The first copy of this standby is not complete. Nothing was changed.",
            hint="Let `standby run` finish it; see `shardkv cluster status`. To give up this standby instead, run "
            "`shardkv standby cancel`.",
        )
    return positions


def promote(site: SiteAccess, role: RoleDocument, location: Location, *, is_rehearsal: bool) -> Promotion:
    """`role`: from `standby_role`."""
    own_id = cluster_id_of(site.cluster.topology())
    has_positions = bool(role.keyspace)  # a rehearsal of 0.8.0 has dropped them, so it copies all data again
    if has_positions:
        complete_positions(site, role)
    source = _open_source(site, location, role.peer)
    with _naming_the_other_way():
        first_points = source.last_points()
    site.cluster.limit.leaves("This cluster is still a standby.", _REPEAT)
    with advising_on_disk_space(site), taking_over(site, role, source, gap_s=GAP_WAIT_S) as applier:
        with _naming_the_other_way():  # first, so that a standby that cannot take over does not stop its source
            points = applier.catch_up(accepts_gaps=True)
        positions = applier.positions
        if not positions.is_complete:
            raise InvalidArgument(f"{source.where} has no complete copy of the source.", hint="Repeat this later.")
        _check_whole(positions, site.cluster.topology())
        claim, recorded = None, PromotionRecordResult()
        if not is_rehearsal:
            site.cluster.limit.leaves("This cluster is still a standby, and its source may become read-only.", _REPEAT)
            upstream = positions.upstream(own_id, applier.writer.role)
            claim = _new_claim(applier.writer.role, upstream, recorded_term(source.objects, source.cluster_id))
            recorded = write_records(own_id, claim, location, upstream)
            claim = replace(claim, untold=recorded.untold)
            note_siblings(site, recorded.siblings, upstream.settled)
            with _naming_the_other_way():
                points = applier.catch_up(accepts_gaps=True)
        warnings = [
            *_source_warnings(source, first_points, points, is_rehearsal=is_rehearsal),
            *applier.shortfalls(points),
        ]
        problems = [*applier.unapplied(points), *_gaps(positions)]
        result = open_standby(applier.writer, positions, claim, is_rehearsal=is_rehearsal, age_s=applier.age_s())
    is_told = not (is_rehearsal or recorded.problems)
    warnings[:0] = _record_warnings(recorded, is_owed=applier.writer.role.promotion is not None)
    problems[:0] = warnings[: len(recorded.problems)]
    return replace(
        result, source_is_told=is_told, warnings=warnings + result.warnings, problems=problems + result.problems
    )


def _open_source(site: SiteAccess, location: Location, cluster_id: str) -> StandbySource:
    """A wrong or missing key is no reason to do without the location, so that error names no other way."""
    has_advised = False

    def advise(progress: Progress) -> None:
        nonlocal has_advised
        if progress.problem and not has_advised:
            has_advised = True
            site.report(
                warning=f"{progress.problem} Waiting for the location. If it is lost, press Ctrl-C. {_OTHER_WAY}"
            )
        site.cluster.on_progress(progress)

    with _naming_the_other_way(Outage):
        return StandbySource(dataclasses.replace(site.cluster, on_progress=advise), location, cluster_id)


@contextmanager
def _naming_the_other_way(kind: type[StorageError] | None = None) -> Iterator[None]:
    try:
        yield
    except DiskFull:
        raise
    except (StorageError, InvalidArgument) as error:
        if kind is None or isinstance(error, kind):
            error.hint = f"{error.hint} {_OTHER_WAY}".strip()
        raise


def _new_claim(role: RoleDocument, upstream: Upstream, other_term: int = 0) -> PromotionClaim:
    """`other_term`: of an earlier promotion for the source, which may have continued above that since (Y19)."""
    origins = upstream.origins
    other_term = max([other_term, *(each.term for each in role.rivals)])
    is_past = other_term <= max(upstream.taken_over.values(), default=0)
    term = max(_opening_term(role, upstream, FOREIGN_TERM_GAP), 0 if is_past else term_above(term_above(other_term)))
    ids = [each.cluster_id for each in origins]
    return PromotionClaim(os.urandom(ID_BYTES).hex(), term, origins, untold=ids, unseen=ids[-1:])


def switch_claim(role: RoleDocument, upstream: Upstream, term: int = 0) -> PromotionClaim:
    """Return the claim of a switch. `term`: the one that its source has recorded, if it has yielded already."""
    term, origins = term or _opening_term(role, upstream, TERM_GAP), upstream.origins[:1]
    return PromotionClaim(os.urandom(ID_BYTES).hex(), term, origins, untold=[role.peer], is_switch=True)


def _opening_term(role: RoleDocument, upstream: Upstream, gap: int) -> int:
    return skip_terms(max(upstream.term, role.term_min, *upstream.taken_over.values()), gap)


def _record_warnings(recorded: PromotionRecordResult, *, is_owed: bool) -> Iterator[str]:
    """`is_owed`: whether the role has the promotion. A role that 0.8.0 has stored does not."""
    retry = " `standby run` keeps trying." if recorded.untold and is_owed else ""
    for problem in recorded.problems:
        yield f"{problem} {UNTOLD}{retry}"
    for cluster_id in sorted({each.cluster_id for each in recorded.siblings}):
        yield (
            f"Cluster {cluster_id} was promoted in the place of the same source before. Both may take writes now, and "
            "nothing merges them. Run `shardkv standby stop-writes` on one of the two."
        )


def _source_warnings(
    source: StandbySource, first: LastPoints, last: LastPoints, *, is_rehearsal: bool
) -> Iterator[str]:
    """The clocks are good enough for a warning."""
    age_s, moment = time.time() - last.taken_ms / 1000, format_time(last.taken_ms)
    is_recent = 0 <= age_s <= last.stands_s
    is_alive = last.taken_ms != first.taken_ms or is_recent
    if last.taken_ms and age_s > max(BEHIND_AFTER_S, last.stands_s):
        yield (
            f"The last moment in {source.where} is from {moment}, {time_text(age_s)} ago. This cluster lacks all that "
            "the source has accepted since."
        )
    elif is_alive and not is_rehearsal and last.role.state in ("", "writable", "standby"):
        yield (
            f"The source has stored a moment at {moment}, so it may still be running. This cluster never gets the "
            "writes that it accepts before it stops."
        )


def promote_as_it_is(site: SiteAccess, role: RoleDocument, *, is_rehearsal: bool) -> Promotion:
    """`role`: from `standby_role`."""
    if not role.keyspace:
        hint = "Pass the location of its source instead."
        raise InvalidArgument("This rehearsal has no record of its source, or of how far it had come.", hint=hint)
    end = time.monotonic() + site.cluster.scaled(STEP_WAIT_S)
    while (positions := complete_positions(site, role)).between(site.cluster.topology()) and time.monotonic() < end:
        time.sleep(POLL_S)
    _check_whole(positions, site.cluster.topology())  # an applier that has its step in memory must not be ended
    with advising_on_disk_space(site), closing(displacing(site, role)) as writer:
        writer.start()
        positions, claim = complete_positions(site, role), None
        if not is_rehearsal:
            upstream = positions.upstream(cluster_id_of(site.cluster.topology()), role)
            claim = replace(_new_claim(role, upstream), stops=False)
        result = open_standby(writer, positions, claim, is_rehearsal=is_rehearsal)
    again = "" if writer.role.promotion is None else " Once its location works, repeat `shardkv standby promote`."
    warnings = [] if is_rehearsal else [UNTOLD + again]
    if role.is_rehearsal:
        warnings.append(f"This cluster lacks all changes of its source after {format_time(positions.taken_ms)}.")
    return replace(result, warnings=warnings + result.warnings)


def promote_again(site: SiteAccess, claim: PromotionClaim, location: Location | None) -> Promotion:
    """Tell the sources that a promotion has not told. Raises StorageError if that is still not possible."""
    site.cluster.limit.leaves(f"This cluster takes writes. {UNTOLD}", _REPEAT)
    topology = site.cluster.topology()
    own_id, recorded = cluster_id_of(topology), write_pending_records(site, topology, location)
    if recorded.untold:
        raise StorageError(
            " ".join(recorded.problems),
            hint="This cluster takes writes, and `standby run` keeps trying. If the location has moved, pass the new "
            "one. If the source is gone permanently, run `shardkv standby dismiss`.",
        )
    warnings = [*_record_warnings(recorded, is_owed=True)]
    return Promotion(own_id, claim.origins[0].cluster_id, 0, source_is_told=not recorded.problems, warnings=warnings)


def _check_whole(positions: Positions, topology: Topology) -> None:
    if names := positions.between(topology):
        raise InvalidArgument(
            f"Keyspace {names[0]!r} may have only half a moment, so this standby cannot be promoted.",
            hint="It needs the location, or a copy of it, to complete that moment.",
        )


def open_standby(
    writer: SoleWriter,
    positions: Positions,
    claim: PromotionClaim | None = None,
    *,
    is_rehearsal: bool = False,
    is_switch: bool = False,
    age_s: float | None = None,
) -> Promotion:
    """Allow all writes, with versions above those of the source (Y5). That also ends the writer.

    `age_s`: of its data, if that is known.
    """
    topology, role = writer.cluster.topology(), writer.role
    _check_whole(positions, topology)
    own_id = cluster_id_of(topology)
    warnings = [] if is_switch else [*_gaps(positions), *_early_expiry(writer, positions, age_s)]
    writer.drop_stagings()
    upstream = positions.upstream(own_id, role)
    # After a loss, the source may have used terms that no restore point shows.
    term = max(_opening_term(role, upstream, TERM_GAP if is_switch else FOREIGN_TERM_GAP), claim.term if claim else 0)
    warnings += [_successor_warning(each) for each in topology.role.successors(upstream)]
    kind = {"is_rehearsal": is_rehearsal, "is_switch": is_switch}
    writer.cluster.limit.lift()  # the caller must learn that the cluster takes writes
    writer.change_role(lambda now: role_changes.open_for_writes(now, own_id, upstream, term, claim, **kind))
    problems = [*unconfirmed(writer.site)]
    return Promotion(own_id, role.peer, positions.taken_ms, is_switch, [*problems, *warnings], problems=problems)


def repeated_promotion(site: SiteAccess, *, is_rehearsal: bool, is_reopening: bool) -> Promotion | None:
    """Return the result for a cluster that takes writes already. None: no promotion of this kind has made it do so."""
    topology = site.cluster.topology()
    role, claim = topology.role, topology.role.promotion
    was_promoted = is_rehearsal or is_reopening or (claim is not None and not claim.is_switch)
    if not (role.is_writable and role.is_rehearsal == is_rehearsal and was_promoted):
        return None
    source = role.peer if claim is None else claim.origins[0].cluster_id
    is_told, problems = claim is not None and not claim.untold, [*unconfirmed(site)]
    return Promotion(cluster_id_of(topology), source, 0, is_told, problems, problems=problems)


def _successor_warning(rival: Rival) -> str:
    return (
        f"Cluster {rival.cluster_id} was promoted in the place of this one, so this one may become read-only again. "
        "If that cluster is not to take the writes, run `shardkv standby promote --accept-two-writable-sites` then."
    )


def unconfirmed(site: SiteAccess) -> Iterator[str]:
    """Wait until the nodes know the role. Yield a warning if some do not."""
    try:
        site.confirm_role()
    except RETRIED as error:
        yield str(error)


def _gaps(positions: Positions) -> Iterator[str]:
    for name in positions.existing:
        position = positions.keyspaces.get(name)
        if position is None or not position.point:
            yield f"Keyspace {name!r} of the source is missing: the standby has no copy of it."
        elif position.taken_ms < positions.source_ms:
            times = format_time(position.taken_ms), format_time(positions.source_ms)
            yield f"Keyspace {name!r} has the data of {times[0]}, although the source still ran at {times[1]}."


def _early_expiry(writer: SoleWriter, positions: Positions, age_s: float | None) -> Iterator[str]:
    note_early_expiry(positions, read_clocks(writer.cluster), age_s)
    if positions.early is not None:
        yield " ".join(early_expiry_finding(positions.early))
