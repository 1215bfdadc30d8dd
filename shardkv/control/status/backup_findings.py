"""The findings about what protects the data: replicas, the last backup and `backup follow`. Pure."""

from collections.abc import Iterator

from shardkv.base.units import time_text
from shardkv.control.status.findings import Finding, finding
from shardkv.control.status.status import Status
from shardkv.topology.documents import FollowedDocument

STALLED_AFTER_S = 180
"""`follow` reports once a minute, so this is well beyond what a healthy one shows."""


def backup_findings(status: Status, now_ms: int) -> Iterator[Finding]:
    if status.last_backup is not None and status.last_backup.is_damaged:
        yield finding(
            "backup_damaged",
            "",
            "The last backup has failed its verification, and cannot be restored. Check the location, and run "
            "`shardkv backup verify LOCATION --repair`.",
        )
    if status.followed is not None:
        yield from _follow_findings(status.followed, now_ms)
    yield from _risk_notes(status)


def _follow_findings(followed: FollowedDocument, now_ms: int) -> Iterator[Finding]:
    age_s = (now_ms - (followed.others_ms or followed.taken_ms)) / 1000
    stored = f"All changes are stored up to {time_text(age_s)} ago. "
    unfollow = " To end it permanently, run `shardkv backup unfollow`."
    if followed.is_stopped:
        yield finding("follow_stopped", "", "`backup follow` has stopped. ", stored, "Start it again.", unfollow)
    elif followed.behind or age_s - followed.every_ms / 1000 > STALLED_AFTER_S:
        yield finding(
            "follow_stalled",
            "",
            ("`backup follow` is stalled or stopped. ", stored),
            f"It last failed for: {', '.join(followed.behind)}. " if followed.behind else "",
            ("See its output, or start it again.", unfollow),
        )
    if followed.unprotected:
        text = f"Not protected until `backup follow` has finished a backup: {', '.join(followed.unprotected)}."
        yield finding("follow_unprotected", "", text)


def _risk_notes(status: Status) -> Iterator[Finding]:
    """A cluster with replicas elsewhere gets the note `one_copy` instead of `no_replicas`."""
    if not any(each.bytes and not each.cache for each in status.keyspaces):
        return
    if status.default_replicas == 1 and all(each.replicas == 1 for each in status.keyspaces):
        yield finding(
            "no_replicas",
            "",
            "The data has one copy, so a lost disk loses some of it. With three nodes or more, run "
            "`shardkv cluster set-replicas 3`.",
        )
    is_standby = status.site is not None and status.site.role == "standby"
    if status.last_backup is None and status.followed is None and not is_standby:
        yield finding("no_backup", "", "There is no backup of all keyspaces. Run `shardkv backup create LOCATION`.")
