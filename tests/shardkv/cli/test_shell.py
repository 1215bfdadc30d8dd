"""The shell obeys options as the command line does, and keeps values as they are typed."""

import json
import random
import shlex
from unittest.mock import Mock

import pytest

from shardkv import Admin, Client
from shardkv.cli.data.shell import PUT_OPTIONS
from shardkv.cli.data.shell_line import split_line
from shardkv.errors import DeadlineExceeded, ShardUnavailable


@pytest.mark.parametrize(
    ("line", "options", "value", "doubtful"),
    [
        ("put k open --ttl 3600 --if-absent", "--ttl 3600 --if-absent", "open", ""),
        ("put k two  words --ttl=5  # a comment", "--ttl=5", "two  words", ""),
        ("put --json k --ttl 5 'a b' --if-absent", "--json --ttl 5 --if-absent", "a b", ""),
        ('put k {"a": "b --ttl 5"} --keyspace "p"', "--keyspace p", '{"a": "b --ttl 5"}', ""),
        ("put k 'open --ttl 5'", "", "open --ttl 5", ""),
        ("put -- k open --ttl 5", "", "open --ttl 5", ""),
        ("put k open --tll 5", "", "open --tll 5", "--tll"),
        ("put k --ttl 5 is part of it", "", "--ttl 5 is part of it", "--ttl"),
        ("put k a -- b", "", "a -- b", ""),
    ],
)
def test_options_are_told_from_the_value(line, options, value, doubtful):
    assert split_line(line, PUT_OPTIONS) == (["put", *options.split(), "--", "k", value], doubtful)


def test_json_and_quoted_values_arrive_unchanged_beside_any_options():
    rng = random.Random(1)
    for _ in range(500):
        text = "".join(rng.choices([" ", '"', "'", "\\", "#", "a", " --ttl 5", " --json"], k=rng.randrange(8)))
        as_json = json.dumps(rng.choice([[text], {text: text}]))
        typed, value = rng.choice([(as_json, as_json), (json.dumps(text), text)])
        before, after = rng.choice(["", "--keyspace p"]), rng.choice(["", "--ttl 7", "--if-absent --ttl 7"])
        expected = [*shlex.split(before), "put", *after.split(), "--", "k", value]
        assert split_line(f"{before} put k {typed} {after}".strip(), PUT_OPTIONS) == (expected, "")


def test_the_example_of_put_works_and_a_misspelled_option_is_refused(run, router):
    run("put", "session:7", "keep")
    done = run("shell", stdin=b"put session:7 open --ttl 3600 --if-absent\nput k v --tll 5")
    assert (done.code, router.store) == (2, {b"session:7": b"keep"})
    assert "--tll is not an option" in done.err


def test_the_shell_has_a_help_of_its_own(run, router):
    text = run("shell", stdin=b"help").text
    assert "use KEYSPACE" in text and "delete-range" in text and "Usage:" not in text


def test_use_selects_a_keyspace_and_a_script_ends_if_it_is_unknown(run, shared_cluster):
    one, two = shared_cluster.new_keyspace(shards=1), shared_cluster.new_keyspace(shards=1)
    script = f"put a 1\nuse {two}\nput b 2\nput c 3 --ttl 60 --timeout 30\nuse nowhere\nput d 4"
    done = run("shell", "--router", shared_cluster.address, "--keyspace", one, stdin=script.encode())
    assert (done.code, "nowhere" in done.err, "were not run" in done.err) == (2, True, True), done.err
    for keyspace, keys in ((one, [b"a"]), (two, [b"b", b"c"])):
        with shared_cluster.client(keyspace=keyspace) as db:
            assert list(db.scan(keys_only=True)) == keys


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("delete user#1", ["delete", "user#1"]),
        ("delete-range --prefix 'a b'#1 # it's a comment", ["delete-range", "--prefix", "a b#1"]),
        ("get '#1' \\#2", ["get", "#1", "#2"]),
        ("# put k v", []),
    ],
)
def test_a_comment_starts_only_at_the_start_of_a_word(line, words):
    assert split_line(line, PUT_OPTIONS).words == words


@pytest.mark.parametrize("typed", ["v # no comment", "it's", "a  b"])
def test_a_put_after_options_keeps_its_value_as_typed(run, router, typed):
    run("shell", stdin=f"--keyspace default put k {typed}".encode())
    assert router.store == {b"k": typed.encode()}


@pytest.mark.parametrize("error", [ShardUnavailable, DeadlineExceeded])
def test_use_does_not_need_every_shard(run, router, monkeypatch, error):
    monkeypatch.setattr(Client, "exists", Mock(side_effect=error("The shard does not answer.")))
    done = run("shell", stdin=b"use default\nput a 1")
    assert (done.code, router.store) == (0, {b"a": b"1"})


def test_follow_protects_all_keyspaces_unless_its_own_line_names_one(run, router, monkeypatch):
    monkeypatch.setattr(Admin, "follow_backup", follow := Mock())
    run("shell", stdin=b"backup follow b\n--keyspace p backup follow b\nbackup follow b --keyspace q")
    assert [call.kwargs["keyspaces"] for call in follow.call_args_list] == [None, ("p",), ("q",)]
