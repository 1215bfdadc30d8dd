"""Writes and withdraws the records of a cluster's own promotion (Y7), also in locations that no command has named."""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from shardkv.backup.following.promotion_watch import note_rival
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.key_file import KeyedLocation, with_key
from shardkv.backup.location.objects import Objects, Outage
from shardkv.backup.location.promotions import PromotionRecord, PromotionRecords
from shardkv.backup.location.repository import Location, open_objects
from shardkv.backup.results import OnProgress, Progress
from shardkv.errors import InvalidArgument, StorageError
from shardkv.standby.source import stored_clusters
from shardkv.standby.writer import SiteAccess
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import SIBLING, Origin, PromotionClaim, Rival, Upstream, is_taken_over
from shardkv.topology.view import Topology

PATIENCE_S = 5.0
"""For a location that a command can do without. It may well have been lost with its site."""
LOCATION_ERRORS = (StorageError, InvalidArgument)


def impatient(seconds: float = PATIENCE_S) -> OnProgress:
    """Return the `on_progress` with which a location retries a request only for this long."""
    end = time.monotonic() + seconds

    def give_up(progress: Progress) -> None:
        if progress.problem and time.monotonic() > end:
            raise Outage(progress.problem, hint="Check the server of this location, and the network to it.")

    return give_up


def open_other(address: str, beside: Location | None) -> Objects:
    """Open a location that a role or a point names, with the key of `beside` if that fits. Raises LOCATION_ERRORS."""
    if isinstance(beside, KeyedLocation):
        with suppress(InvalidArgument):
            return open_objects(KeyedLocation(address, beside.key, beside.key_file), impatient())
    with suppress(InvalidArgument):
        return open_objects(with_key(address, None), impatient())
    return open_objects(address, impatient())


def location_of(origin: Origin, given: Location | None) -> Objects:
    """Return the location that has the moments of a cluster: the given one, or else the one that it was known by.

    A record anywhere else would reach no `follow`. Raises LOCATION_ERRORS.
    """
    attempts: list[Callable[[], Objects]] = []
    if given is not None:
        attempts.append(lambda: open_objects(given, impatient()))
    if origin.location and (given is None or os.fspath(given) != origin.location):
        attempts.append(lambda: open_other(origin.location, given))
    problem: StorageError | InvalidArgument = InvalidArgument("Its location is not known.")
    for attempt in attempts:
        try:
            objects = attempt()
            if origin.cluster_id in stored_clusters(objects):
                return objects
            problem = InvalidArgument(f"{objects.location} has no moments of that cluster.")
        except LOCATION_ERRORS as error:
            problem = error
    raise problem


@dataclass
class PromotionRecordResult:
    untold: list[str] = field(default_factory=list)
    """The origins whose record could not be written."""
    problems: list[str] = field(default_factory=list)
    """Why origins may still take writes."""
    siblings: list[Rival] = field(default_factory=list)
    """The other promotions that have replaced one of the origins."""


def write_records(
    own_id: str, claim: PromotionClaim, given: Location | None, upstream: Upstream
) -> PromotionRecordResult:
    """Write a record for each origin in `claim.untold`. `upstream`: shows which other records are outdated."""
    result = PromotionRecordResult()
    for origin in [each for each in claim.origins if each.cluster_id in claim.untold]:
        try:
            records = PromotionRecords(location_of(origin, given), origin.cluster_id)
            try:
                records.add(PromotionRecord.of_claim(claim, own_id, origin))
            finally:
                result.siblings += siblings_in(records.standing, own_id, origin, upstream)
        except LOCATION_ERRORS as error:
            result.untold.append(origin.cluster_id)
            result.problems.append(f"Cluster {origin.cluster_id} was not told to stop. {error.message}")
            continue
        if not origin.tag:
            result.problems.append(
                f"Cluster {origin.cluster_id}, or its `backup follow`, may run a version without standbys."
            )
    return result


def recorded_term(objects: Objects, source: str) -> int:
    """Return the highest term of the promotions for a source, also of withdrawn ones. 0: none can be read."""
    records = PromotionRecords(objects, source)
    with suppress(StorageError):  # `tell` reports it
        records.refresh(lists=True)
    return max((each.term for each in (*records.standing, *records.withdrawn)), default=0)


def siblings_in(standing: Iterable[PromotionRecord], own_id: str, origin: Origin, upstream: Upstream) -> list[Rival]:
    """Return the other promotions for an origin that it has not taken over from since."""

    def is_past(record: PromotionRecord) -> bool:
        if record.id:
            return is_taken_over(upstream.taken_over, record.standby, record.term)
        # To become read-only is one change of its role. To take over again takes more.
        return record.standby in upstream.ancestors and origin.changes > record.changes + 1

    others = [each for each in standing if each.standby != own_id and not is_past(each)]
    return [Rival(each.standby, SIBLING, each.key, each.term) for each in others]


def write_pending_records(site: SiteAccess, topology: Topology, given: Location | None) -> PromotionRecordResult:
    """Write the records that a promoted cluster owes, and store the result in its role."""
    role, own_id = topology.role, cluster_id_of(topology)
    claim = role.promotion
    if claim is None or not claim.untold:
        return PromotionRecordResult()
    promotion = claim.id
    if not claim.stops:  # first, so that `run` and the restore points continue if this fails
        site.change_role(lambda now: role_changes.start_telling(now, promotion))
    result = write_records(own_id, claim, given, Upstream(ancestors=role.ancestors, taken_over=role.taken_over))
    note_siblings(site, result.siblings, role.settled)
    site.change_role(lambda now: role_changes.note_untold(now, promotion, result.untold))
    return result


def note_siblings(site: SiteAccess, siblings: list[Rival], settled: list[str]) -> None:
    """`settled`: the promotions that the operator has accepted at the source. They need no alert."""
    siblings = [each for each in siblings if each.promotion not in settled]
    known = {each.key for each in site.cluster.topology().role.rivals} if siblings else set()
    for rival in siblings:
        if rival.key not in known:
            note_rival(site.cluster, rival)


def withdraw_from(objects: Objects, source: str, own_id: str, taken_over: dict[str, int]) -> None:
    """Withdraw all records of this cluster for a source, also those of 0.8.0 and of interrupted promotions.

    `taken_over`: that of its new source. A promotion that this one continues must still stop the old source.
    """
    records = PromotionRecords(objects, source)
    records.refresh(lists=True)
    for record in records.standing:
        if record.standby == own_id and not is_taken_over(taken_over, own_id, record.term):
            records.withdraw(record)


def withdraw_claim(own_id: str, claim: PromotionClaim, own_locations: list[str], given: Location) -> list[str]:
    """Withdraw a promotion wherever an origin could find it, and return a warning for each place where that fails.

    `own_locations`: those of this cluster, whose last restore points may show the promotion for a long time.
    """
    warnings = []
    for origin in claim.origins:
        record = PromotionRecord.of_claim(claim, own_id, origin)
        for place in [origin, *(Origin(own_id, address) for address in own_locations)]:
            try:
                objects = location_of(place, given) if place is origin else open_other(place.location, given)
                PromotionRecords(objects, origin.cluster_id).withdraw(record)
            except LOCATION_ERRORS as error:
                warnings.append(
                    f"The promotion was not withdrawn in {place.location or 'an unknown location'}. {error.message} "
                    f"If it stops cluster {origin.cluster_id}, run `shardkv standby promote "
                    "--accept-two-writable-sites` there."
                )
    return warnings
