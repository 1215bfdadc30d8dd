"""Calls with short timeouts fail no more often than on the last release, and take at most 1.5 times as long.

They run alone, beside heavy callers, and just after a burst. `pytest -s` prints the figures.
"""

import json
import statistics
import subprocess
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager

import pytest

from shardkv import Admin, Client
from tests.releases import hurried_callers
from tests.releases.compared_cluster import COMPARED, compared_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

FACTOR = 1.5
MARGIN_S = 0.01
"""A call that waits for one more time slice of the machine is no slower."""
TURNS = (1, 3, 6, 10)
"""Those of each comparison. A fault must show in all, since a busy machine fails short timeouts in any release.
A turn has about twenty calls of each caller, so that one or two stalls decide it. Only a larger sample can confirm it.
"""
CASES = [
    "alone",
    *(f"after {burst}" for burst in hurried_callers.BURST),
    *(f"beside {load}" for load in hurried_callers.HEAVY),
]
HEAVY = "heavy caller"


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """By version, and today's code as None. They are idle except for the one that is measured."""
    directory = tmp_path_factory.mktemp("compared")
    with ExitStack() as stack:
        started = {}
        for version in (*COMPARED, None):
            cluster = stack.enter_context(compared_cluster(directory / str(version), version, nodes=3, config=""))
            with Client(cluster.url(), timeout=120) as db:
                db.put_many(hurried_callers.rows())
            started[version] = cluster
        yield started


@contextmanager
def started(cluster, *arguments):
    """Yield a function that closes the program's input, and returns its result."""
    command = [cluster.installation.python, "-I", hurried_callers.__file__, cluster.url(), *arguments]
    with subprocess.Popen(command, cwd=cluster.directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        try:
            assert program.stdout.readline() == b"running\n"
            yield lambda: result_of(program)
        finally:
            program.kill()


def result_of(program):
    program.stdin.close()
    return json.loads(program.stdout.read())


def measure(cluster, case):
    """Return the outcomes of each light caller, and the rate of the heavy one."""
    kind, _, load = case.partition(" ")
    with ExitStack() as stack:
        light = stack.enter_context(started(cluster, *(("after", load) if kind == "after" else ("light",))))
        heavy = stack.enter_context(started(cluster, "heavy", load)) if kind == "beside" else lambda: 0
        measured = light(), heavy()
    with Admin(cluster.url(), timeout=120) as admin:
        admin.compact()  # or it would do that during the next measurement
    return measured


def compare(clusters, versions, case, turns):
    """Measure the versions in turns, and return the joined results of each."""
    results = [{version: measure(clusters[version], case) for version in versions} for _ in range(turns)]
    return {version: joined([turn[version] for turn in results]) for version in versions}


def joined(results):
    callers = defaultdict(lambda: {"seconds": [], "errors": Counter()})
    for found, _ in results:
        for name, outcomes in found.items():
            callers[name]["seconds"] += outcomes["seconds"]
            callers[name]["errors"].update(outcomes["errors"])
    return dict(callers), statistics.mean(rate for _, rate in results)


def failed_share(outcomes):
    failed = Counter(outcomes["errors"]).total()
    return failed / (failed + len(outcomes["seconds"]))


def median_s(outcomes):
    return statistics.median(outcomes["seconds"] or [float("inf")])


def faults(old, new):
    """Yield each caller that has become worse, and how."""
    (old_callers, old_rate), (callers, rate) = old, new
    for name, now in callers.items():
        before = old_callers[name]
        if failed_share(now) > FACTOR * failed_share(before):
            yield name, "fails more often"
        elif failed_share(before) < 0.5 and median_s(now) > FACTOR * median_s(before) + MARGIN_S:
            yield name, "takes longer"  # otherwise, only the luckiest calls of the old release would count
    if old_rate > FACTOR * rate:
        yield HEAVY, "takes longer"


def show(case, measured):
    def figures(outcomes):
        errors = ",".join(outcomes["errors"])
        return f"{1000 * median_s(outcomes):.0f} ms, {failed_share(outcomes):.0%} failed {errors}".strip()

    print(f"\n{case}", *(version or "today" for version in measured), sep=" | ")
    for name in measured[None][0]:
        print(name, *(figures(callers[name]) for callers, _ in measured.values()), sep=" | ")
    if case.startswith("beside"):
        print(HEAVY, *(f"{rate:.0f} calls/s" for _, rate in measured.values()), sep=" | ")


@pytest.mark.parametrize("case", CASES)
def test_no_caller_fails_more_often_or_takes_much_longer(clusters, case):
    versions, always = [*COMPARED], None
    for turns in TURNS:
        measured = compare(clusters, (*versions, None), case, turns)
        show(case, measured)
        found = {(version, *fault) for version in versions for fault in faults(measured[version], measured[None])}
        always = found if always is None else always & found
        versions = sorted({version for version, *_ in always})
        if not always:
            break
    assert sorted(always) == []
