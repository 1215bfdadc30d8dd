"""Each command that shardkv prints is complete, and each page that it names exists.

In a message, a command that starts with `shardkv` is one to run, so it has all required arguments: their values, or
names in capitals. A message that only mentions a command omits that word, as in "`backup follow` has stalled".
"""

import ast
import re
import shlex

import click
import pytest

from tests.make_reference import commands
from tests.worlds.documents import DOCUMENTS, ROOT

COMMANDS = dict(commands())
VALUE = "VALUE"
"""Stands for each value in a template. One value can be several options."""
SOURCES = [path for tree in ("shardkv", "node", "router") for path in (ROOT / tree).rglob("*.py")]
SHOWN_FILES = [
    ROOT / "configs/monitoring/alerts.yml",
    ROOT / "configs/helm/shardkv/templates/NOTES.txt",
    *(ROOT / "shardkv/servers/web/static").glob("*.js"),
]


def messages(node):
    """Yield the strings below a node of the syntax tree, except docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values)
    elif isinstance(node, ast.Constant):
        yield str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from messages(child)


def printed_texts():
    for path in SOURCES:
        source = path.read_text(encoding="utf-8")
        if re.search(r"""["'].*shardkv [a-z]""", source):  # parsing all is slow
            yield from ((path.name, message) for message in messages(ast.parse(source)))
    for path in SHOWN_FILES:
        yield path.name, path.read_text(encoding="utf-8")


def commands_in(text):
    """Return the commands between backticks, on lines of their own, and after a shell operator."""
    text = re.sub(r"(?m)^\s*#.*", "", text)  # a comment in a file that shardkv writes
    text = re.sub(r"\{\{.*?\}\}|\{\w+\}", VALUE, text)
    groups = "|".join(path.split()[1] for path in COMMANDS if path.count(" ") == 1)
    quoted = re.findall(r"`(shardkv [^`|&]*)", text)
    bare = re.findall(rf"(?m)(?:^ +|[|&] |-- |\$\()(shardkv (?:--|(?:{groups})\b)[^`|&<>)\n]*)", text)
    return quoted + bare


def problem_of(line):
    """Return why the command line would refuse this, or "". Nothing runs, and values are not converted."""
    path, *words = shlex.split(re.sub(r" -\d+", " 1", line), comments=True)  # a negative number is no option
    while True:
        if path.endswith(VALUE):
            return ""  # the template chooses the command
        command = COMMANDS.get(path)
        if command is None:
            return "no such command"
        context = click.Context(command)
        try:
            given, rest, _ = command.make_parser(context).parse_args([*words])
        except click.UsageError as error:
            return error.format_message()
        if not (rest and isinstance(command, click.Group)):
            break
        path, words = f"{path} {rest[0]}", rest[1:]
    if "--help" in words:
        return ""
    if set(rest) - {VALUE}:
        return f"too many arguments: {rest}"
    named = {name for name, value in given.items() if value and isinstance(value, str | tuple | list)}
    missing = [each.name for each in command.params if each.required and each.name not in named]
    return f"lacks {missing}" if missing else ""


@pytest.mark.parametrize(
    "line",
    ["shardkv cluster heal", "shardkv backup list", "shardkv ping --fast", "shardkv get a b", "shardkv node run"],
)
def test_a_wrong_command_is_noticed(line):
    (found,) = commands_in(f"Run `{line}`.")
    assert problem_of(found)


def test_the_commands_in_messages_and_alerts_are_complete():
    found = {(name, line) for name, text in printed_texts() for line in commands_in(text)}
    assert len(found) > 120
    assert sorted(f"{name}: {line}: {problem}" for name, line in found if (problem := problem_of(line))) == []


def test_the_examples_in_help_texts_are_complete():
    examples = [
        re.split(r"Examples?[:,]", (command.help or "").partition("\f")[0])[-1] for command in COMMANDS.values()
    ]
    found = {line for text in examples for line in commands_in(re.sub(r"`.*?`", "", text))}
    assert len(found) > 150
    assert sorted(f"{line}: {problem}" for line in found if (problem := problem_of(line))) == []


def test_the_pages_that_code_and_configuration_name_exist():
    others = [path for folder in ("configs", ".github", ".ci") for path in (ROOT / folder).rglob("*") if path.is_file()]
    texts = [path.read_text(encoding="utf-8", errors="replace") for path in (*SOURCES, *SHOWN_FILES, *others)]
    named = {page for text in texts for page in re.findall(r"\bdocs/[\w-]+\.md|\b[A-Z_]{4,}\.md", text)}
    assert len(named) > 20
    assert sorted(page for page in named if not any(document.match(page) for document in DOCUMENTS)) == []
