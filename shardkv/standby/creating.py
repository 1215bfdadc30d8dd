"""`standby create` makes a cluster a standby, and `standby cancel` undoes that before the first copy is complete."""

from contextlib import closing

from shardkv.backup.consistent_snapshot import caches_of, saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.changes_format import RecordedRole
from shardkv.backup.location.repository import Location
from shardkv.control.state.keyspaces import DEFAULT_KEYSPACE
from shardkv.errors import InvalidArgument
from shardkv.standby.overwrite_check import OverwriteCheck
from shardkv.standby.positions import POSITIONS_ROW, Positions
from shardkv.standby.promotion import unconfirmed
from shardkv.standby.promotion_records import withdraw_claim, withdraw_from
from shardkv.standby.results import SiteChange
from shardkv.standby.source import LastPoints, StandbySource
from shardkv.standby.writer import SiteAccess, SoleWriter, displacing, new_keyspace_name
from shardkv.topology import role_changes
from shardkv.topology.promotion_lineage import is_taken_over
from shardkv.topology.role import RoleDocument


def create(
    site: SiteAccess, location: Location, *, replaces: bool, source_id: str = "", accepts_no_writable: bool = False
) -> str:
    """Return the id of the source."""
    topology = site.cluster.topology()
    seen, own_id = topology.role, cluster_id_of(topology)
    source = StandbySource(site.cluster, location, source_id)
    points = source.last_points()
    _check_source(source, points, own_id)
    if seen.is_standby and seen.peer == source.cluster_id and not replaces:
        return source.cluster_id

    def freeze(role: RoleDocument) -> RoleDocument:
        """`run` and `follow` change the role too, so each attempt repeats the checks."""
        nonlocal points
        role_changes.check_same_time(role, seen)
        check = OverwriteCheck(site, source, role, own_id)
        check.check_no_circle()
        if not replaces:
            _check_empty(site)
        elif not accepts_no_writable:
            check.check_deletion()
        points = check.points
        has_all_users = _has_served(role) and own_id in points.role.ancestors  # its successor got them
        users = sorted(topology.users) if has_all_users else role.users
        return role_changes.freeze_to_follow(role, source.cluster_id, source.where, new_keyspace_name(), users)

    with closing(SoleWriter(site, freeze)) as writer:
        before = writer.role_before
        writer.start()
        try:
            if not replaces:
                _check_empty(site)  # a program may have written since the first look
        except InvalidArgument:
            writer.change_role(lambda role: role_changes.cancel_freeze(role, before))
            raise
        _withdraw(site, source, points.role, before, own_id)
        writer.drop_stagings()
        for name in _keyspaces(site):  # also the empty ones, whose readers would find keys missing
            writer.drop_keyspace(name)
        writer.change_role(lambda role: role_changes.become_standby(role, has_served=replaces and _has_served(before)))
    site.confirm_role()
    return source.cluster_id


def _has_served(role: RoleDocument) -> bool:
    return role.state in ("writable", "superseded") and not role.is_rehearsal


def _check_source(source: StandbySource, points: LastPoints, own_id: str) -> None:
    if source.cluster_id == own_id:
        hint = "Run this command on the other cluster."
        raise InvalidArgument(f"{source.where} has the changes of this very cluster.", hint=hint)
    if points.newest.role is None:
        hint = "Upgrade it at the source, and start it again."
        raise InvalidArgument(f"A `backup follow` without standbys has written {source.where}.", hint=hint)


def _withdraw(site: SiteAccess, source: StandbySource, theirs: RecordedRole, ours: RoleDocument, own_id: str) -> None:
    """A promotion stands if the new source continues it."""
    taken_over = theirs.taken_over if theirs.upstream is None else theirs.upstream.taken_over
    withdraw_from(source.objects, source.cluster_id, own_id, taken_over)
    claim = ours.promotion
    if claim is not None and not is_taken_over(taken_over, own_id, claim.term):
        for warning in withdraw_claim(own_id, claim, ours.promotion_locations, source.location):
            site.report(warning=warning)


def _keyspaces(site: SiteAccess) -> list[str]:
    topology = site.cluster.topology()
    return [*saved_keyspaces(topology), *caches_of(topology)]


def _check_empty(site: SiteAccess) -> None:
    for name in _keyspaces(site):
        with site.client(name) as db:
            if list(db.scan(keys_only=True, limit=1)):
                hint = "Check that this is the right cluster. To delete all its data, pass --replace."
                raise InvalidArgument(f"A standby must start empty, but keyspace {name!r} has data.", hint=hint)


def cancel(site: SiteAccess) -> SiteChange:
    """Make a standby without a complete copy an ordinary cluster. It deletes no keyspace, and tells no other site."""
    topology = site.cluster.topology()
    seen, own_id = topology.role, cluster_id_of(topology)
    if seen.is_writable and not seen.is_rehearsal:
        return SiteChange(own_id, is_changed=False)
    _check_incomplete(site, seen)  # first, so that a refusal does not disturb the applier
    with closing(displacing(site, seen)) as writer:
        writer.start()
        _check_incomplete(site, seen)
        writer.drop_stagings()
        topology, copied = site.cluster.topology(), _keyspaces(site)
        if DEFAULT_KEYSPACE not in topology.keyspace_documents and (first := topology.cluster) is not None:
            shape = {"shards": first.shards} if first.partition == "hash" or not first.split_at else {}
            split = {} if shape else {"split_at": first.split_at}
            writer.cluster.change("create_keyspace", name=DEFAULT_KEYSPACE, partition=first.partition, **shape, **split)
        writer.change_role(role_changes.cancel_standby)
    warnings = [
        f"It keeps these {what}, which it has copied from cluster {seen.peer}: {', '.join(names)}."
        for what, names in (("keyspaces", copied), ("users", writer.role_before.users))
        if names
    ]
    if seen.was_source:
        warnings.append("Programs may still know this cluster, and can write to it unless a promotion stops it.")
    problems = [*unconfirmed(site)]
    return SiteChange(own_id, is_changed=True, warnings=[*warnings, *problems], problems=problems)


def _check_incomplete(site: SiteAccess, role: RoleDocument) -> None:
    if not role.is_standby or role.is_rehearsal:
        raise InvalidArgument(
            "This cluster is no standby without a complete copy. Nothing was changed.",
            hint="`shardkv cluster status` names the command that lets it take writes.",
        )
    if Positions.decode(site.read_row(role, POSITIONS_ROW)).is_complete:
        raise InvalidArgument(
            f"This standby has a complete copy of cluster {role.peer}. Nothing was changed.",
            hint="To take writes here and leave that cluster alone, run `shardkv standby promote --rehearsal`. To "
            "take its place, run `shardkv standby promote`.",
        )
