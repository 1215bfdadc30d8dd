"""The manual agrees with the code: generated pages, the commands that it shows, and how to install."""

import builtins
import collections.abc
import dataclasses
import re
import tomllib
import typing

import click

import shardkv
from shardkv.admin import Settings
from tests.make_reference import ARGUMENT_TYPES, DOCS, commands, fields, pages, result_types
from tests.worlds.documents import DOCUMENTS, ROOT


def test_the_references_are_current():
    outdated = [page.name for page, text in pages().items() if page.read_text(encoding="utf-8") != text]
    assert not outdated, "Run `python -m tests.make_reference`."


def is_record(kind):
    return dataclasses.is_dataclass(kind) or hasattr(kind, "__struct_fields__") or hasattr(kind, "_fields")


def has_meaning(text):
    """A default alone, or a pointer to another entry, explains nothing."""
    return bool(re.sub(r"(?s)\[?[Dd]efault:.*|^\s*(See|The same) .*", "", text or "").strip())


def test_every_public_variable_is_listed():
    facts = (DOCS.parent / "tests/releases/surface.txt").read_text()
    page = (DOCS / "configuration.md").read_text(encoding="utf-8")
    names = re.findall(r"(?m)^variable (SHARDKV_\w+)", facts)
    assert names and [name for name in names if f"| `{name}" not in page] == []


def test_every_public_field_and_setting_has_a_meaning():
    exported = [getattr(shardkv, name) for name in shardkv.__all__]
    jobs = [shardkv.DeadLetter, shardkv.JobInfo, shardkv.QueueJob]
    kinds = [Settings, *dict(result_types()).values(), *filter(is_record, exported), *jobs]
    meanings = {f"{kind.__name__}.{name}": meaning for kind in kinds for name, _, meaning in fields(kind)}
    assert {"ControllerSettings.split_bytes", "Node.ops_s", "Event.kind", "QueueCounts.dead"} <= meanings.keys()
    assert {"DeadLetter.error", "JobInfo.cursor", "QueueJob.attempt"} <= meanings.keys()
    assert [name for name, meaning in meanings.items() if not has_meaning(meaning)] == []
    assert [kind.__name__ for kind in kinds if not kind.__doc__] == []


def test_every_option_has_a_meaning():
    options = [
        (path, each) for path, command in commands() for each in command.params if isinstance(each, click.Option)
    ]
    assert len(options) > 300
    assert [(path, each.opts) for path, each in options if not each.hidden and not has_meaning(each.help)] == []


def test_every_configuration_key_has_a_meaning():
    """tests/shardkv/servers/test_config.py checks that this file has every key, and states its default."""
    text = (ROOT / "configs" / "one-machine.toml").read_text(encoding="utf-8")
    text = re.sub(r"(?m)^# (\w+ = \S+)$", r"\1", text)  # the keys that grow unless they are set
    keys = re.findall(r"(?m)^((?:#.*\n)*)(\w+) = ", text)
    assert len(keys) > 80
    assert [key for comment, key in keys if not has_meaning(comment.replace("#", ""))] == []


def test_the_reference_gives_the_default_of_every_configuration_key():
    _, *parts = re.split(r"(?m)^## (\w+)$", (DOCS / "configuration.md").read_text(encoding="utf-8"))
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    shown = {name: re.findall(r"(?m)^\| `(\w+)` \| `(.*?)`.* \| \S.* \|$", text) for name, text in sections.items()}
    shown = {name: tomllib.loads("\n".join(map(" = ".join, rows))) for name, rows in shown.items()}
    sample = (ROOT / "configs" / "one-machine.toml").read_text(encoding="utf-8")
    assert shown == tomllib.loads(re.sub(r"(?m)^# (\w+ = \S+)$", r"\1", sample))


def test_the_reference_of_admin_explains_the_types_that_it_names():
    texts = pages()
    page = texts[DOCS / "admin.md"] + texts[DOCS / "admin-results.md"]
    signatures = re.findall(r"(?s)```python\n(.*?)```", page)
    field_types = re.findall(r"(?m)^\| `\w+` \| `(.*?)` \|", page)
    named = set(re.findall(r"\b[A-Z]\w+", " ".join(signatures + field_types)))
    headings = re.findall(r"(?m)^#+ (\w+)$", page)
    known = {*headings, *ARGUMENT_TYPES, *shardkv.__all__, *dir(builtins), *dir(typing), *dir(collections.abc)}
    assert named > ARGUMENT_TYPES.keys()
    assert named - known == set()


def test_the_reference_gives_the_default_of_every_setting():
    section = pages()[DOCS / "admin.md"].partition("\n## Settings")[2].partition("\n## ")[0]
    shown = dict(re.findall(r"(?m)^\| `(\w+)` \| `.*?` \| `(.*?)`", section))
    assert shown == {name: repr(getattr(Settings(), name)) for name in Settings.__struct_fields__}


def test_no_page_has_a_control_character():
    """An escape in a docstring needs two backslashes. With one, `--help` sends the character to the terminal."""
    texts = {page.name: page.read_text(encoding="utf-8") for page in DOCS.glob("*.md")}
    assert [name for name, text in texts.items() if re.search(r"[\x00-\x08\x0b-\x1f\x7f]", text)] == []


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
    sections = re.findall(r"<!-- measured: (\w+)", (DOCS / "performance.md").read_text("utf-8"))
    names = [path.stem for path in (ROOT / "tests/bench").glob("[a-z]*.py") if path.stem not in sections]
    assert [name for name in names if not re.search(rf"tests\.bench(\.| import .*\b){name}\b", uses)] == []
