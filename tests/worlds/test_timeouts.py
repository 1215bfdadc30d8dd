"""A test that hangs does not stop the run."""

import os
import subprocess
import sys

import pytest

from tests.worlds.releases import ROOT

HANGS = """
import threading
import pytest

@pytest.fixture
def endless_teardown():
    yield
    threading.Event().wait()

def test_hangs(endless_teardown):
    try:
        threading.Event().wait()
    finally:
        threading.Event().wait()

@pytest.mark.timeout(0)
def test_runs_afterwards():
    pass
"""


def test_a_clean_up_that_hangs_is_interrupted_too(tmp_path):
    (file := tmp_path / "test_hangs.py").write_text(HANGS)
    plugins = ["-p", "pytest_timeout", "-p", "tests.worlds.timeouts"]
    command = [sys.executable, "-m", "pytest", *plugins, "--timeout", "0.5", "--tb", "no", file]
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert "1 failed, 1 passed, 1 error" in done.stdout


COMPUTES = """
import os, signal, subprocess, sys, time
import pytest

@pytest.fixture
def rivals():
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    script = "for each in 1 2 3 4 5; do timeout 30 sh -c 'while :; do :; done' >&- 2>&- & echo $!; done"
    orphans = subprocess.check_output(script, shell=True).split()
    yield
    for pid in orphans:
        os.kill(int(pid), signal.SIGTERM)

def test_starved(rivals):
    time_up = time.monotonic() + 2.2
    while time.monotonic() < time_up:
        pass

def test_spins():
    while True:
        pass

def test_sleeps():
    time.sleep(1000)
"""


@pytest.mark.long
def test_waiting_for_a_core_is_no_timeout_for_a_test_that_only_computes(tmp_path):
    (tmp_path / "tests/simulation").mkdir(parents=True)
    (file := tmp_path / "tests/simulation/test_computes.py").write_text(COMPUTES)
    plugins = ["-p", "pytest_timeout", "-p", "tests.worlds.timeouts"]
    command = [sys.executable, "-m", "pytest", *plugins, "--timeout=1", "--tb=no", "-rp", f"--rootdir={tmp_path}", file]
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert "2 failed, 1 passed" in done.stdout
    assert "::test_starved" in done.stdout
