"""Hooks for runs of many files: which tests a bare `pytest` takes, how workers share them, and which may skip."""

from collections.abc import Generator

import pytest
from xdist.scheduler import LoadFileScheduling

ONE_AT_A_TIME = "tests/deployment/"
"""These boot machines, whose servers would starve each other."""
DIVIDED = "tests/simulation/test_scenarios.py"
"""This file is so long that it would leave a core idle."""
ALLOWED_SKIPS = {
    "this kernel does not let a process change its command line": "No package can add that to a kernel.",
    "the benchmark needs 13 GB of free disk space": "It refuses to leave less than 10 GB free, whatever its size.",
    "needs MongoDB and pymongo": "It tests a benchmark, and no part of shardkv works with MongoDB.",
    "needs PostgreSQL and psycopg": "It tests a benchmark, and no part of shardkv works with PostgreSQL.",
}
"""The message of each skip that the battery may have, and why. A missing server is no reason: add it to servers.sh."""


class Groups(LoadFileScheduling):
    """Gives a worker one file at a time, since its tests share fixtures."""

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(ONE_AT_A_TIME):
            return ONE_AT_A_TIME
        return nodeid if nodeid.startswith(DIVIDED) else super()._split_scope(nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> Groups:
    config.option.loadscopereorder = False  # that would mix the folders, and restart their clusters for each file
    return Groups(config, log)


def put_shared_cluster_last(items: list[pytest.Item]) -> None:
    """Each worker has such a cluster, which costs CPU time from its start on, even idle. Files stay whole."""
    files = {item.path for item in items if "shared_cluster" in item.fixturenames}
    items.sort(key=lambda item: item.path in files)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail a test that skips, unless ALLOWED_SKIPS says why")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and item.config.getoption("no_skips"):
        reason = getattr(report, "wasxfail", None) or report.longrepr[2].removeprefix("Skipped: ")
        if reason not in ALLOWED_SKIPS:
            report.outcome, report.longrepr = "failed", f"The test has skipped: {reason}"
    return report


def choose_default_tests(config: pytest.Config) -> None:
    """Leave out the long tests, unless the command names paths or markers."""
    if config.args_source is not pytest.Config.ArgsSource.ARGS and not config.option.markexpr:
        config.option.markexpr = "not long"
