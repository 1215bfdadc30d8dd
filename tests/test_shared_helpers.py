"""Tests share helpers through modules that hold no tests: tests/worlds, or a module of their own folder."""

import re

from tests.worlds.documents import ROOT

SOURCES = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.glob("tests/**/*.py")}
IMPORT = re.compile(r"^ *(?:from (?:tests|\.)[\w.]* import (?:\([^)]*\)|.*)|import tests\b.*)", re.MULTILINE)


def test_nothing_imports_from_a_file_of_tests():
    found = [
        f"{name}: {statement}"
        for name, source in SOURCES.items()
        for statement in IMPORT.findall(source)
        if re.search(r"\btest_", statement)
    ]
    assert not found, "Move what is shared to tests/worlds, or to a module beside its users."


def test_waiting_for_a_condition_has_one_home():
    definition = re.compile(r"\n(?:async )?def (?:async_|wait_)?until\(")
    assert [name for name, source in SOURCES.items() if definition.search(source)] == ["tests/worlds/waiting.py"]
