"""The recipes, each by itself: its code is run, and its session shows what comes out."""

from __future__ import annotations

import doctest
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.worlds.cluster import ClusterWorld

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {
    page: re.split(r"^## ", (DOCS / page).read_text(encoding="utf-8"), flags=re.M)
    for page in ("recipes.md", "data-modeling.md", "transactions.md", "watch.md", "tables.md", "queues.md")
}
SECTIONS = [(page, section) for page, (_, *sections) in PAGES.items() for section in sections if "```py" in section]


def blocks(text: str, language: str) -> str:
    return "\n".join(re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S))


@pytest.fixture(scope="module")
def keyspace(shared_cluster: ClusterWorld) -> str:
    return shared_cluster.new_keyspace()


@pytest.fixture
def names(shared_cluster: ClusterWorld, keyspace: str, page: str) -> Iterator[dict[str, Any]]:
    """What the introduction defines."""
    here = f'"{shared_cluster.address}", keyspace="{keyspace}"'
    found: dict[str, Any] = {}
    code = blocks(PAGES[page][0], "python").replace('"127.0.0.1:7400"', here)
    exec(compile(code, page, "exec", dont_inherit=True), found)  # without this file's postponed annotations
    yield found
    found["db"].close()


@pytest.mark.parametrize(("page", "section"), SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_a_recipe_does_what_it_shows(
    shared_cluster: ClusterWorld, keyspace: str, names: dict[str, Any], page: str, section: str
) -> None:
    here = f'"{shared_cluster.address}", keyspace="{keyspace}"'
    exec(blocks(section, "python").replace('"127.0.0.1:7400"', here), names)
    session = doctest.DocTestParser().get_doctest(blocks(section, "pycon"), names, page, str(DOCS / page), 0)
    assert session.examples or "def test_" in section
    told: list[str] = []
    outcome = doctest.DocTestRunner(verbose=False).run(session, out=told.append, clear_globs=False)
    assert not outcome.failed, "".join(told)
