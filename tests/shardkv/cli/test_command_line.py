"""Every option is honored or refused, wherever it stands and whatever its value."""

import click
import pytest

from shardkv import Client, InvalidArgument
from shardkv.cli.command_line import MAY_BE_EMPTY
from shardkv.cli.main import TASKS, cli
from tests.shardkv.cli.command_tree import commands

BEFORE_THE_COMMAND = [each.opts[0] for each in cli.params if not each.is_flag]


def flags_of(command):
    return {flag for each in command.params if isinstance(each, click.Option) for flag in each.opts}


@pytest.fixture
def parsed(monkeypatch):
    """The options with which commands were started. They do not run, and need no arguments."""
    started = []
    for _, command in commands():
        for param in command.params:
            monkeypatch.setattr(param, "required", False)
        monkeypatch.setattr(command, "invoke", lambda ctx: started.append((ctx.params, dict(ctx.meta))))
    return started


@pytest.mark.parametrize("flag", BEFORE_THE_COMMAND)
def test_an_option_before_a_command_is_the_same_as_after_it(run, parsed, flag):
    def values():
        params, meta = parsed.pop()
        return {name: value for name, value in (params | meta).items() if value in ("shop", ("shop",))}

    for name, command in commands():
        done = run(flag, "shop", *name.split())
        if flag in flags_of(command):
            before = values()
            assert run(*name.split(), flag, "shop").code == done.code == 0, name
            assert before and before == values(), name
        else:
            assert done.code == 2 and f"{flag} does not apply to `{name}`" in done.err and not parsed, name


def test_no_way_to_name_a_command_loses_an_option(run, parsed):
    assert run("--keyspace", "shop", "user", "--", "add", "bob").code == 2 and not parsed
    assert run("--keyspace", "shop", "--", "user", "add", "bob").code == 2 and not parsed
    assert "No such command" in run("--keyspace", "shop", "user", "ad").err
    for words in (["table"], ["queue", "--json"], ["get", "--", "-k"]):
        assert run("--keyspace", "shop", *words).code == 0 and parsed.pop()[0]["keyspace"] == "shop"


def test_an_empty_value_is_refused_unless_it_has_a_meaning(run, parsed):
    unused = set(MAY_BE_EMPTY)
    for name, command in commands():
        for option in command.params:
            if isinstance(option, click.Option) and not option.is_flag:
                flag = max(option.opts, key=len)
                listed = MAY_BE_EMPTY & {flag, f"{name} {flag}"}
                unused -= listed
                assert (f"{flag} is empty" in run(*name.split(), f"{flag}=").err) != bool(listed), (name, flag)
    assert not unused


def test_an_empty_word_that_is_no_option_is_left_alone(run, router):
    assert run("put", "--", "--ttl", "").code == 0 and router.store == {b"--ttl": b""}
    assert run("get", "-missing", "--default", "").code == 0
    assert "--prefix is empty" in run("export", "--prefix", "").err
    assert "--keyspace is empty" in run("get", "-k", "--keyspace", "").err


@pytest.mark.parametrize("variable", ["SHARDKV_ROUTER", "SHARDKV_CLUSTER_ID"])
def test_an_empty_variable_selects_no_cluster(run, router, monkeypatch, tmp_path, variable):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(variable, "")
    if variable == "SHARDKV_CLUSTER_ID":
        monkeypatch.delenv("SHARDKV_ROUTER")
    for words in (["cluster", "logs"], ["cluster", "renew-certificate"]):
        done = run(*words)
        assert done.code == 2 and f"{variable} is empty" in done.err, words
    if variable == "SHARDKV_CLUSTER_ID":
        monkeypatch.setenv("SHARDKV_ROUTER", router.address)
    with pytest.raises(InvalidArgument, match=f"{variable} is empty"):
        Client()
    assert f"{variable} is empty" in run("count").err and not router.requests


def test_the_help_groups_the_commands_by_task(run):
    sections = run("--help").out.decode().split("\n\n")[-len(TASKS) :]
    listed = {part.split(":")[0]: [line.split()[0] for line in part.splitlines()[1:]] for part in sections}
    assert listed == {task: [*names] for task, names in TASKS.items()}
    assert listed["Run a cluster"][:2] == ["cluster", "host"]
