"""`tests/run.sh` and `python -m tests.battery`, in a small project."""

import json

import psutil
import pytest

from tests.battery.inputs import DURATIONS
from tests.battery.project import Project
from tests.battery.results import ALLOWED_SKIPS
from tests.worlds.waiting import until

IMPORTS = "import os, signal, time, pytest\n"
TESTS = f"""{IMPORTS}
def test_steady(): pass
def test_unlucky(): assert 'UNLUCKY' not in os.environ
@pytest.mark.long
def test_long(): pass
"""
BROKEN_FIXTURE = "@pytest.fixture(scope={!r})\ndef broken():\n    yield\n    1 / 0\ndef test_it(broken): pass"


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_a_failed_test_fails_the_default_run(project):
    project.write("tests/test_a.py", TESTS)
    output = project.run("tests/run.sh", code=1, UNLUCKY="1")
    assert "assert 'UNLUCKY' not in" in output
    assert output.endswith("\n1 passed, 1 failed, 0 skipped\n")


@pytest.mark.long
def test_a_quick_run_leaves_out_slow_files(project):
    files = "tests/test_fast.py", "tests/test_slow.py", "tests/test_readme.py"
    for file in files:
        project.write(file, TESTS)
    project.write(DURATIONS, json.dumps(dict.fromkeys(files[1:], 9)))
    assert project.run("tests/run.sh", "--quick").endswith("\n4 passed, 0 failed, 0 skipped\n")


@pytest.mark.long
def test_the_jobs_of_a_divided_file_run_each_test_once(project):
    cases = "@pytest.mark.long\n@pytest.mark.parametrize('number', range(9))\ndef test_it(number): pass"
    project.write("tests/simulation/test_scenarios.py", IMPORTS + cases)
    assert "\n9 passed, 0 failed" in project.battery()
    passed = [result["passed"] for result in project.results().values() if result["passed"]]
    assert len(passed) == 4 and len({test for tests in passed for test in tests}) == 9


@pytest.mark.long
def test_a_repeat_runs_only_what_is_missing_or_has_failed(project):
    project.write("tests/test_a.py", TESTS)
    project.run("tests/run.sh", code=1, UNLUCKY="1")
    output = project.battery(PYTEST_ADDOPTS="-k nothing")
    assert "servers --long" in output
    assert "\n2 passed, 0 failed" in output
    assert "\n0 passed, 0 failed" in project.battery()
    assert "failed in an earlier run: tests/test_a.py::test_unlucky" in project.battery("--status")
    project.write("tests/unusual_test.py", "def test_it(): pass")
    assert "\n1 passed, 0 failed" in project.battery()
    assert "\n3 passed, 0 failed" in project.run("tests/run.sh")
    project.write("shardkv/new.py", "")
    assert {result["state"] for result in project.results().values()} == {"not run"}


@pytest.mark.long
@pytest.mark.parametrize(
    "source",
    ["import missing", "def test_it(): os._exit(0)", *map(BROKEN_FIXTURE.format, ("module", "session"))],
    ids=["import", "exit", "module teardown", "session teardown"],
)
def test_a_failure_outside_an_assertion_fails_each_run(project, source):
    project.write("tests/test_a.py", IMPORTS + source)
    for _ in range(2):
        assert "failed: tests/test_a.py" in project.battery("--default", code=1)


@pytest.mark.long
def test_a_skip_fails_only_the_battery_and_only_unless_it_is_allowed(project):
    project.write("tests/test_a.py", f"{IMPORTS}pytest.skip('no server', allow_module_level=True)")
    assert "skipped: tests/test_a.py: no server" in project.run("tests/run.sh")
    assert "0 of 1 files count as passed" in project.battery(code=1)
    message = next(iter(ALLOWED_SKIPS))
    project.write("tests/test_a.py", f"{IMPORTS}def test_it(): pytest.skip({message!r})")
    assert f"skipped: tests/test_a.py::test_it: {message}" in project.battery()


@pytest.mark.long
def test_an_edit_during_the_run_gives_no_result_even_if_it_is_undone(project):
    project.write("shardkv/source.py", "same")
    project.write("tests/test_a.py", "def test_it(): open('shardkv/source.py', 'w').write('same')")
    assert "edited during the run" in project.battery(code=1)
    assert project.results()["tests/test_a.py"]["state"] == "not run"


@pytest.mark.long
def test_an_interrupted_run_cleans_up_and_does_not_pass(project):
    source = f"""{IMPORTS}
def test_it():
    try:
        os.kill(os.getppid(), signal.SIGTERM)
        time.sleep(1000)
    finally:
        os.mkdir('cleaned')
"""
    project.write("tests/test_a.py", source)
    assert "Interrupted" in project.run("tests/run.sh", code=1)
    assert (project.root / "cleaned").exists()


@pytest.mark.long
def test_the_files_of_a_worker_share_the_fixtures_of_their_folder(project):
    project.write("tests/folder/__init__.py", "")
    project.write("tests/folder/conftest.py", f"{IMPORTS}@pytest.fixture(scope='package')\ndef once(): os.mkdir('x')")
    for name in "ab":  # only one worker takes files with this word
        source = f"{IMPORTS}@pytest.mark.long\ndef test_machines_world(once): pass"
        project.write(f"tests/folder/test_{name}.py", source)
    assert "\n2 passed, 0 failed" in project.battery()


@pytest.mark.long
def test_a_run_that_fails_records_its_durations_too(project):
    project.write("tests/test_a.py", f"{IMPORTS}def test_it(): assert time.sleep(3)")
    project.run("tests/run.sh", code=1)
    result = project.results()["tests/test_a.py"]
    assert 0 < result["cpu_s"] < result["wall_s"] - 2
    project.battery("--save-durations")
    assert json.loads((project.root / DURATIONS).read_text())["tests/test_a.py"] >= 3


@pytest.mark.long
def test_a_broken_teardown_is_not_forgotten_if_another_file_gets_the_blame(project):
    one_worker = f"{IMPORTS}pytestmark = pytest.mark.long  # machines_world\n"
    project.write("tests/test_a.py", one_worker + BROKEN_FIXTURE.format("session"))
    project.write("tests/test_b.py", one_worker + "def test_it(): pass")
    for _ in range(2):
        assert "ZeroDivisionError" in project.battery(code=1)


@pytest.mark.long
def test_a_frozen_worker_fails_and_leaves_no_process(project):
    source = f"""{IMPORTS}
def test_it():
    os.system('setsid sleep 1000 & echo $! >.git/orphan')
    os.kill(os.getpid(), signal.SIGSTOP)
"""
    project.write("tests/test_a.py", source)
    with (project.root / "tests/battery/pool.py").open("a") as file:
        file.write("HUNG_AFTER_S, CLEAN_UP_S_MAX = 20, 0\n")
    assert "exit code -9" in project.run("tests/run.sh", code=1)
    orphan = int((project.root / ".git/orphan").read_text())
    until(lambda: not psutil.pid_exists(orphan))
