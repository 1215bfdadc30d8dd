"""The hooks of whole runs, in a small project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long
CONFTEST = """
from tests.worlds.whole_runs import *
def pytest_configure(config): choose_default_tests(config)
"""
TESTS = """
import pytest
def test_default(): pass
@pytest.mark.long
def test_long(): pass
def test_without_server(): pytest.skip("no server")
def test_allowed(): pytest.skip("the benchmark needs 13 GB of free disk space")
"""


@pytest.mark.parametrize(
    ("arguments", "summary"),
    [
        (["-n", "2"], "1 passed, 2 skipped"),
        (["checks"], "2 passed, 2 skipped"),
        (["-m", "long"], "1 passed, 3 deselected"),
        (["-n", "2", "--no-skips", "checks"], "1 failed, 2 passed, 1 skipped"),
    ],
)
def test_which_tests_run_and_which_may_skip(tmp_path, arguments, summary):
    (tmp_path / "checks").mkdir()
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = checks\nmarkers = long\n")
    (tmp_path / "checks/conftest.py").write_text(CONFTEST)
    (tmp_path / "checks/test_it.py").write_text(TESTS)
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-m", "pytest", "-q", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines()[-1].startswith(summary + " in "), done.stdout
