"""`PeerMonitor`: what `standby run` does while its cluster is no standby (Y7 and Y11).

It reads the record of the ends in the other site's location, and fetches a restore point only if the role there has
changed.
"""

import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from shardkv.backup.following.promotion_watch import forget_withdrawn, heed, note_rival
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.changes_format import RecordedRole, RestorePoint
from shardkv.backup.location.format import MissingObject, number_of
from shardkv.backup.location.promotions import PromotionRecord, PromotionRecords, is_withdrawn
from shardkv.backup.location.repository import Location
from shardkv.backup.location.series_ends import SeriesEnd
from shardkv.control.recovery.terms import FOREIGN_TERM_GAP, highest_term, term_above
from shardkv.standby.promotion_records import note_siblings, siblings_in, write_pending_records
from shardkv.standby.source import StandbySource
from shardkv.standby.writer import SiteAccess
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import SEEN, SIBLING, Rival, Upstream
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology

WRITABLE_MOMENTS = 3
"""A source stores a moment or two before it has read the record of a promotion."""
TELL_INTERVAL_S = 10.0
UPSTREAM_INTERVAL_S = 10.0
"""How often it fetches a restore point of a standby of a third site, whose source may change without its role."""
LATE_PAUSE_MAX_S = 10.0
"""However long a restore point has been missing, it may be that of a promotion."""
LATE_WARNING_S = 60.0
"""A replicated bucket may lag for a while. If a role is missing for longer, the operator should know."""
WARNINGS_KEPT = 4


@dataclass
class _OtherSite:
    role: RecordedRole
    last_ms: frozenset[int]
    """The times of its ends."""
    data_ms: int
    fetched_at: float
    new_moments: int = 0
    """How many it was seen to store with this role."""
    has_new_data: bool = False
    """Whether the time of its data has changed since the last read."""
    term: int = 0
    """The term in the restore point that has its role."""
    series: frozenset[str] = frozenset()
    """The series of its ends at that time. A restore starts new ones, and raises its term."""


