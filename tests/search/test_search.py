"""`python -m tests.search` in a small project, and its seeds in the real one."""

import os
import re
import shutil
import subprocess
import sys
from collections import namedtuple
from types import SimpleNamespace

import pytest

from tests import cases
from tests.search import turns
from tests.search.project import ROOT, VARIABLES, Project

ONLY_NEW_SEEDS_FAIL = (
    "import pytest\nfrom tests.cases import seeds\n"
    "@pytest.mark.parametrize('seed', seeds(2))\ndef test_it(seed): assert seed < 2\n"
)
PRINTS_EXAMPLES = (
    "from hypothesis import given, strategies\n"
    "@given(strategies.integers())\ndef test_it(number): print('example', number)\n"
)


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    shutil.copytree(ROOT / "tests/search", tmp_path / "tests/search", ignore=shutil.ignore_patterns("test_*"))
    for name in "tests/cases.py", "tests/simulation/checks/waivers.py":
        project.write(name, (ROOT / name).read_text("utf-8"))
    return project


def test_a_finding_joins_the_battery_under_its_name():
    *default, named = cases.seeds(2, lost_expiry=48213977)
    assert (default, named.id, named.values) == ([0, 1], "lost_expiry", (48213977,))


@pytest.mark.long
def test_each_finding_has_a_new_seed_and_a_command_that_repeats_it(project):
    project.write("tests/test_a.py", ONLY_NEW_SEEDS_FAIL)
    project.run(sys.executable, "-m", "pytest", "tests/test_a.py")
    command = [sys.executable, "-m", "tests.search", "--only=properties", "--jobs=1", "--minutes=5"]
    with subprocess.Popen(command, cwd=project.root, env=VARIABLES, stdout=subprocess.PIPE, text=True) as search:
        next(line for line in search.stdout if "2 runs, 2 findings" in line)
        search.terminate()
        summary = search.stdout.read()
    assert search.returncode == 1
    assert re.search(r"properties +[1-9]\d* +\d\.\d", summary)
    first, second, *_ = re.findall(r"  (SEARCH_SEED=(\d+) .*)", summary)
    assert first != second
    repeat, seed = first
    assert f"assert {seed} < 2" in project.run("sh", "-c", f"PATH=.venv/bin {repeat}", code=1)


@pytest.mark.long
def test_it_ends_in_time_and_reports_no_success_without_a_run(project):
    project.write("tests/simulation/__main__.py", "import time\ntime.sleep(1000)")
    output = project.run(sys.executable, "-m", "tests.search", "--only=schedules", "--minutes=0.02", code=2)
    assert "No run has finished" in output


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "runs", "text", "repeat"),
    [
        (["--without=Z7/shrinks"], 1, "  FINDING", "--seeds 1 --scenario"),
        (["--misspelled"], 0, "It ended with exit code 2", "--misspelled"),
    ],
)
def test_a_finding_or_a_crash_of_the_simulation_is_reported(monkeypatch, options, runs, text, repeat):
    from tests.simulation.removals import REMOVALS

    monkeypatch.setitem(turns.SIMULATED, "scenarios", [f"--scenario={REMOVALS['Z7/shrinks'].scenario}", *options])
    monkeypatch.setattr(turns, "become_idle", None)
    turn = turns.SimulationTurn("scenarios", 0)
    turn.process.wait()
    finished, (finding,) = turn.outcome()
    assert finished == runs
    assert finding.text.startswith(text)
    assert repeat in finding.command


@pytest.mark.long
def test_a_finding_keeps_its_error_beside_long_logs(project, monkeypatch):
    project.write("tests/test_a.py", "def test_it():\n    print('log\\n' * 10_000)\n    raise KeyError(6 * 7)\n")
    monkeypatch.setattr(turns, "ROOT", project.root)
    monkeypatch.setattr(turns, "become_idle", None)
    turn = turns.PytestTurn("properties", 0, "tests/test_a.py")
    turn.process.wait()
    _, (finding,) = turn.outcome()
    assert "E   KeyError: 42" in finding.text


@pytest.mark.parametrize(("user", "nice", "is_busy"), [(50, 5, True), (5, 50, False)])
def test_a_machine_is_busy_although_the_kernel_takes_much_of_its_time(monkeypatch, user, nice, is_busy):
    times = namedtuple("times", "user nice system idle")
    monkeypatch.setattr(turns.psutil, "cpu_times", lambda: times(user, nice, 45, 0))
    assert turns.Turn.machine_was_busy(SimpleNamespace(_machine_times=times(0, 0, 0, 0))) == is_busy


@pytest.mark.long
def test_the_examples_of_a_property_follow_the_seed(tmp_path):
    (file := tmp_path / "test_it.py").write_text(PRINTS_EXAMPLES)

    def examples(seed):
        command = [sys.executable, "-m", "pytest", "-s", "-p", "tests.conftest", file]
        output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"SEARCH_SEED": seed}, text=True)
        return re.findall(r"example \S+", output)

    assert examples("") == examples("")
    assert examples("1") == examples("1") != examples("2")
