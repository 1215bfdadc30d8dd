"""What users' type checkers see of the clients: `mypy --strict` accepts what is right and finds what is wrong."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent / "typing"
pytestmark = pytest.mark.long
"""`.ci/run` runs these with its other static checks."""


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """What mypy prints of copies of the programs outside of this tree, with nobody's configuration."""
    directory = tmp_path_factory.mktemp("typing")
    programs = [shutil.copy(program, directory) for program in sorted(PROGRAMS.glob("*.py"))]
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--cache-dir=/dev/null", *programs]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


def test_a_strictly_typed_program_has_no_errors(output: str) -> None:
    assert "wrong.py" in output
    assert not re.findall(r"right\w*\.py.*", output)


@pytest.mark.parametrize("name", sorted(program.name for program in PROGRAMS.glob("wrong*.py")))
def test_every_mistake_is_found(output: str, name: str) -> None:
    lines = (PROGRAMS / name).read_text().splitlines()
    marked = {number for number, line in enumerate(lines, 1) if line.endswith("# wrong")}
    found = {int(number) for number in re.findall(rf"{name}:(\d+): error:", output)}
    assert found == marked, output
