"""The sessions of the guide to the embedded engine, typed in: what they show is what comes out."""

import doctest
import re
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[4] / "docs" / "embedded.md"


def test_the_sessions_of_the_guide_are_true(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = "\n".join(re.findall(r"^```pycon\n(.*?)^```", GUIDE.read_text(encoding="utf-8"), re.M | re.S))
    session = doctest.DocTestParser().get_doctest(text, {}, GUIDE.name, str(GUIDE), 0)
    assert len(session.examples) >= 8
    said: list[str] = []
    outcome = doctest.DocTestRunner(verbose=False).run(session, out=said.append)
    assert not outcome.failed, "".join(said)
