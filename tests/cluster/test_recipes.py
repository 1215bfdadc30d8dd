"""The sections of the guides, each by itself: its code is run, and its session shows what comes out."""

import doctest
import functools
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from shardkv import Client
from tests.worlds.cluster import ClusterWorld
from tests.worlds.documents import DOCS, PAGES, blocks

ADDRESS = "127.0.0.1:7400"
SECTIONS = [(page, section) for page, (_, *sections) in PAGES.items() for section in sections if "```py" in section]


@pytest.fixture(scope="module")
def url_of(shared_cluster: ClusterWorld) -> Callable[[str], str]:
    """Return the URL that replaces the address on a page. Each page has its own keyspace."""
    return functools.cache(
        lambda page: f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace('range', shards=4)}"
    )


@pytest.fixture
def names(url_of: Callable[[str], str], page: str) -> Iterator[dict[str, Any]]:
    """What the introduction defines."""
    found: dict[str, Any] = {}
    code = blocks(PAGES[page][0], "python").replace(ADDRESS, url_of(page))
    exec(compile(code, page, "exec", dont_inherit=True), found)  # without this file's postponed annotations
    yield found
    found["db"].close()


@pytest.mark.parametrize(("page", "section"), SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_a_section_does_what_it_shows(
    url_of: Callable[[str], str], names: dict[str, Any], page: str, section: str
) -> None:
    section = section.replace(ADDRESS, url_of(page))
    exec(compile(blocks(section, "python"), page, "exec", dont_inherit=True), names)
    session = doctest.DocTestParser().get_doctest(blocks(section, "pycon"), names, page, str(DOCS / page), 0)
    assert session.examples
    report: list[str] = []
    outcome = doctest.DocTestRunner(verbose=False).run(session, out=report.append, clear_globs=False)
    assert not outcome.failed, "".join(report)


def test_the_reference_lists_every_call_of_the_client() -> None:
    page = (DOCS / "api-client.md").read_text(encoding="utf-8")
    calls = [name for name in dir(Client) if not name.startswith("_") and callable(getattr(Client, name))]
    assert [name for name in calls if f"### Client.{name}\n" not in page] == []
