"""`standby promote`: lets programs write to a standby, or again to a source that it has replaced (Y5 to Y7)."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from msgspec.structs import replace

from shardkv.backup.cluster import RETRIED
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.promotions import PromotionRecord, write_promotion
from shardkv.backup.location.repository import Location
from shardkv.backup.restoring.states import FOREIGN_TERM_GAP
from shardkv.backup.times import format_time
from shardkv.control.recovery.terms import TERM_GAP, skip_terms
from shardkv.errors import InvalidArgument, StorageError
from shardkv.standby.applier import Applier, taking_over
from shardkv.standby.positions import POSITIONS_ROW, Positions
from shardkv.standby.results import Promotion
from shardkv.standby.source import StandbySource
from shardkv.standby.writer import POLL_S, SiteAccess, SoleWriter, displacing
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology

STEP_WAIT_S = 5.0
"""How long a promotion without the location lets a running applier finish its step."""
UNTOLD = "The source may still take writes: stop it, or keep all programs away from it."


def standby_role(topology: Topology) -> RoleDocument:
    """Raises InvalidArgument unless the cluster is a standby."""
    role = topology.role
    if role.is_writable:
        what = "was promoted as a rehearsal" if role.is_rehearsal else "already takes writes"
        raise InvalidArgument(f"This cluster is no standby: it {what}.", hint="See `shardkv cluster status`.")
    if not role.is_standby:
        hint = "To take writes here too, run `shardkv standby promote --accept-two-writable-sites`."
        raise InvalidArgument(role.refusal().message, hint=hint)
    return role


def complete_positions(site: SiteAccess, role: RoleDocument) -> Positions:
    """Read the positions without ending the applier. Raises InvalidArgument before the first copy is complete."""
    positions = Positions.decode(site.read_row(role, POSITIONS_ROW))
    if not positions.is_complete:
        raise InvalidArgument(
            "The first copy of this standby is not complete. Nothing was changed.",
            hint="Let `standby run` finish it; see `shardkv cluster status`.",
        )
    return positions


def promote(site: SiteAccess, location: Location, *, is_rehearsal: bool) -> Promotion:
    topology = site.cluster.topology()
    role = standby_role(topology)
    complete_positions(site, role)
    with _naming_the_other_way():
        source = StandbySource(site.cluster, location, role.peer)
        source.last_marks()
    with taking_over(site, role, source) as applier:
        with _naming_the_other_way():
            marks = applier.catch_up()  # first, so that a standby that cannot take over does not stop its source
        _check_whole(applier.positions, site.cluster.topology())
        problem = ""
        if not is_rehearsal:
            problem = _tell_source(applier, cluster_id_of(topology))
            with _naming_the_other_way():
                marks = applier.catch_up()
        warnings = [f"{problem} {UNTOLD}"] if problem else []
        warnings += [
            f"The source was dropping a range of keyspace {name!r}. Drop it again."
            for name, end in marks.ends.items()
            if name in applier.positions.keyspaces and source.mark(end.name).dropping
        ]
        result = open_standby(applier.writer, applier.positions, is_rehearsal=is_rehearsal)
    return replace(result, source_is_told=not (is_rehearsal or problem), warnings=[*warnings, *result.warnings])


@contextmanager
def _naming_the_other_way() -> Iterator[None]:
    try:
        yield
    except (StorageError, InvalidArgument) as error:
        error.hint = (
            f"{error.hint} To promote the standby with only the data that it has, pass --without-location.".strip()
        )
        raise


def _tell_source(applier: Applier, own_id: str) -> str:
    """Write the record of Y7. Return why that is not possible, if so."""
    source, role = applier.source, applier.positions.source_role
    if not role.tag:
        return "The source, or its `backup follow`, runs a version without standbys."
    if role.follows not in ("", own_id):
        return f"Cluster {source.cluster_id} is only a standby itself. The source of both is cluster {role.follows}."
    try:
        write_promotion(source.objects, PromotionRecord(source.cluster_id, own_id, role.changes, role.tag))
    except StorageError as error:
        return error.message
    return ""


def promote_as_it_is(site: SiteAccess, *, is_rehearsal: bool) -> Promotion:
    role = standby_role(site.cluster.topology())
    end = time.monotonic() + site.cluster.scaled(STEP_WAIT_S)
    while (positions := complete_positions(site, role)).between(site.cluster.topology()) and time.monotonic() < end:
        time.sleep(POLL_S)
    _check_whole(positions, site.cluster.topology())  # an applier that has its step in memory must not be ended
    with closing(displacing(site, role)) as writer:
        writer.start()
        result = open_standby(writer, complete_positions(site, role), is_rehearsal=is_rehearsal)
    return replace(result, warnings=[UNTOLD] * (not is_rehearsal) + result.warnings)


def _check_whole(positions: Positions, topology: Topology) -> None:
    if names := positions.between(topology):
        raise InvalidArgument(
            f"Keyspace {names[0]!r} may have only half a moment, so this standby cannot be promoted.",
            hint="It needs the location, or a copy of it, to complete that moment.",
        )


def open_standby(
    writer: SoleWriter, positions: Positions, *, is_rehearsal: bool = False, is_switch: bool = False
) -> Promotion:
    """Allow all writes, with versions above those of the source (Y5). That also ends the writer."""
    topology, role = writer.cluster.topology(), writer.role
    _check_whole(positions, topology)
    writer.drop_stagings()
    own_id = cluster_id_of(topology)
    ancestors = [] if is_rehearsal else sorted({*positions.source_role.ancestors, role.peer} - {own_id})
    # After a loss, the source may have used terms that no mark shows.
    term = skip_terms(max(positions.term, role.term_min), TERM_GAP if is_switch else FOREIGN_TERM_GAP)
    opened = replace(writable(role), term_min=term, ancestors=ancestors, is_rehearsal=is_rehearsal)
    # After a switch, the other site must be able to supersede it even before its next mark.
    writer.role = writer.site.set_role(opened if is_switch else replace(opened, since=role.changes + 1))
    warnings = [*_unconfirmed(writer.site), *(() if is_switch else _gaps(positions))]
    return Promotion(own_id, role.peer, positions.taken_ms, source_is_told=is_switch, warnings=warnings)


def writable(role: RoleDocument) -> RoleDocument:
    return replace(role, state="writable", writer=b"", peer="", location="", keyspace="", is_switching=False)


def _unconfirmed(site: SiteAccess) -> Iterator[str]:
    try:
        site.confirm_role()
    except RETRIED as error:
        yield str(error)


def _gaps(positions: Positions) -> Iterator[str]:
    for name in positions.existing:
        position = positions.keyspaces.get(name)
        if position is None or not position.mark:
            yield f"Keyspace {name!r} of the source is missing: the standby has no copy of it."
        elif position.taken_ms < positions.source_ms:
            times = format_time(position.taken_ms), format_time(positions.source_ms)
            yield f"Keyspace {name!r} has the data of {times[0]}, although the source still ran at {times[1]}."


def reopen(site: SiteAccess) -> Promotion:
    """Make a cluster writable whose standby was promoted, or that an interrupted command has left frozen."""
    topology = site.cluster.topology()
    role = topology.role
    if role.is_writable or role.is_standby:
        what = "is a standby" if role.is_standby else "already takes writes"
        raise InvalidArgument(
            f"This cluster {what}.", hint="--accept-two-writable-sites is only for a read-only source."
        )
    site.set_role(replace(writable(role), since=role.changes + 1))
    warnings = [f"Cluster {role.peer} may take writes too, and nothing merges them.", *_unconfirmed(site)]
    return Promotion(cluster_id_of(topology), role.peer, 0, source_is_told=False, warnings=warnings)
