"""The manual agrees with the code: generated pages, the commands that it shows, and how to install."""

import re

import click

from tests.make_reference import DOCS, commands, pages
from tests.test_readme import DOCUMENTS, ROOT


def test_the_references_are_current():
    outdated = [page.name for page, text in pages().items() if page.read_text(encoding="utf-8") != text]
    assert not outdated, "Run `python -m tests.make_reference`."


def test_the_index_lists_every_page():
    index = (DOCS / "README.md").read_text(encoding="utf-8")
    assert [page.name for page in DOCS.glob("*.md") if f"({page.name})" not in index] == ["README.md"]


def is_accepted(words, known):
    path = "shardkv"
    for word in words:
        if word == "--":
            break
        if word.startswith("--"):
            flags = {flag for each in known[path].params for flag in each.opts + each.secondary_opts}
            if word.partition("=")[0] not in {*flags, "--help"}:
                return False
        elif isinstance(known[path], click.Group):
            path += f" {word}"
            if path not in known:
                return False
    return True


def test_the_commands_and_options_shown_exist():
    known = dict(commands())
    first_words = "|".join(path.split()[1] for path in known if path.count(" ") == 1)
    shown = [
        (document.name, line)
        for document in DOCUMENTS
        for line in re.findall(rf"(?m)(?:^|\$ |`)shardkv ((?:{first_words}) [^`|&;#)\n]*)", document.read_text("utf-8"))
    ]
    assert len(shown) > 100
    assert [(name, line) for name, line in shown if not is_accepted(line.split(), known)] == []


def test_no_install_command_takes_shardkv_from_pypi():
    files = [*DOCUMENTS, *(path for path in (ROOT / "configs").rglob("*") if path.is_file())]
    files += [path for folder in ("shardkv", "node", "router", "tests/bench") for path in (ROOT / folder).rglob("*.py")]
    by_name = re.compile(rb"""pip install (-\S+ )*['"]?shardkv(?!(\[[^]]*\])? @|[-/])""")
    assert [str(path) for path in files if path.suffix != ".pyc" and by_name.search(path.read_bytes())] == []


def test_each_benchmark_is_cited_or_used():
    texts = [path.read_text("utf-8") for path in (*DOCUMENTS, *(ROOT / "tests").rglob("*.py"))]
    lines = [line for text in texts for line in text.splitlines() if "tests.bench" in line]
    uses = "\n".join(line for line in lines if re.match(r"\s*from tests\.bench|.*`python -m", line))
    names = [path.stem for path in (ROOT / "tests/bench").glob("[a-z]*.py")]
    assert [name for name in names if not re.search(rf"tests\.bench(\.| import .*\b){name}\b", uses)] == []
