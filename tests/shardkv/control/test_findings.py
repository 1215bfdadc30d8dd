"""The table of codes, and the diagnosis of a status that has no findings, as 0.11.0 sends it."""

import re

import msgspec
import pytest
from msgspec.structs import replace

from shardkv import DeadlineExceeded, UnavailableError
from shardkv.admin import Admin, Advice, Finding, Job, Keyspace, Node, Process, SiteStatus, Status, Step
from shardkv.control.status.diagnosis import diagnosed
from shardkv.control.status.findings import CODES, kind_of
from shardkv.control.status.launcher_status import LauncherReport, launcher_findings
from shardkv.control.status.verdict import verdict_of
from shardkv.topology.documents import LastBackupDocument
from tests.worlds.documents import DOCS

NODE = Node("n", "serving", "active")
KEYSPACE = Keyspace("k", "hash", "serving", 1, 0, fully_replicated=1, unavailable=0)
FULL = replace(KEYSPACE, max_bytes=100, when_full="refuse", used_bytes=95, is_full=True)
PROCESSES = [Process("m", "meta", "m:1", "serving"), Process("r", "router", "r:1", "serving")]
HEALTHY = Status("id", 1, [NODE], [KEYSPACE], [], processes=PROCESSES, default_replicas=1)
DRAINING = [replace(NODE, wish="draining")]


def site(role):
    return SiteStatus(role, "", "", False, None, [])


def test_the_manual_lists_each_code_with_its_severity_and_its_wait():
    rows = re.findall(
        r"(?m)^\| (.+?) \| (waits|fails at once|is ready) \| (.+) \|$", (DOCS / "monitoring.md").read_text()
    )
    listed = {
        code: (severity, wait != "is ready") for severity, wait, text in rows for code in re.findall(r"`(\w+)`", text)
    }
    assert listed == {code: (kind.severity, kind.blocks_wait) for code, kind in CODES.items()}


@pytest.mark.parametrize(
    ("fields", "verdict", "obstacles"),
    [
        ({}, "serving", []),
        ({"keyspaces": [FULL]}, "refusing writes", ["keyspace_full"]),
        ({"keyspaces": [FULL], "site": site("standby")}, "serving", []),
        ({"site": site("superseded")}, "refusing writes", []),
        ({"lacks_launcher": True}, "degraded", ["launcher_down"]),
        ({"nodes": DRAINING}, "degraded", ["removal_failed"]),
        ({"nodes": DRAINING, "jobs": [Job(1, "remove", "paused", {"node": "n"})]}, "serving", ["removal_paused"]),
        ({"nodes": DRAINING, "jobs": [Job(1, "remove", "running", {"node": "n"})]}, "serving", ["job_running"]),
        ({"jobs": [Job(1, "move", "paused")]}, "serving", []),
        ({"nodes": [replace(NODE, state="not answering")]}, "degraded", ["no_answer"]),
        ({"nodes": [replace(NODE, state="not joined")]}, "serving", ["node_not_joined"]),
        ({"nodes": [replace(NODE, damaged=[1])]}, "degraded", []),
        ({"processes": PROCESSES[:1]}, "outage", ["no_router"]),
        ({"store_problem": "No leader."}, "degraded", ["store_unreachable"]),
    ],
)
def test_a_status_without_findings_is_judged_by_its_fields(fields, verdict, obstacles):
    status = diagnosed(replace(HEALTHY, **fields), now_ms=0)
    assert verdict_of(status.findings).state == verdict
    assert [each.code for each in status.findings if kind_of(each).blocks_wait] == obstacles
    assert diagnosed(status, now_ms=0) == status


@pytest.mark.parametrize("state", ["crash loop", "failed"])
@pytest.mark.parametrize("role", ["web", "router", "node"])
def test_only_a_broken_web_process_holds_up_no_backup(role, state):
    launcher = msgspec.convert({"processes": [{"name": "p", "role": role, "state": state}]}, LauncherReport)
    (found,) = launcher_findings(launcher)
    assert (found.severity, kind_of(found).blocks_wait) == ("degraded", role != "web")


@pytest.mark.parametrize(("jobs", "error"), [([], UnavailableError), ([Job(1, "move", "running")], DeadlineExceeded)])
def test_a_wait_ends_once_only_a_failed_removal_remains(monkeypatch, jobs, error):
    status = diagnosed(replace(HEALTHY, nodes=DRAINING, jobs=jobs), now_ms=0)
    monkeypatch.setattr(Admin, "_status", lambda *_, **__: status)
    with Admin("127.0.0.1:1") as admin, pytest.raises(error, match="remove-node n") as caught:
        admin.wait_ready(timeout=0.01)
    assert caught.type is error


def test_its_advice_and_notes_are_kept():
    remedy = Advice("Start n.", [Step("start", ["n"])])
    old = replace(HEALTHY, advice=[remedy.text], remedies=[remedy], notes=["A note."])
    status = diagnosed(old, now_ms=0)
    assert replace(status, findings=[]) == old
    assert [(each.severity, each.steps) for each in status.findings] == [("warning", remedy.steps), ("note", [])]


def test_the_code_of_a_later_release_counts_by_its_severity():
    later = Finding("later", "degraded", "", "Something new.")
    assert verdict_of([later]).state == "degraded" and kind_of(later).blocks_wait


def test_a_cluster_with_data_is_reminded_of_its_one_copy_and_its_backup():
    def notes(**fields):
        return [each.code for each in diagnosed(replace(HEALTHY, **fields), now_ms=0).findings]

    with_data = replace(KEYSPACE, bytes=1)
    assert notes(keyspaces=[with_data]) == ["no_replicas", "no_backup"]
    assert notes(keyspaces=[replace(with_data, replicas=3)], last_backup=LastBackupDocument("b", 0)) == []
    assert notes(keyspaces=[replace(with_data, cache=True)]) == notes() == []
