"""A change discards the results that may depend on it, and keeps the others."""

import pytest

from tests.battery.inputs import DURATIONS, Inputs
from tests.battery.lanes import Job
from tests.battery.project import Project

FILES = {
    "tests/test_plain.py": "",
    "tests/test_guide.py": "from tests.worlds import (\n    pages,\n)",
    "tests/worlds/pages.py": 'GUIDE = DOCS / "guide.md"',
    "tests/test_links.py": 'PAGES = DOCS.glob("*.md")',
    "tests/test_story.py": 'run("-m", "tests.simulation")',
    "tests/simulation/__main__.py": "",
}
ALL = {"plain", "guide", "links", "story"}


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    for name, text in FILES.items():
        project.write(name, text)
    return project


def keys(project, *, is_long=False):
    inputs = Inputs(project.root)
    return {(name, inputs.key(Job(f"tests/test_{name}.py", is_long))) for name in ALL}


@pytest.mark.parametrize(
    ("changed", "discarded"),
    [
        ("shardkv/client.py", ALL),
        ("node/_compiled.so", ALL),
        ("configs/node.toml", ALL),
        ("tests/worlds/unused.py", ALL),
        ("tests/releases/golden/data", ALL),
        ("tests/test_plain.py", {"plain", "links"}),
        ("docs/guide.md", {"guide", "links"}),
        ("docs/other.md", {"links"}),
        ("tests/simulation/world/disk.py", {"story", "links"}),
        (DURATIONS, set()),
    ],
)
def test_a_changed_file(project, changed, discarded):
    project.write(changed, "# old")
    before = keys(project)
    project.write(changed, "# new")
    assert {name for name, _ in before - keys(project)} == discarded


def test_a_variable_of_shardkv_discards_all(project, monkeypatch):
    before = keys(project)
    monkeypatch.setenv("SHARDKV_PURE_PYTHON", "yes")
    assert not before & keys(project)


def test_a_server_for_the_long_tests_discards_only_their_results(project, monkeypatch):
    project.write("tests/servers.sh", "if long; then\n    from_debian some-server its-package\nfi")
    monkeypatch.setenv("PATH", str(project.root / "dist"), prepend=":")
    default, long = keys(project), keys(project, is_long=True)
    project.write("dist/some-server", "")
    assert default == keys(project)
    assert not long & keys(project, is_long=True)
