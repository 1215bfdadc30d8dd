"""The commands with which an operator stops the writes of a cluster, allows them again, and dismisses warnings."""

from __future__ import annotations

from msgspec.structs import replace

from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.following.successor import note_rival
from shardkv.backup.location.promotions import PromotionRecords
from shardkv.errors import ConditionFailed, InvalidArgument
from shardkv.standby.promotion import unconfirmed, writable
from shardkv.standby.results import Promotion, SiteChange
from shardkv.standby.telling import LOCATION_ERRORS, open_other
from shardkv.standby.writer import SiteAccess
from shardkv.topology.role import RoleDocument
from shardkv.topology.succession import IGNORED, SUCCESSOR, Rival


def stop_writes(site: SiteAccess) -> SiteChange:
    """A switch that has frozen the cluster ends too, or it could let it take writes again."""
    topology = site.cluster.topology()
    role = topology.role
    may_take_writes = role.is_writable or (role.state == "frozen" and role.is_switching)
    if may_take_writes:
        try:
            site.set_role(replace(role, state="superseded", peer="", writer=b"", is_switching=False))
        except ConditionFailed:  # `run` and `follow` change the role too
            return stop_writes(site)
    site.confirm_role()
    claim = role.promotion
    told = [] if claim is None else [each.cluster_id for each in claim.origins if each.cluster_id not in claim.untold]
    warnings = [
        f"The promotion of this cluster still stops cluster {each}. If that is to take the writes, and is read-only, "
        "run `shardkv standby promote --accept-two-writable-sites` there."
        for each in told
    ]
    return SiteChange(cluster_id_of(topology), may_take_writes, warnings)


def resume_writes(site: SiteAccess) -> SiteChange:
    """Undo `stop_writes`. That accepts no promotion."""
    topology = site.cluster.topology()
    role = topology.role
    if role.is_stopped_by_hand:
        site.set_role(writable(role))
    elif not role.is_writable:
        option = "" if role.is_standby else " --accept-two-writable-sites"
        hint = f"It was not stopped by hand. To take writes here, run `shardkv standby promote{option}`."
        raise InvalidArgument(role.refusal().message, hint=hint)
    others = sorted({each.cluster_id for each in role.current_rivals if each.is_writable})
    return SiteChange(cluster_id_of(topology), not role.is_writable, [*_two_sites(others), *unconfirmed(site)])


def reopen(site: SiteAccess) -> Promotion:
    """Make a cluster writable whose standby was promoted, or that an interrupted command has left frozen."""
    topology = site.cluster.topology()
    role, own_id = topology.role, cluster_id_of(topology)
    if role.is_writable or role.is_standby:
        what = "is a standby" if role.is_standby else "already takes writes"
        raise InvalidArgument(
            f"This cluster {what}.", hint="--accept-two-writable-sites is only for a read-only source."
        )
    for rival in _unread_promotions(role, own_id):
        note_rival(site.cluster, rival)
        role = replace(role, rivals=[*role.rivals, rival])
    accepted = [each for each in role.current_rivals if each.evidence in (SUCCESSOR, IGNORED)]
    opened = replace(writable(role), settled=[each.promotion for each in accepted if each.term])
    if role.state == "superseded" and role.peer not in ("", *(each.cluster_id for each in accepted)):
        opened = replace(opened, since=role.changes + 1)  # 0.8.0 has stopped it, and has not noted for which promotion
    else:
        opened = opened.with_new_since()
    site.set_role(opened)
    others = sorted({role.peer, *(each.cluster_id for each in accepted)} - {"", role.rehearsed_source})
    return Promotion(own_id, role.peer, 0, source_is_told=False, warnings=[*_two_sites(others), *unconfirmed(site)])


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
    topology = site.cluster.topology()
    role, claim = topology.role, topology.role.promotion
    has_sources = claim is not None and bool(claim.untold or claim.unseen) and not claim.is_dismissed
    if claim is not None and has_sources:
        try:
            site.set_role(replace(role, promotion=replace(claim, is_dismissed=True)))
        except ConditionFailed:  # `run` may just have told a source
            return dismiss(site)
    rivals = [each for each in role.current_rivals if role.is_standby or not each.is_dismissed]
    for rival in rivals:
        note_rival(site.cluster, replace(rival, is_dismissed=True), has_ended=role.is_standby)
    return SiteChange(cluster_id_of(topology), bool(rivals) or has_sources)
