"""Decides whether the restore points of a source still continue the data that a standby has (Y18 and Y20). Pure."""

from shardkv.backup.location.changes_format import RecordedRole
from shardkv.standby.positions import Positions
from shardkv.standby.source import LastPoints, stored_as
from shardkv.topology.role import RoleDocument
from shardkv.topology.start_history import kinship


def reason_to_pause(positions: Positions, points: LastPoints, role: RoleDocument, own_id: str) -> str:
    """Return a sentence that says why the standby must keep its data. Empty: it can apply these restore points."""
    if not positions.source_ms:
        return ""
    if any(each.is_undone for each in positions.keyspaces.values()):
        return (
            f"Its source, cluster {role.peer}, lacks changes that it has had: it was put back to a snapshot, or all "
            "replicas of a shard have lost their last writes."
        )
    history = kinship(positions.starts, points.starts)
    if history == "forked":
        return (
            f"Its source, cluster {role.peer}, has another history now: it was put back to a snapshot, or is a clone."
        )
    if history == "unknown" and not _continues_a_series(positions, points):
        return f"Its source, cluster {role.peer}, has started over, and its nodes do not show whether it was put back."
    before, now = positions.source_role, points.role
    if now.follows == own_id and before.follows != own_id and not role.is_switching:
        return f"Its source, cluster {role.peer}, has been made a standby of this cluster."
    if _is_unrelated(before, now, role.peer):
        return f"Its source, cluster {role.peer}, has been emptied, and has other data now."
    return ""


def _continues_a_series(positions: Positions, points: LastPoints) -> bool:
    """Return whether the source continues a series that the standby has. Then `follow` has had the proof (F17)."""
    reached = {stored_as(each.point).series for each in positions.keyspaces.values() if each.point}
    ends = [end for end in points.ends.values() if end.stored.series in reached]
    return any(end.last_ms >= points.newest_end.stored.taken_ms for end in ends)


def _is_unrelated(before: RecordedRole, now: RecordedRole, source: str) -> bool:
    """Return whether the source's data stems from none of the clusters that its earlier data stemmed from."""
    if not (_names_its_forebears(before) and _names_its_forebears(now)):
        return False
    if not now.follows and now.emptied <= before.emptied:
        return False
    had = {*before.forebears, *before.tested, *(() if before.follows else [source])}
    has = {*now.forebears, *(now.taken_over if now.is_rehearsal else ())}
    return had.isdisjoint(has)


def _names_its_forebears(role: RecordedRole) -> bool:
    """The restore points of 0.8.0 do not, nor those of a standby before its applier has read a restore point."""
    return bool(role.state) and not (role.follows and not role.forebears)
