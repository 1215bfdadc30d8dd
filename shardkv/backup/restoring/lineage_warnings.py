"""Warns if a restore brings back a cluster that another one has replaced, or takes the backup of a copy."""

from collections.abc import Iterator

from shardkv.backup.location.changes_format import RecordedRole
from shardkv.backup.location.promotions import PromotionRecord, PromotionRecords
from shardkv.backup.restoring.choice import Choice, own_id
from shardkv.backup.restoring.states import SavedStates
from shardkv.errors import StorageError
from shardkv.topology.promotion_lineage import is_taken_over
from shardkv.topology.role import RoleDocument
from shardkv.topology.start_history import all_starts, kinship
from shardkv.topology.view import Topology


def other_sites(choice: Choice, topology: Topology) -> Iterator[str]:
    """Yield the warnings. A problem with the records must not prevent a restore."""
    backups = {state.backup.id: state.backup for state in choice.states}
    if not backups:
        return
    cluster_id, starts = choice.states[0].backup.cluster_id, all_starts(topology)
    for id, backup in sorted(backups.items()):
        if cluster_id == own_id(topology) and kinship(backup.starts, starts) == "forked":
            yield (
                f"Backup {id} has this cluster's id, but another history: it is that of a clone, or this cluster has "
                "been put back to a snapshot from before it."
            )
    if cluster_id in topology.role.ancestors:  # this cluster is a successor itself
        return
    try:
        successors = _successors(choice.saved, cluster_id, topology.role) - {own_id(topology)}
    except StorageError as error:
        yield f"A standby may have been promoted in the place of cluster {cluster_id}. {error.message}"
        return
    for successor in sorted(successors):
        yield (
            f"Cluster {successor} was promoted in the place of cluster {cluster_id}, whose data this is, and may have "
            "later writes. If it still runs, keep programs away from this cluster, or make this one its standby with "
            "`shardkv standby create LOCATION --replace`."
        )


def _successors(saved: SavedStates, cluster_id: str, own: RoleDocument) -> set[str]:
    records = PromotionRecords(saved.repository.objects, cluster_id)
    records.refresh(lists=True)
    if not records.standing:
        return set()
    points = [window.points[-1] for window in saved.windows_of(cluster_id)]
    point = saved.changes.header(max(points, key=lambda stored: stored.taken_ms)).point if points else None
    last = (point and point.role) or RecordedRole()
    return {each.standby for each in records.standing if not _has_ended(each, last, own)}


def _has_ended(record: PromotionRecord, last: RecordedRole, own: RoleDocument) -> bool:
    """`last`: the last stored role of the record's source. While that is a standby, its successor still stands."""
    roles: list[RecordedRole | RoleDocument] = [own] if last.follows else [own, last]
    if not record.id:
        return last.is_serving and last.changes > record.changes + 1
    return any(
        record.id in role.settled or is_taken_over(role.taken_over, record.standby, record.term) for role in roles
    )
