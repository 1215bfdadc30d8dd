"""Decides whether `standby create` may make a cluster follow another one, and delete its data for that (Y14)."""

import time

from shardkv.backup.location.changes_format import RecordedRole
from shardkv.errors import InvalidArgument
from shardkv.standby.source import LastPoints, StandbySource
from shardkv.standby.writer import SiteAccess
from shardkv.topology.role import RoleDocument

POINT_POLL_S = 0.2
NEW_POINTS = 2
"""The first new restore point may be from before `follow` has read the record of a promotion."""
_ANYWAY = "To delete this cluster's data anyway, pass --accept-no-writable-site."


class OverwriteCheck:
    """Each check raises InvalidArgument. `points`: the newest ones that they have read."""

    def __init__(self, site: SiteAccess, source: StandbySource, ours: RoleDocument, own_id: str) -> None:
        self._site = site
        self._source = source
        self._ours = ours
        self._own_id = own_id
        self.points = source.last_points()
        self._are_fresh = False
        """Whether the source was seen to store them."""

    def check_no_circle(self) -> None:
        """Each would delete the keyspaces that the other lacks. Old restore points give no advice: roles change."""
        if self._is_own_standby():
            self._wait_for_fresh_points(min(self.points.stands_s, self._site.cluster.timeout_s))
        if not self._is_own_standby():
            return
        hint = "Run this command on the other cluster. To exchange the roles, use `standby switch` there."
        if not self._are_fresh:
            hint = (
                "Its last moment may be outdated. Check the roles with `shardkv cluster status` at both sites, and "
                "that `backup follow` runs there."
            )
        elif not self._ours.is_writable or self._ours.is_rehearsal:
            hint = "Finish the promotion or switch there, and wait until its `backup follow` has stored a moment."
        raise InvalidArgument(f"{self._source.where} has the changes of this cluster's own standby.", hint=hint)

    def _is_own_standby(self) -> bool:
        theirs = self.points.role
        further = [] if theirs.upstream is None else [each.cluster_id for each in theirs.upstream.origins]
        return self._own_id in (theirs.follows, *further)

    def check_deletion(self) -> None:
        """Refuse to delete a cluster that may be the only one for its programs."""
        ours = self._ours
        if ours.is_rehearsal or not ours.may_be_superseded:
            return
        self._check_no_own_rehearsal()
        if ours.ancestors:
            self._wait_for_writable_source("This cluster has taken over")
        elif ours.is_writable and self._site.status().followed is not None:
            self._check_followed_source()
        self.check_no_circle()  # the writable site may be this one
        self._check_no_own_rehearsal()

    def _check_followed_source(self) -> None:
        """Require new points of the other cluster. Old ones do not show if it has become a standby of this one."""
        self._wait_for_fresh_points(self._site.cluster.timeout_s)
        if not self._are_fresh:
            raise InvalidArgument(
                f"This cluster takes writes, and `backup follow` stores them. But {self._source.where} gets no new "
                f"moments of cluster {self._source.cluster_id}, which may be its own standby. Nothing was changed.",
                hint="Check that this is the cluster to delete. If so, start `backup follow` at the other one. "
                f"--timeout must be longer than its --every. {_ANYWAY}",
            )
        self.check_no_circle()
        if self._own_id in self.points.role.forebears:
            self._wait_for_writable_source("This cluster takes writes")

    def _check_no_own_rehearsal(self) -> None:
        """The command that ends a rehearsal must not delete its source, if it is typed at the wrong site."""
        theirs, source = self.points.role, self._source
        if self._own_id not in theirs.tested:
            return
        what = "a rehearsal" if theirs.is_rehearsal else "a cluster with the data of a rehearsal"
        raise InvalidArgument(
            f"{source.where} has the changes of {what} of this very cluster. Deleting this one would leave no "
            "site for its programs. Nothing was changed.",
            hint=f"To end the rehearsal, run this command on cluster {source.cluster_id}, with the location of this "
            f"one. {_ANYWAY}",
        )

    def _report_wait(self) -> None:
        notice = f"Waiting for a new moment of cluster {self._source.cluster_id}, to see whether it takes writes."
        self._site.report(notice=notice)

    def _wait_for_fresh_points(self, seconds: float) -> None:
        if not self._are_fresh:
            self._report_wait()
        first, end = _times_of(self.points), time.monotonic() + seconds
        while not self._are_fresh and time.monotonic() < end:
            time.sleep(POINT_POLL_S)
            self.points = self._source.last_points()
            self._are_fresh = bool(_times_of(self.points) - first)

    def _wait_for_writable_source(self, reason: str) -> None:
        """`reason`: why this cluster needs one."""
        source, promotion = self._source, self._ours.promotion
        self._report_wait()
        end = time.monotonic() + self._site.cluster.timeout_s
        # Without a promotion of this cluster, a fresh restore point of the writable site itself is enough.
        is_shown = self._are_fresh and not self._ours.ancestors and self.points.role.is_serving
        new_points = NEW_POINTS if is_shown else 0
        while new_points < NEW_POINTS and self.points.role.state and time.monotonic() < end:
            time.sleep(POINT_POLL_S)
            earlier, self.points = self.points, source.last_points()
            new_points += self.points.taken_ms != earlier.taken_ms
            if new_points and promotion is not None and promotion.id in self.points.role.settled:
                new_points = NEW_POINTS  # the record cannot stop it any more
        self._are_fresh |= bool(new_points)
        theirs = self.points.role
        if new_points >= NEW_POINTS and _has_writable_site(theirs):
            return
        problem = f"cluster {source.cluster_id} takes no writes"
        hint = (
            "To make that cluster the standby, run this command there, with the location of this one. To undo a "
            "mistaken promotion, first run `shardkv standby promote --accept-two-writable-sites` there."
        )
        if not theirs.state:
            problem = f"the `backup follow` of cluster {source.cluster_id} is too old to show whether that takes writes"
            hint = "Upgrade it, or check that with `shardkv cluster status` there."
        elif _has_writable_site(theirs) or not self._are_fresh:
            problem = f"{source.where} gets no new moments of cluster {source.cluster_id}"
            hint = (
                "If that cluster takes writes, start its `backup follow`. --timeout must be twice its --every, or more."
            )
        raise InvalidArgument(
            f"{reason}, and {problem}. Deleting it could leave no site writable. Nothing was changed.",
            hint=f"{hint} {_ANYWAY}",
        )


def _has_writable_site(role: RecordedRole) -> bool:
    """If the cluster is a standby itself, its first source counts."""
    return role.is_serving or (role.upstream is not None and role.upstream.state == "writable")


def _times_of(points: LastPoints) -> set[int]:
    return {end.last_ms for end in points.ends.values()}
