"""The command line as a whole: finding commands, help, options, exit codes."""

import re
import subprocess
import sys

import click
import pytest

from shardkv import Admin, Client, RouterUnavailable
from shardkv.cli.main import COMMANDS, cli
from tests.shardkv.cli.kept_cluster import keep_cluster


def tree(command: click.Command, path: tuple[str, ...] = ()):
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from tree(command.get_command(context, name), (*path, name))


SCREEN_COLUMNS, SCREEN_LINES = 80, 24


@pytest.mark.parametrize("path", list(tree(cli)), ids=" ".join)
def test_every_help_has_its_purpose_and_then_examples_on_the_first_screen(path, run, monkeypatch):
    monkeypatch.setenv("COLUMNS", str(SCREEN_COLUMNS))
    done = run(*path, "--help")
    assert done.code == 0
    assert "\\b" not in done.out.decode()
    screen, _ = done.out.decode().split("\n\nOptions:\n")
    _usage, purpose, *rest = screen.split("\n\n")
    assert purpose.endswith(".")
    assert any(part.startswith("  Example") and "shardkv" in part for part in rest)
    assert len(screen.splitlines()) <= SCREEN_LINES


WITHOUT_RESULT = {"lock", "shell", "completion", "meta run", "node run", "queue work", "router run", "web"}
"""They run a program, or print a script."""


def test_every_command_that_prints_a_result_has_json():
    def options(path: tuple[str, ...]) -> set[str]:
        command: click.Command = cli
        for name in path:
            assert isinstance(command, click.Group)
            command = command.get_command(click.Context(command), name)
        return (
            {"--json"} if isinstance(command, click.Group) else {name for each in command.params for name in each.opts}
        )

    assert {" ".join(path) for path in tree(cli) if "--json" not in options(path)} == WITHOUT_RESULT


def test_help_lists_every_command(run):
    lines = run("--help").lines
    for name in COMMANDS:
        assert any(line.strip().startswith(name) for line in lines), name


@pytest.mark.parametrize("arguments", [["--help"], ["get", "--help"], ["cluster", "--help"], ["shard", "--help"]])
def test_help_and_lookup_load_nothing_heavy(arguments):
    code = (
        f"import sys; from shardkv.cli.main import main; main({arguments})\n"
        "heavy = {'asyncio', 'msgspec', 'rich', 'prompt_toolkit', 'psutil', 'uvloop', 'sqlite3'} & set(sys.modules)\n"
        "sys.exit(f'loaded: {heavy}' if heavy else 0)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, stdout=subprocess.DEVNULL, timeout=30)


def test_a_command_loads_no_other():
    code = (
        "import sys; from shardkv.cli.main import main\n"
        "main(['--router', '127.0.0.1:1', 'get', 'k', '--timeout', '0.01'])\n"
        "heavy = {'asyncio', 'rich', 'prompt_toolkit', 'psutil', 'uvloop', 'sqlite3'} & set(sys.modules)\n"
        "sys.exit(f'loaded: {heavy}' if heavy else 0)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, stderr=subprocess.PIPE, timeout=30)


@pytest.mark.new_interpreters
def test_python_m_shardkv_is_the_command():
    done = subprocess.run([sys.executable, "-m", "shardkv", "--version"], capture_output=True, text=True, timeout=30)
    assert done.returncode == 0
    assert done.stdout.startswith("shardkv")


@pytest.mark.parametrize(
    "arguments",
    [["nonsense"], ["get"], ["get", "a", "b"], ["scan", "--limit", "-1"], ["scan", "--nonsense"], ["put", "", "v"],
     ["scan", "b", "a"], ["get", "k", "--router", "nonsense"], ["get", "k", "--timeout", "0"],
     ["get", "k", "--keyspace", "orders"], ["import", "/does/not/exist"], ["bench", "--workload", "nonsense"]],
)  # fmt: skip
def test_usage_is_exit_code_2_and_one_sentence(arguments, run, router):
    done = run(*arguments)
    assert done.code == 2
    assert not done.out
    assert "Error" in done.err
    assert "Traceback" not in done.err


def test_unavailable_is_exit_code_3(run):
    done = run("--router", "127.0.0.1:1", "get", "k", "--timeout", "0.1")
    assert done.code == 3
    assert "127.0.0.1:1" in done.err
    assert done.err.count("\n") == 1


def test_an_option_of_the_command_wins_over_one_before_it_and_that_over_the_environment(run, router, monkeypatch):
    router.store = {b"k": b"v"}
    here, nowhere = router.address, "127.0.0.1:1"
    assert run("get", "k").out == b"v"
    assert run("--router", nowhere, "get", "k", "--router", here).out == b"v"
    monkeypatch.setenv("SHARDKV_ROUTER", nowhere)
    assert run("--router", here, "get", "k").out == b"v"
    assert run("get", "k", "--timeout", "0.05").code == 3
    assert run("--keyspace", "orders", "get", "k", "--router", here).code == 2
    assert run("--keyspace", "orders", "get", "k", "--router", here, "--keyspace", "default").out == b"v"


@pytest.mark.long
def test_every_command_and_client_means_the_same_cluster(run, monkeypatch, tmp_path):
    """The argument, else SHARDKV_ROUTER, else the cluster kept in ./shardkv-data, else the default port."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SHARDKV_ROUTER", raising=False)
    keep_cluster(tmp_path / "shardkv-data", bind="0.0.0.0", port=1)
    keep_cluster(tmp_path / "other", bind="127.0.0.1", port=2)
    commands = [["get", "k"], ["job", "list"]]

    def meant(*options, before=()):
        """The one address that all commands tried to reach."""
        told = {re.search(r"127\.0\.0\.\d:\d+", run(*before, *command, *options).err)[0] for command in commands}
        assert len(told) == 1, told
        return told.pop()

    with Client() as db, Admin() as admin:
        for call in (db.count, admin.jobs):
            with pytest.raises(RouterUnavailable, match=r"running at 127\.0\.0\.1:1:"):
                call()
    assert meant() == "127.0.0.1:1"
    assert meant("--data-dir", "other") == "127.0.0.1:2"
    commands.append(["cluster", "status"])
    monkeypatch.setenv("SHARDKV_ROUTER", "127.0.0.3:1")
    assert meant() == "127.0.0.3:1"
    assert meant("--router", "127.0.0.4:1") == meant(before=("--router", "127.0.0.4:1")) == "127.0.0.4:1"
    with Client() as db, pytest.raises(RouterUnavailable, match=r"running at 127\.0\.0\.3:1:"):
        db.count()
    assert "both select a cluster" in run("count", "--router", "127.0.0.1:1", "--data-dir", "other").err
    assert "There is no cluster in nowhere" in run("count", "--data-dir", "nowhere").err


def test_what_was_probably_meant_is_named(run, router):
    assert "Did you mean 'export'?" in run("exprot").err
    assert "Did you mean 'put'?" in run("set", "a", "b").err
    assert "Did you mean 'cluster status'?" in run("status").err
    assert "Did you mean 'up'?" in run("cluster", "start").err
    assert "Did you mean 'scan --prefix'?" in run("keys", "user*").err
    assert "Did you mean --prefix user:?" in run("scan", "user:*").err
    assert "START b is after STOP a. Put the lower key first. --reverse" in run("scan", "b", "a").err
