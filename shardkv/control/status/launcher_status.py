"""The findings about a cluster of `cluster up` that come from its launcher's records. Pure."""

from collections.abc import Iterator

import msgspec

from shardkv.control.status.findings import Finding, finding
from shardkv.topology.remedies import Step
lazy from shardkv.control.status.status import Node

_FAILURES = {"crash loop": ("crash_loop", "keeps crashing"), "failed": ("start_failed", "cannot start")}
"""By the state of a process: the code, and what it does. The cluster serves without its web process."""


class LaunchedProcess(msgspec.Struct, frozen=True):
    """The part of a record in the launcher's processes.json that the diagnosis needs."""

    name: str
    state: str
    restarts: int = 0
    problem: str | None = None
    role: str = ""


class LauncherReport(msgspec.Struct, frozen=True):
    processes: list[LaunchedProcess] = []
    is_running: bool = True

    def starts(self, node: Node) -> bool:
        """Return whether the launcher is starting a new node, and has had no trouble with it."""
        has_failed = any(each.name == node.name and (each.restarts or each.problem) for each in self.processes)
        is_new = node.state == "not joined" and node.started_by == "launcher" and node.wish == "active"
        return self.is_running and is_new and not has_failed


def launcher_down() -> Finding:
    return finding(
        "launcher_down", "", "The launcher is not running, so nothing is restarted. ", Step("start_launcher"), "."
    )


def launcher_findings(launcher: LauncherReport) -> Iterator[Finding]:
    if not launcher.is_running:
        yield launcher_down()
        return
    for each in launcher.processes:
        cause = f"{each.problem.rstrip('.')}. " if each.problem else ""
        logs = Step("read_log", [each.name]), ", and remove the cause. The launcher then starts it."
        if each.state in _FAILURES:
            code, fault = _FAILURES[each.state]
            yield finding("page_down" if each.role == "web" else code, each.name, f"{each.name} {fault}. {cause}", logs)