class PeerMonitor:
    """Watches the other site. Create a new one after a time as a standby. Raises the errors of cluster and location."""

    def __init__(self, site: SiteAccess, location: Location) -> None:
        self._site = site
        self._location = location
        self._source: StandbySource | None = None
        self._others: dict[str, _OtherSite] = {}
        self._warn_at: dict[str, float] = {}
        """By cluster, while no restore point with its newest role has arrived."""
        self._records: dict[str, PromotionRecords] = {}
        self._tell_at = -inf
        self._warnings: deque[str] = deque(maxlen=WARNINGS_KEPT)

    def tell_sources(self, topology: Topology) -> None:
        """Write the records that the promotion of this cluster could not."""
        claim = topology.role.promotion
        is_given_up = topology.role.state == "frozen" or topology.role.is_stopped_by_hand
        is_owed = claim is not None and claim.stops and claim.untold and not is_given_up
        if is_owed and time.monotonic() >= self._tell_at:
            self._tell_at = time.monotonic() + TELL_INTERVAL_S
            result = write_pending_records(self._site, topology, self._location)
            if not result.untold:
                self._site.report(notice="The source becomes read-only once its `backup follow` reads the location.")
            self.warn(" ".join(result.problems))

    def read_location(self, topology: Topology) -> None:
        source = self._source = self._source or StandbySource(self._site.cluster, self._location)
        own_id, ends = cluster_id_of(topology), source.read_ends()
        if {end.cluster_id for end in ends} == {own_id}:
            self.warn(f"{source.where} has the changes of this very cluster. Pass the location of the other site.")
        for cluster_id in sorted({end.cluster_id for end in ends} - {"", own_id}):  # 0.8.0 names no cluster
            other = self._update(source, own_id, cluster_id, [end for end in ends if end.cluster_id == cluster_id])
            if other is None:
                self._note_missing_role(source, cluster_id, ends)
            else:
                self._warn_at.pop(cluster_id, None)
                role = (now := self._site.cluster.topology()).role
                self._heed_promotion(source, role, own_id, cluster_id, other.role)
                self._note_state(now, cluster_id, other)
                self._note_third_site(role, own_id, cluster_id, other)
                self._read_siblings(source, role, own_id, cluster_id)

    def _update(self, source: StandbySource, own_id: str, cluster_id: str, ends: list[SeriesEnd]) -> _OtherSite | None:
        """None: no restore point with its newest role has arrived."""
        changes, last_ms = max(end.role_changes for end in ends), frozenset(end.last_ms for end in ends)
        other = self._others.get(cluster_id)
        now, data_ms = time.monotonic(), max(end.data_ms for end in ends)
        is_due = (
            other is not None
            and other.role.follows not in ("", own_id)
            and now > other.fetched_at + UPSTREAM_INTERVAL_S
        )
        series = frozenset(end.stored.series for end in ends)
        if other is None or other.role.changes != changes or is_due or not (changes or series <= other.series):
            newest = sorted((end for end in ends if end.role_changes == changes), key=lambda end: -end.last_ms)
            if (point := self._fetch_role(source, newest)) is None:
                return None
            other = self._others[cluster_id] = _OtherSite(
                point.role or RecordedRole(),
                last_ms,
                data_ms,
                now,
                int(other is not None),
                term=point.term,
                series=series,
            )
        other.new_moments += bool(last_ms - other.last_ms)
        other.has_new_data = data_ms != other.data_ms
        other.last_ms, other.data_ms = last_ms, data_ms
        return other

    def _fetch_role(self, source: StandbySource, newest: list[SeriesEnd]) -> RestorePoint | None:
        """Return a restore point with the newest role.

        In a location that lags, the newest restore points may never be there. An earlier one with the same role will
        do.
        """
        outdated = []
        try:
            for end in newest:
                with suppress(MissingObject):
                    if (arrived := source.arrived(end, LATE_PAUSE_MAX_S)) is not None:
                        point = source.point(arrived.name)
                        role = point.role or RecordedRole()
                        if arrived == end or role.changes == end.role_changes:
                            return point
                        outdated.append(arrived.name)
            source.raise_damage(newest)
            return None
        finally:
            source.end_round(outdated)  # the next round would read them again

    def _note_missing_role(self, source: StandbySource, cluster_id: str, ends: list[SeriesEnd]) -> None:
        if max(ends, key=lambda end: number_of(end.stored.series)).cluster_id != cluster_id:
            return  # another cluster uses the location now, and the restore points of this one may have been pruned
        now = time.monotonic()
        if now >= self._warn_at.setdefault(cluster_id, now + LATE_WARNING_S):
            self._warn_at[cluster_id] = inf
            self._site.report(
                warning=f"This command would not notice a promotion of cluster {cluster_id}: "
                f"its newest moments have not arrived in {source.where}. "
                "Check that `backup follow` runs there, and the replication of the location if it has one."
            )

    def _heed_promotion(
        self, source: StandbySource, role: RoleDocument, own_id: str, cluster_id: str, theirs: RecordedRole
    ) -> None:
        claim = theirs.promotion
        origin = None if claim is None else claim.origin(own_id)
        is_given_up = theirs.state == "frozen" or (theirs.state == "superseded" and not theirs.successor)
        if claim is None or origin is None or is_given_up or claim.id in role.settled:
            return
        record = PromotionRecord.of_claim(claim, cluster_id, origin)
        if is_withdrawn(source.objects, record):
            forget_withdrawn(self._site.cluster, role, [record])
        elif warning := heed(self._site.cluster, role, record, b"", stops=claim.stops):
            self.warn(warning)

    def _note_state(self, topology: Topology, cluster_id: str, other: _OtherSite) -> None:
        """Only new restore points count: the last ones of a lost site show it writable forever."""
        role, own_id = topology.role, cluster_id_of(topology)
        theirs, known = other.role, [each for each in role.current_rivals if each.cluster_id == cluster_id]
        if other.new_moments < (WRITABLE_MOMENTS if theirs.is_serving else 1):
            return
        for rival in known:
            if rival.is_writable != theirs.is_serving:
                if role.is_writable and not theirs.is_serving and theirs.term_min >= role.term_min:  # Y19
                    self._site.change_role(lambda now: role_changes.raise_term(now, term_above(theirs.term_min)))
                note_rival(self._site.cluster, replace(rival, is_writable=theirs.is_serving, is_dismissed=False))
        is_related = cluster_id in role.ancestors or own_id in theirs.ancestors
        is_related |= _is_rebuilt_beside(highest_term(topology), role.ancestors, theirs.ancestors)
        is_related |= _is_rebuilt_beside(other.term, theirs.ancestors, role.ancestors)
        if theirs.is_serving and role.is_writable and is_related and not (known or role.is_rehearsal):
            note_rival(self._site.cluster, Rival(cluster_id, SEEN))
            self.warn(f"Cluster {cluster_id} takes writes too. See `shardkv cluster status`.")
        claim = role.promotion
        if claim is not None and not theirs.is_serving:
            is_told = own_id in (theirs.follows, theirs.successor)
            if claim.with_stopped(cluster_id, is_told=is_told) != claim:
                change = self._site.cluster.change
                change("note_stopped_source", source=cluster_id, promotion=claim.id, is_told=is_told)

    def _note_third_site(self, role: RoleDocument, own_id: str, cluster_id: str, other: _OtherSite) -> None:
        """A source that this cluster has replaced may have handed its writes to a third site before it was told."""
        upstream = other.role.upstream
        if upstream is None or not (upstream.origins and other.has_new_data and cluster_id in role.ancestors):
            return
        third, is_writable = upstream.origins[-1].cluster_id, upstream.state == "writable"
        known = [each for each in role.current_rivals if each.cluster_id == third]
        if (
            is_writable
            and role.is_writable
            and not known
            and own_id not in [each.cluster_id for each in upstream.origins]
        ):
            note_rival(self._site.cluster, Rival(third, SEEN))
            self.warn(f"Cluster {third} takes writes too. See `shardkv cluster status`.")
        for rival in known:
            if rival.evidence in (SEEN, SIBLING) and rival.is_writable != is_writable:
                note_rival(self._site.cluster, replace(rival, is_writable=is_writable, is_dismissed=False))

    def _read_siblings(self, source: StandbySource, role: RoleDocument, own_id: str, cluster_id: str) -> None:
        """Notice other standbys of the same source that are promoted, or become standbys again."""
        origin = None if role.promotion is None else role.promotion.origin(cluster_id)
        if origin is not None:
            records = self._records.setdefault(cluster_id, PromotionRecords(source.objects, cluster_id))
            records.refresh()
            past = Upstream(ancestors=role.ancestors, taken_over=role.taken_over)
            siblings = siblings_in(records.standing, own_id, origin, past)
            note_siblings(self._site, siblings, role.settled)
            forget_withdrawn(self._site.cluster, role, records.withdrawn)

    def warn(self, warning: str) -> None:
        """Report a warning, unless it was among the last ones."""
        if warning and warning not in self._warnings:
            self._warnings.append(warning)
            self._site.report(warning=warning)


def _is_rebuilt_beside(term: int, ancestors: list[str], other_ancestors: list[str]) -> bool:
    """Return whether a site was restored from another cluster's backup, while the other site has taken over.

    Without a promotion, only such a restore makes the terms jump that far. An empty cluster that waits to become a
    standby is no rival.
    """
    return term >= FOREIGN_TERM_GAP and not ancestors and bool(other_ancestors)
