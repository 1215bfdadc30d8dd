"""The pytest plugin of `tests/run.sh --long`: selects the tests of one part, and fails it for an unexpected skip."""

import argparse
import json
import re
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.battery.parts import Timeline

ALLOWED_SKIPS = {
    "this kernel does not let a process change its command line": "No package can add that to a kernel.",
    "this version of redis-py decodes options twice": "The test compares with redis-py, which is wrong there.",
    "the benchmark needs 13 GB of free disk space": "It refuses to leave less than 10 GB free, whatever its size.",
}
"""The message of each skip that a part may have, and why. A missing server is no reason: add it to servers.sh."""


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("battery")
    group.addoption("--part", type=_parse_part, metavar="K/N", help="run the Kth of N parts of equal length")
    group.addoption("--part-report", type=Path, metavar="FILE", help="write the outcome of the part there, as JSON")


def _parse_part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"Got {text!r}. Pass K/N with K from 1 to N, such as 3/12.")
    return int(found[1]), int(found[2])


def pytest_configure(config: pytest.Config) -> None:
    if part := config.getoption("part"):
        config.pluginmanager.register(Selection(config.rootpath, *part))
        if not hasattr(config, "workerinput"):  # the workers of xdist send their reports to the main process
            config.pluginmanager.register(Outcome(config.getoption("part_report")))


class Selection:
    """Leaves out the tests of other parts."""

    def __init__(self, root: Path, part: int, count: int) -> None:
        self._root, self._part, self._count = root, part, count
        self._timeline = Timeline.of_project(root)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if not collection_path.match("test_*.py"):
            return None
        file = collection_path.relative_to(self._root).as_posix()
        return None if self._part in self._timeline.parts_of_file(file, self._count) else True

    @pytest.hookimpl(tryfirst=True)  # before -k and -m, which would move the other tests of a file
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        by_file = defaultdict(list)
        for item in items:
            by_file[item.nodeid.partition("::")[0]].append(item.nodeid)
        part_of = {}
        for file, tests in by_file.items():
            part_of.update(zip(tests, self._timeline.parts_of_tests(file, tests, self._count), strict=True))
        items[:] = [item for item in items if part_of[item.nodeid] == self._part]


class Outcome:
    """Collects the results of a part, and checks its skips."""

    def __init__(self, report_file: Path | None) -> None:
        self._report_file = report_file
        self._passed, self._failed = set(), set()
        self._skipped = {}
        """The message, by test or file."""
        self._seconds = Counter()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._note_problem(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.passed and report.when == "call":
            self._passed.add(report.nodeid)
        self._note_problem(report)

    def _note_problem(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)
        elif hasattr(report, "wasxfail"):
            self._skipped[report.nodeid] = f"expected to fail: {report.wasxfail}"
        elif report.skipped:
            self._skipped[report.nodeid] = report.longrepr[2].removeprefix("Skipped: ")

    def _unexpected_skips(self) -> dict[str, str]:
        return {test: message for test, message in self._skipped.items() if message not in ALLOWED_SKIPS}

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_filtered = session.config.getoption("keyword") or session.config.getoption("markexpr")
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and not is_filtered:
            session.exitstatus = pytest.ExitCode.OK  # a test that is longer than a part leaves its neighbors empty
        if self._unexpected_skips() and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        if self._report_file:
            report = {
                "passed": len(self._passed - self._failed),
                "failed": sorted(self._failed),
                "skipped": self._skipped,
                "seconds_by_test": self._seconds,
            }
            self._report_file.write_text(json.dumps(report))

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if skips := self._unexpected_skips():
            terminalreporter.section("skips that fail this part", red=True)
            for test, message in sorted(skips.items()):
                terminalreporter.line(f"{test}: {message}")
            terminalreporter.line("Run `tests/servers.sh --long` as root. tests/battery/plugin.py lists allowed skips.")
