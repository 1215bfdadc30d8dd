"""A completed key reaches its command exactly as it is stored, in real shells on a terminal."""

import os
import shlex
import shutil
import sys
from contextlib import contextmanager

import pytest
from click.shell_completion import get_completion_class

from shardkv.cli.main import cli
from tests.worlds.terminal import terminal

KEYS = {
    "plai": "plain:one",
    "visi": "visitor:$(touch ran)`touch ran`(touch ran);touch ran",
    "gues": "guest:a keep",
    "quot": "quot'$(touch ran)'\"$(touch ran)\"!! \\$HOME \\'",
    "ends": 'ends"*"',
    "glob": "glob*",
    "comm": "comma,{a,b},#&|<>?[é]",
    "user:7=": "user:7=a b:c",
    "ann@": "ann@example.org x",
    "brac": "brace{order:7}~=%",
    "more": "more.1!\"'",
}
"""By what is typed before Tab."""
PLAIN_KEYS = {"plai": "plain:one", "city:I": "city:IS", "town:": "town:x=1", "bob@": "bob@example.org"}
UNFIT_KEYS = [b"--all", b"~root", b"line\ntouch ran", b"esc\x1b]0;title\x07", b"bin\xff", b"path\\new"]
PROGRAM = f"""#!/bin/sh
[ -n "$_SHARDKV_COMPLETE" ] && exec {shlex.quote(sys.executable)} -m shardkv
echo "ARGUMENTS $(printf '%s\\0' "$@" | od -An -v -tx1 | tr -d ' \\n') END"
"""
"""Completes as shardkv does, but only prints its arguments. It runs no command that a wrong answer has built."""
STARTS = {
    "bash": ["bash", "--norc", "--noprofile", "-i"],
    "zsh": ["zsh", "-f", "-i"],
    "fish": ["fish", "--no-config", "-i"],
}
LONG_SHELLS = [pytest.param(name, marks=pytest.mark.long) for name in STARTS]


@pytest.fixture
def shell(router, run, tmp_path, monkeypatch):
    """Opens a shell with a script. Its value types a line, and returns the arguments of the command."""
    router.store = dict.fromkeys([*map(str.encode, [*KEYS.values(), *PLAIN_KEYS.values()]), *UNFIT_KEYS], b"v")
    (tmp_path / "shardkv").write_text(PROGRAM)
    (tmp_path / "shardkv").chmod(0o755)
    (tmp_path / "glob-of-a-file").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("LC_ALL", "C.UTF-8")

    @contextmanager
    def opened(name, *, is_saved=False):
        def enter(line):
            shown.type(f"shardkv {line}\r")
            found = shown.wait_for(r"ARGUMENTS \w* END").split()[-2]
            shown.wait_for("ready>")
            assert not (tmp_path / "ran").exists()
            return bytes.fromhex(found).decode().split("\0")[:-1]

        if shutil.which(name) is None:
            pytest.skip(f"{name} is not installed; see tests/servers.sh")
        saved = get_completion_class(name)(cli, {}, "shardkv", "_SHARDKV_COMPLETE")  # what 0.10.0 printed
        prompt = "function fish_prompt; echo 'ready> '; end" if name == "fish" else "PS1='ready> '"
        first = "autoload -U compinit; compinit -u -D" if name == "zsh" else ""
        script = saved.source() if is_saved else run("completion", name).text
        (tmp_path / "script").write_text(f"{first}\n{script}\n{prompt}\n")
        with terminal(home=tmp_path, program=["setsid", "--ctty", *STARTS[name]]) as shown:
            shown.type("source ./script\r")
            shown.wait_for("ready>")
            yield enter

    return opened


def test_bash_does_not_run_a_key(shell):
    with shell("bash") as enter:
        assert enter("delete visi\t'quot\t") == ["delete", KEYS["visi"], KEYS["quot"]]


@pytest.mark.parametrize("quote", ["", "'", '"'])
@pytest.mark.parametrize("name", LONG_SHELLS)
def test_a_key_arrives_as_one_argument(shell, name, quote):
    with shell(name) as enter:
        for typed, key in KEYS.items():
            assert enter(f"delete {quote}{typed}\t") == ["delete", key]


@pytest.mark.parametrize("name", LONG_SHELLS)
def test_completion_continues_after_quoting_and_in_options(shell, name):
    with shell(name) as enter:
        assert enter("get guest:a\\ k\t") == enter("get guest:'a k\t") == ["get", KEYS["gues"]]
        assert enter("get 'guest:a 'k\t") == ["get", KEYS["gues"]]
        assert enter("delete-range --prefix=guest:\t") == ["delete-range", f"--prefix={KEYS['gues']}"]
        assert enter("delete-range city: city:I\t") == ["delete-range", "city:", "city:IS"]
        assert enter("delete-r\t--pre\tgues\t") == ["delete-range", "--prefix", KEYS["gues"]]
        assert enter("get --escaped bin\t") == ["get", "--escaped", "bin\\xff"]
        assert enter("get --literal pat\t") == ["get", "--literal", "path\\new"]
        assert enter("import glob-\t") == ["import", "glob-of-a-file"]


@pytest.mark.parametrize("name", LONG_SHELLS)
def test_a_second_tab_continues_what_the_first_has_quoted(shell, router, name):
    shared = "k'\"$(touch ran)!\\ :"
    router.store = {f"{shared}{end}".encode(): b"v" for end in "12"}
    with shell(name) as enter:
        for quote in ("", "'", '"'):
            assert enter(f"get {quote}k\t2\t") == ["get", f"{shared}2"]


@pytest.mark.parametrize("name", LONG_SHELLS)
def test_a_key_that_would_be_misread_is_not_offered(shell, router, name):
    with shell(name) as enter:
        for typed in ("lin", "esc", "bin", "pat"):
            assert enter(f"get {typed}\t") == ["get", typed]
        for key in ("--all", "~root", "=ls", "#x", "%self"):
            router.store = {key.encode(): b"v"}
            assert enter("delete \t") in (["delete"], *([] if key == "--all" else [["delete", key]]))


@pytest.mark.parametrize("name", LONG_SHELLS)
def test_a_saved_script_of_0_10_completes_plain_keys_and_mangles_no_others(shell, name):
    with shell(name, is_saved=True) as enter:
        for typed, key in PLAIN_KEYS.items():
            assert enter(f"get {typed}\t") == ["get", key]
        assert enter("get 'city:I\t") == ["get", "city:IS"]
        assert enter("delete-range --prefix=city:\t") == ["delete-range", "--prefix=city:IS"]
        for typed, key in KEYS.items():
            assert enter(f"delete {typed}\t") in (["delete", key], ["delete", typed])


@pytest.mark.long
def test_the_shell_of_shardkv_quotes_keys(router, tmp_path):
    router.store = {key.encode(): f"value {number}.".encode() for number, key in enumerate(KEYS.values())}
    with terminal("shell", home=tmp_path) as shown:
        shown.wait_for("shardkv>")
        for typed, end, number in (("'guest:a k", "eep'", 2), ("guest:a\\ ", "keep'", 2), ('"quot', "HOME", 3)):
            shown.type(f"get {typed}\t")
            shown.wait_for(end)
            shown.type("\r")
            shown.wait_for(rf"value {number}\.\s+shardkv>")
