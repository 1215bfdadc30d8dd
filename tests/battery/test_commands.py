"""`tests/run.sh --long --part` and `python -m tests.battery`, in a small project with two parts."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.battery.parts import DURATIONS, PART_S, WORKERS
from tests.battery.plugin import ALLOWED_SKIPS

ROOT = Path(__file__).parents[2]
FOUR_TESTS = "import pytest\n@pytest.mark.parametrize('number', range(4))\ndef test_it(number): pass\n"


class Project:
    """A git repository with the real runner. Part 1 has half of test_a.py; part 2 has the rest, and test_b.py."""

    def __init__(self, root):
        self.root = root
        shutil.copytree(ROOT / "tests/battery", root / "tests/battery", ignore=shutil.ignore_patterns("test_*"))
        shutil.copy(ROOT / ".gitignore", root)
        # One process instead of five, and no installation.
        self.write("tests/run.sh", (ROOT / "tests/run.sh").read_text().replace(f"-n {WORKERS} ", "-n 1 "))
        self.write("run_cluster.sh", "#!/bin/sh\n")
        self.write("tests/servers.sh", '#!/bin/sh\necho "servers $1"\n')
        (root / ".venv").symlink_to(sys.prefix)
        self.write("pytest.ini", "[pytest]\ntestpaths = tests\naddopts = -p xdist.plugin\n")
        self.write("tests/__init__.py", "")
        self.write("tests/test_a.py", FOUR_TESTS)
        self.write("tests/test_b.py", "def test_it(): pass\n")
        self.write(DURATIONS, json.dumps({"tests/test_a.py": 2 * PART_S * WORKERS}))
        self.run("git", "init")
        self.commit()

    def write(self, name, text):
        (self.root / name).write_text(text)
        (self.root / name).chmod(0o755)

    def commit(self):
        self.run("git", "add", ".")
        self.run("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-m.")

    def run(self, *command, code=0, **variables):
        variables |= {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=self.root, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def part(self, part, *arguments, code=0):
        return self.run("tests/run.sh", "--long", "--part", part, *arguments, code=code)

    def battery(self, *arguments, **options):
        return self.run(sys.executable, "-m", "tests.battery", *arguments, **options)

    def status(self):
        return json.loads(self.battery("--json"))

    def states(self):
        return [part["state"] for part in self.status()["parts"]]


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.long
def test_the_parts_hold_every_test_once_also_a_new_one(project):
    project.write("tests/unusual_test.py", "def test_it(): pass\n")
    parts = [project.part(part, "--collect-only", "-q").split() for part in ("1/2", "2/2")]
    assert [[word.removeprefix("tests/") for word in part if "::" in word] for part in parts] == [
        ["test_a.py::test_it[0]", "test_a.py::test_it[1]"],
        ["test_a.py::test_it[2]", "test_a.py::test_it[3]", "test_b.py::test_it", "unusual_test.py::test_it"],
    ]


@pytest.mark.long
def test_a_part_imports_only_its_own_files(project):
    project.write("tests/test_b.py", "raise ImportError\n")
    assert "2 passed" in project.part("1/2")


@pytest.mark.long
def test_a_filter_does_not_move_tests_to_another_part(project):
    assert "2 passed" in project.part("2/2", "-k", "test_it[2] or test_it[3]")


@pytest.mark.long
@pytest.mark.parametrize("part", ["0/2", "3/2", "2"])
def test_a_part_that_does_not_exist_is_rejected(project, part):
    assert "K from 1 to N" in project.part(part, code=pytest.ExitCode.USAGE_ERROR)


@pytest.mark.long
@pytest.mark.parametrize(
    "source",
    [
        "def test_it(): pytest.skip('no server')",
        "pytest.skip('no server', allow_module_level=True)",
        "def test_it(): pytest.xfail('no server')",
    ],
)
def test_an_unexpected_skip_fails_a_part(project, source):
    project.write("tests/test_b.py", f"import pytest\n{source}\n")
    assert "no server" in project.part("2/2", code=1).partition("skips that fail this part")[2]


@pytest.mark.long
def test_an_allowed_skip_passes_and_is_reported(project):
    message = next(iter(ALLOWED_SKIPS))
    project.write("tests/test_b.py", f"import pytest\ndef test_it(): pytest.skip({message!r})\n")
    project.commit()
    assert f"skipped: tests/test_b.py::test_it: {message}" in project.battery("--part", "2")
    assert project.states() == ["not run", "passed"]


@pytest.mark.long
def test_each_call_runs_the_next_part_and_results_belong_to_one_commit(project):
    assert "servers" not in project.battery("--status")
    assert "servers --long" in project.battery(PYTEST_ADDOPTS="-k test_it[0]")
    assert (project.states(), project.status()["passed"]) == (["passed", "not run"], False)
    assert "2 of 2 parts have passed" in project.battery()
    assert [part["passed"] for part in project.status()["parts"]] == [2, 3]
    assert project.status()["passed"]
    assert "Running" not in project.battery()
    project.commit()
    assert project.states() == ["not run", "not run"]


@pytest.mark.long
def test_a_failed_part_runs_again_after_the_others(project):
    project.write("tests/test_a.py", FOUR_TESTS.replace("pass", "assert number"))
    project.commit()
    assert "failed: tests/test_a.py::test_it[0]" in project.battery(code=1)
    assert "Running part 2/2" in project.battery()
    assert "Running part 1/2" in project.battery(code=1)
    assert project.states() == ["failed", "passed"]


@pytest.mark.long
def test_a_run_that_passes_does_not_hide_an_earlier_failure(project):
    project.write("tests/test_b.py", "import os\ndef test_it(): assert 'UNLUCKY' not in os.environ\n")
    project.commit()
    assert "earlier" not in project.battery("--part", "2", code=1, UNLUCKY="1")
    for _ in range(2):
        assert "failed in an earlier run: tests/test_b.py::test_it" in project.battery("--part", "2")
    assert project.states() == ["not run", "passed"]


@pytest.mark.long
def test_an_empty_part_passes_unless_a_filter_has_emptied_it(project):
    assert "no tests ran" in project.part("1/100")
    project.part("1/2", "-k", "misspelt", code=pytest.ExitCode.NO_TESTS_COLLECTED)


@pytest.mark.long
def test_changed_files_give_no_result(project):
    project.write("tests/test_b.py", "def test_it(): open('tests/test_a.py', 'a').write('# changed')\n")
    assert "Running" not in project.battery("--part", "2", code=1)
    project.commit()
    assert "The files differ from commit" in project.battery("--part", "2", code=1)
    assert project.states() == ["not run", "not run"]


@pytest.mark.long
def test_durations_are_saved_only_from_a_complete_run(project):
    report_as_slow = "def pytest_runtest_makereport(call):\n    call.duration = 10\n"  # of each of the three phases
    project.write("tests/conftest.py", report_as_slow)
    project.commit()
    assert "Part 1 has not passed" in project.battery("--save-durations", code=1)
    project.battery("--all")
    project.battery("--save-durations")
    assert json.loads((project.root / DURATIONS).read_text()) == {"tests/test_a.py": 120, "tests/test_b.py": 30}
