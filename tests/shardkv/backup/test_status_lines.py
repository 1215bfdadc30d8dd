"""What `cluster status` says about backups."""

import pytest

from shardkv.admin import Status
from shardkv.cli.admin.backup_status import backup_lines
from shardkv.cli.admin_options import plain
from shardkv.control.status.diagnosis import diagnosed
from shardkv.topology.documents import FollowedDocument

NOW_S = 100_000


def said_about(followed):
    status = diagnosed(Status("id", 1, [], [], [], followed=FollowedDocument(**followed)), 1000 * NOW_S)
    return "\n".join([*backup_lines(plain(status), NOW_S), *(each.text for each in status.findings)])


def test_a_cluster_without_backups_gets_no_lines():
    assert backup_lines({"last_backup": None}, NOW_S) == []


def test_the_last_backup_has_its_age():
    cluster = {"last_backup": {"id": "000007-x", "taken_ms": 1000 * (NOW_S - 3 * 3600)}}
    assert backup_lines(cluster, NOW_S) == ["Last backup: 000007-x, 3.0 h ago."]


@pytest.mark.parametrize(
    ("age_s", "every_s", "behind", "is_stalled"),
    [(70, 10, [], False), (600, 10, [], True), (600, 3600, [], False), (20, 10, ["cache"], True)],
)
def test_follow_is_stalled_when_it_is_late_or_says_so(age_s, every_s, behind, is_stalled):
    followed = {"taken_ms": 1000 * (NOW_S - age_s), "every_ms": 1000 * every_s, "behind": behind}
    text = said_about(followed)
    assert ("stalled" in text, "is running" in text) == (is_stalled, not is_stalled)
    assert ("cache" in text) == bool(behind)


def test_a_keyspace_that_awaits_its_backup_is_named_and_is_no_stall():
    followed = {"taken_ms": 1, "every_ms": 10_000, "unprotected": ["loaded"], "others_ms": 1000 * NOW_S}
    text = said_about(followed)
    assert "is running" in text
    assert text.endswith("has finished a backup: loaded.")
