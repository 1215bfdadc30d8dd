"""The lock, the workflows, .gitattributes and the changelog agree with the project."""

import re
import shutil
import subprocess
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.make_client import FOLDER, TWINS
from tests.make_reference import NOTICE
from tests.release_notes import release_notes
from tests.worlds.documents import DOCS, ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LOCK = [line for line in (ROOT / ".ci/requirements.txt").read_text().splitlines() if not line.startswith("#")]
WORKFLOWS = ROOT / ".github" / "workflows"
CHANGELOG = "# Changelog\n\n## 1.2.0 (2027-01-31)\n\n### Added\n\n- New.\n\n## 1.1.0 (2026-12-31)\n\n- Old.\n"


def requirements(lines):
    """Yield these requirements, with the project's own extras replaced by theirs."""
    for requirement in map(Requirement, lines):
        if requirement.name == "shardkv":
            for extra in requirement.extras:
                yield from requirements(PYPROJECT["project"]["optional-dependencies"][extra])
        else:
            yield requirement


def test_the_lock_has_only_names_and_versions():
    assert [line for line in LOCK if not re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+)?", line)] == []


def test_the_lock_satisfies_the_project():
    pins = [(canonicalize_name(pin.name), str(pin.specifier).lstrip("=")) for pin in map(Requirement, LOCK)]
    wanted = [*PYPROJECT["project"]["dependencies"], "shardkv[test]", *PYPROJECT["dependency-groups"]["release"]]
    for requirement in requirements(wanted):
        versions = [version for name, version in pins if name == canonicalize_name(requirement.name)]
        assert versions and all(map(requirement.specifier.contains, versions)), f"Run `.ci/lock` for {requirement}."


@pytest.mark.parametrize("workflow", ["ci.yml", "release.yml"])
def test_the_workflows_cover_each_supported_python(workflow):
    supported = re.findall(r"Python :: (3\.\d+)", " ".join(PYPROJECT["project"]["classifiers"]))
    first_matrix = re.search(r"python: \[(.*)\]", (WORKFLOWS / workflow).read_text())[1]
    assert re.findall(r"3\.\d+", first_matrix) == supported


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("actionlint"), reason="actionlint is not installed")
def test_the_workflows_pass_actionlint():
    done = subprocess.run(["actionlint", *WORKFLOWS.glob("*.yml")], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is not a git checkout")
def test_exactly_the_generated_files_are_marked():
    command = ["git", "ls-files", ":(attr:linguist-generated)"]
    marked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    generated = {FOLDER / twin for twin in TWINS}
    generated |= {page for page in DOCS.glob("*.md") if NOTICE in page.read_text(encoding="utf-8")}
    generated |= {ROOT / ".ci/requirements.txt"}
    assert {ROOT / name for name in marked} == generated


def test_every_release_has_a_date():
    headings = re.findall(r"(?m)^## (\d.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    assert len(headings) >= 5
    assert [heading for heading in headings if not re.search(r" \(\d{4}-\d\d-\d\d\)$", heading)] == []


def test_the_notes_of_a_release_are_its_section():
    assert release_notes("v1.2.0", "1.2.0", CHANGELOG) == "### Added\n\n- New."


@pytest.mark.parametrize(
    ("tag", "heading", "problem"),
    [
        ("v1.3.0", "1.2.0 (2027-01-31)", "version.py has 1.2.0"),
        ("v1.2.0", "Unreleased", "is 'Unreleased'"),
        ("v1.2.0", "1.2.0", "YYYY-MM-DD"),
    ],
)
def test_a_release_that_is_not_prepared_is_refused(tag, heading, problem):
    with pytest.raises(SystemExit, match=problem):
        release_notes(tag, "1.2.0", CHANGELOG.replace("1.2.0 (2027-01-31)", heading))
