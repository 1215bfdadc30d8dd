"""The commands with which an operator stops the writes of a cluster, allows them again, and dismisses warnings."""

from msgspec.structs import replace

from shardkv.backup.following.promotion_watch import note_rival
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.promotions import PromotionRecords
from shardkv.control.recovery.terms import highest_term, term_above
from shardkv.standby.promotion import unconfirmed
from shardkv.standby.promotion_records import LOCATION_ERRORS, open_other
from shardkv.standby.results import Promotion, SiteChange
from shardkv.standby.writer import SiteAccess
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import SUCCESSOR, Rival
from shardkv.topology.role import RoleDocument


def stop_writes(site: SiteAccess) -> SiteChange:
    own_id = cluster_id_of(site.cluster.topology())
    change = site.change_role(role_changes.stop_by_hand)
    site.confirm_role()
    claim = change.before.promotion
    told = (
        []
        if claim is None or claim.is_switch
        else [each.cluster_id for each in claim.origins if each.cluster_id not in claim.untold]
    )
    warnings = [
        f"The promotion of this cluster still stops cluster {each}. If that is to take the writes, and is read-only, "
        "run `shardkv standby promote --accept-two-writable-sites` there."
        for each in told
    ]
    return SiteChange(own_id, change.is_stored, warnings)


def resume_writes(site: SiteAccess) -> SiteChange:
    own_id = cluster_id_of(site.cluster.topology())
    change = site.change_role(role_changes.resume)
    others = sorted({each.cluster_id for each in change.before.current_rivals if each.is_writable})
    problems = [*unconfirmed(site)]
    return SiteChange(own_id, change.is_stored, [*_two_sites(others), *problems], problems)


def reopen(site: SiteAccess) -> Promotion:
    """Make a cluster writable whose standby was promoted, or that an interrupted command has left frozen."""
    topology = site.cluster.topology()
    seen, own_id = topology.role, cluster_id_of(topology)
    role_changes.check_reopening(seen)
    for rival in _unread_promotions(seen, own_id):
        note_rival(site.cluster, rival)
    own_term = highest_term(topology)
    site.cluster.limit.lift()  # the caller must learn that the cluster takes writes
    role = site.change_role(lambda role: role_changes.reopen(role, seen, _term_above_rivals(role, own_term))).before
    accepted = role_changes.accepted_by_reopening(role)
    others = sorted({role.peer, *(each.cluster_id for each in accepted)} - {"", role.rehearsed_source})
    problems = [*unconfirmed(site)]
    warnings = [*_two_sites(others), *problems]
    return Promotion(own_id, role.peer, 0, source_is_told=False, warnings=warnings, problems=problems)


def _term_above_rivals(role: RoleDocument, own_term: int) -> int:
    """Return a term above those of the promotions that a cluster knows of (Y19). 0: there is none.

    0.8.0 has not recorded the term of a promotion, but has taken it from this cluster's restore points.
    """
    terms = [each.term or term_above(own_term) for each in role.current_rivals]
    is_stopped_by_0_8_0 = role.state == "superseded" and role.peer and not terms
    return term_above(term_above(own_term) if is_stopped_by_0_8_0 else max(terms, default=0))


def _unread_promotions(role: RoleDocument, own_id: str) -> list[Rival]:
    """Return those that `follow` has not noted yet. One that this misses stops the cluster again, which is safe."""
    found: dict[tuple[str, str], Rival] = {}
    for address in role.followed_into:
        try:
            records = PromotionRecords(open_other(address, None), own_id)
            records.refresh()
        except LOCATION_ERRORS:
            continue
        rivals = (Rival(each.standby, SUCCESSOR, each.id, each.term) for each in records.standing if each.id)
        found |= {each.key: each for each in rivals if each.promotion not in role.settled}
    known = {each.key for each in role.rivals}
    return [rival for key, rival in found.items() if key not in known]


def _two_sites(others: list[str]) -> list[str]:
    return [f"Cluster {each} may take writes too, and nothing merges them." for each in others]


def dismiss(site: SiteAccess) -> SiteChange:
    """End the warnings about other sites. A standby also accepts the promotions that would stop it after a switch."""
    own_id = cluster_id_of(site.cluster.topology())
    change = site.change_role(role_changes.dismiss_sources)
    role = change.after
    rivals = [each for each in role.current_rivals if role.is_standby or not each.is_dismissed]
    term = term_above(max((each.term for each in rivals), default=0))
    site.change_role(lambda now: role_changes.raise_term(now, term))
    for rival in rivals:
        note_rival(site.cluster, replace(rival, is_dismissed=True), has_ended=role.is_standby)
    return SiteChange(own_id, bool(rivals) or change.is_stored)
