"""`standby create`: makes a cluster a standby. Rule Y14 says which clusters it refuses to delete."""

from __future__ import annotations

import time
from contextlib import closing

from shardkv.backup.cut import caches_of, saved_keyspaces
from shardkv.backup.following.series_writer import cluster_id_of
from shardkv.backup.location.changes_format import MarkedRole
from shardkv.backup.location.repository import Location
from shardkv.errors import InvalidArgument
from shardkv.standby.source import LastMarks, StandbySource
from shardkv.standby.telling import withdraw_claim, withdraw_from
from shardkv.standby.writer import SiteAccess, SoleWriter, new_keyspace_name
from shardkv.topology import role_changes
from shardkv.topology.role import RoleDocument
from shardkv.topology.succession import is_taken_over

MARK_POLL_S = 0.2
NEW_MARKS = 2
"""The first new mark may be from before `follow` has read the record of a promotion."""


def create(
    site: SiteAccess, location: Location, *, replaces: bool, source_id: str = "", accepts_no_writable: bool = False
) -> str:
    """Return the id of the source."""
    topology = site.cluster.topology()
    seen, own_id = topology.role, cluster_id_of(topology)
    source = StandbySource(site.cluster, location, source_id)
    marks = source.last_marks()
    _check_source(source, marks, own_id)
    if seen.is_standby and seen.peer == source.cluster_id and not replaces:
        return source.cluster_id

    def freeze(role: RoleDocument) -> RoleDocument:
        """`run` and `follow` change the role too, so each attempt repeats the checks."""
        nonlocal marks
        role_changes.check_same_time(role, seen)
        marks = source.last_marks()
        _check_no_circle(source, marks.role, role, own_id)
        if not replaces:
            _check_empty(site)
        elif not accepts_no_writable:
            _check_no_own_rehearsal(source, marks.role, role, own_id)
            if _has_taken_over(role):
                marks = _wait_for_writable_source(site, source, role)
                _check_no_circle(source, marks.role, role, own_id)  # the writable site may be this one
        has_all_users = _has_served(role) and own_id in marks.role.ancestors  # its successor got them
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
        _withdraw(site, source, marks.role, before, own_id)
        writer.drop_stagings()
        for name in _keyspaces(site):  # also the empty ones, whose readers would find keys missing
            writer.drop_keyspace(name)
        writer.change_role(lambda role: role_changes.become_standby(role, has_served=replaces and _has_served(before)))
    site.confirm_role()
    return source.cluster_id


def _has_served(role: RoleDocument) -> bool:
    return role.state in ("writable", "superseded") and not role.is_rehearsal


def _check_source(source: StandbySource, marks: LastMarks, own_id: str) -> None:
    if source.cluster_id == own_id:
        hint = "Run this command on the other cluster."
        raise InvalidArgument(f"{source.where} has the changes of this very cluster.", hint=hint)
    if marks.newest.role is None:
        hint = "Upgrade it at the source, and start it again."
        raise InvalidArgument(f"A `backup follow` without standbys has written {source.where}.", hint=hint)


def _check_no_circle(source: StandbySource, theirs: MarkedRole, ours: RoleDocument, own_id: str) -> None:
    """Each would delete the keyspaces that the other lacks."""
    further = [] if theirs.upstream is None else [each.cluster_id for each in theirs.upstream.origins]
    if own_id in (theirs.follows, *further):
        hint = "Run this command on the other cluster. To exchange the roles, use `standby switch` there."
        if not ours.is_writable:
            hint = "Finish the promotion or switch there, and wait until its `backup follow` has stored a moment."
        raise InvalidArgument(f"{source.where} has the changes of this cluster's own standby.", hint=hint)


def _check_no_own_rehearsal(source: StandbySource, theirs: MarkedRole, ours: RoleDocument, own_id: str) -> None:
    """The command that ends a rehearsal must not delete its source, if it is typed at the wrong site."""
    if theirs.is_rehearsal and own_id in theirs.taken_over and ours.may_be_superseded and not ours.is_rehearsal:
        raise InvalidArgument(
            f"{source.where} has the changes of a rehearsal of this very cluster. Deleting this one would leave no "
            "site for its programs. Nothing was changed.",
            hint=f"To end the rehearsal, run this command on cluster {source.cluster_id}, with the location of this "
            "one. To delete this cluster's data anyway, pass --accept-no-writable-site.",
        )


def _has_taken_over(role: RoleDocument) -> bool:
    """Whether it has taken another site's place, and none has taken its own."""
    return role.may_be_superseded and bool(role.ancestors) and not role.is_rehearsal


def _wait_for_writable_source(site: SiteAccess, source: StandbySource, ours: RoleDocument) -> LastMarks:
    """Return new marks that show a writable site. Raises InvalidArgument."""
    site.report(notice=f"Waiting for a new moment of cluster {source.cluster_id}, to see whether it takes writes.")
    end = time.monotonic() + site.cluster.timeout_s
    marks, new_marks = source.last_marks(), 0
    while new_marks < NEW_MARKS and marks.role.state and time.monotonic() < end:
        time.sleep(MARK_POLL_S)
        earlier, marks = marks, source.last_marks()
        new_marks += marks.taken_ms != earlier.taken_ms
        if new_marks and ours.promotion is not None and ours.promotion.id in marks.role.settled:
            new_marks = NEW_MARKS  # the record cannot stop it any more
    theirs = marks.role  # if the source is a standby itself, its first source counts
    is_writable = theirs.is_serving or (theirs.upstream is not None and theirs.upstream.state == "writable")
    if new_marks >= NEW_MARKS and is_writable:
        return marks
    problem = f"cluster {source.cluster_id} takes no writes"
    hint = (
        "To make that cluster the standby, run this command there, with the location of this one. To undo a mistaken "
        "promotion, first run `shardkv standby promote --accept-two-writable-sites` there."
    )
    if not theirs.state:
        problem = f"the `backup follow` of cluster {source.cluster_id} is too old to show whether that takes writes"
        hint = "Upgrade it, or check that with `shardkv cluster status` there."
    elif is_writable:
        problem = f"{source.where} gets no new moments of cluster {source.cluster_id}"
        hint = "If that cluster takes writes, start its `backup follow`. --timeout must be twice its --every, or more."
    raise InvalidArgument(
        f"This cluster has taken over, and {problem}. Deleting it could leave no site writable. Nothing was changed.",
        hint=f"{hint} To delete this cluster's data anyway, pass --accept-no-writable-site.",
    )


def _withdraw(site: SiteAccess, source: StandbySource, theirs: MarkedRole, ours: RoleDocument, own_id: str) -> None:
    """A promotion stands if the new source continues it."""
    taken_over = theirs.taken_over if theirs.upstream is None else theirs.upstream.taken_over
    withdraw_from(source.objects, source.cluster_id, own_id, taken_over)
    claim = ours.promotion
    if claim is not None and not is_taken_over(taken_over, own_id, claim.term):
        for warning in withdraw_claim(own_id, claim, ours.followed_into, source.location):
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
