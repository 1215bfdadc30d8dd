"""Decides whether `standby create` may make a cluster follow another one, and delete its data for that (Y14)."""

import time

from shardkv.backup.location.changes_format import MarkedRole
from shardkv.errors import InvalidArgument
from shardkv.standby.source import LastMarks, StandbySource
from shardkv.standby.writer import SiteAccess
from shardkv.topology.role import RoleDocument

MARK_POLL_S = 0.2
NEW_MARKS = 2
"""The first new mark may be from before `follow` has read the record of a promotion."""
_ANYWAY = "To delete this cluster's data anyway, pass --accept-no-writable-site."


class OverwriteCheck:
    """Each check raises InvalidArgument. `marks`: the newest ones that they have read."""

    def __init__(self, site: SiteAccess, source: StandbySource, ours: RoleDocument, own_id: str) -> None:
        self._site = site
        self._source = source
        self._ours = ours
        self._own_id = own_id
        self.marks = source.last_marks()
        self._are_fresh = False
        """Whether the source was seen to store them."""

    def check_no_circle(self) -> None:
        """Each would delete the keyspaces that the other lacks. Old marks give no advice: roles change."""
        if self._is_own_standby():
            self._wait_for_fresh_marks(min(self.marks.stands_s, self._site.cluster.timeout_s))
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
        theirs = self.marks.role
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
        """Require new marks of the other cluster. Old ones do not show if it has become a standby of this one."""
        self._wait_for_fresh_marks(self._site.cluster.timeout_s)
        if not self._are_fresh:
            raise InvalidArgument(
                f"This cluster takes writes, and `backup follow` stores them. But {self._source.where} gets no new "
                f"moments of cluster {self._source.cluster_id}, which may be its own standby. Nothing was changed.",
                hint="Check that this is the cluster to delete. If so, start `backup follow` at the other one. "
                f"--timeout must be longer than its --every. {_ANYWAY}",
            )
        self.check_no_circle()
        if self._own_id in self.marks.role.forebears:
            self._wait_for_writable_source("This cluster takes writes")

    def _check_no_own_rehearsal(self) -> None:
        """The command that ends a rehearsal must not delete its source, if it is typed at the wrong site."""
        theirs, source = self.marks.role, self._source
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

    def _wait_for_fresh_marks(self, seconds: float) -> None:
        if not self._are_fresh:
            self._report_wait()
        first, end = _times_of(self.marks), time.monotonic() + seconds
        while not self._are_fresh and time.monotonic() < end:
            time.sleep(MARK_POLL_S)
            self.marks = self._source.last_marks()
            self._are_fresh = bool(_times_of(self.marks) - first)

    def _wait_for_writable_source(self, reason: str) -> None:
        """`reason`: why this cluster needs one."""
        source, promotion = self._source, self._ours.promotion
        self._report_wait()
        end = time.monotonic() + self._site.cluster.timeout_s
        # Without a promotion of this cluster, a fresh mark of the writable site itself is enough.
        is_shown = self._are_fresh and not self._ours.ancestors and self.marks.role.is_serving
        new_marks = NEW_MARKS if is_shown else 0
        while new_marks < NEW_MARKS and self.marks.role.state and time.monotonic() < end:
            time.sleep(MARK_POLL_S)
            earlier, self.marks = self.marks, source.last_marks()
            new_marks += self.marks.taken_ms != earlier.taken_ms
            if new_marks and promotion is not None and promotion.id in self.marks.role.settled:
                new_marks = NEW_MARKS  # the record cannot stop it any more
        self._are_fresh |= bool(new_marks)
        theirs = self.marks.role
        if new_marks >= NEW_MARKS and _has_writable_site(theirs):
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


def _has_writable_site(role: MarkedRole) -> bool:
    """If the cluster is a standby itself, its first source counts."""
    return role.is_serving or (role.upstream is not None and role.upstream.state == "writable")


def _times_of(marks: LastMarks) -> set[int]:
    return {end.last_ms for end in marks.ends.values()}
