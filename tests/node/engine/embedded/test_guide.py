"""The sessions of the guide to the embedded engine, typed in: what they show is what comes out."""

import doctest
import re
from pathlib import Path

import pytest

from shardkv import Client
from shardkv_node.engine import Engine

GUIDE = Path(__file__).parents[4] / "docs" / "embedded.md"


def test_the_sessions_of_the_guide_are_true(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = "\n".join(re.findall(r"^```pycon\n(.*?)^```", GUIDE.read_text(encoding="utf-8"), re.M | re.S))
    session = doctest.DocTestParser().get_doctest(text, {}, GUIDE.name, str(GUIDE), 0)
    assert len(session.examples) >= 8
    said: list[str] = []
    outcome = doctest.DocTestRunner(verbose=False).run(session, out=said.append)
    assert not outcome.failed, "".join(said)


def test_the_guide_names_the_calls_that_an_engine_lacks() -> None:
    (listed,) = re.findall(r"(?s)has every call of .*? except (.*?)\. ", GUIDE.read_text(encoding="utf-8"))
    absent = {name for name in dir(Client) if not name.startswith("_") and not hasattr(Engine, name)}
    always_refused = {"topic", "subscribe"}
    assert set(re.findall(r"`(\w+)`", listed)) == absent | always_refused
