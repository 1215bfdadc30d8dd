"""Every key can be named on the command line, and a printed key never names another one."""

import random
import re
import shlex
import sys

import click
import pytest

from shardkv import Admin
from shardkv.base.units import has_escape, key_option, printable, printable_value, unescaped
from shardkv.cli.key_arguments import KeyArgument
from tests.make_reference import commands
from tests.worlds.cluster import cluster_world

PIECES = [
    *(text.encode() for text in ["\\", "\\", "n", "x", "u", "U", "00", "85", "ff", "a", " ", "'", '"', "é", "#"]),
    *(text.encode() for text in ["\n", "\t", "\0", "\x1b", "\x85", "\xa0", "\u202e", "\U000e0001"]),
    *[b"\x85", b"\xff", b"\xc3", b"\xed\xa0\x80"],
]
COMMANDS = dict(commands())
KEY_PARAMETERS = [
    (path, each) for path, command in COMMANDS.items() for each in command.params if isinstance(each.type, KeyArgument)
]


def random_keys(seed, count):
    rng = random.Random(seed)
    return [b"".join(rng.choices(PIECES, k=rng.randint(1, 6))) for _ in range(count)]


def test_a_printed_key_is_read_as_that_key():
    for key in random_keys(1, 10_000):
        text = printable(key)
        assert text.isprintable() and unescaped(text) == key
        assert has_escape(text) or text.encode() == key


def test_a_value_is_printed_with_an_escape_for_each_unprintable_letter():
    def shown(letter):
        escape = f"\\u{ord(letter):04x}" if "\x80" <= letter <= "\xff" else letter.encode("unicode_escape").decode()
        return letter if letter.isprintable() else escape

    for value in random_keys(3, 5000):
        assert printable_value(value) == "".join(map(shown, value.decode(errors="backslashreplace")))


def test_any_text_is_read_or_refused():
    for key in random_keys(2, 5000):
        try:
            unescaped(key.decode(errors="surrogateescape"))
        except ValueError as error:
            assert "Write" in str(error)


def test_every_line_of_scan_names_its_key_also_in_the_shell(run, router):
    router.store = {key: b"%d" % number for number, key in enumerate(sorted({*random_keys(3, 40)}))}
    printed = run("scan", "--keys-only").text.split("\n")[:-1]
    assert [run("get", "--escaped", text).out for text in printed] == [*router.store.values()]
    script = "".join(f"get {shlex.quote(text)} --escaped\n" for text in printed)
    assert run("shell", stdin=script.encode()).out.split() == [*router.store.values()]


def test_a_bound_from_scan_is_refused_until_a_reading_is_chosen(run, router):
    router.store = {b"id:" + number.to_bytes(2): b"v" for number in range(100)}
    stop = run("scan", "--keys-only").lines[16]
    refused = run("delete-range", "id:", stop, "--yes")
    assert (refused.code, len(router.store)) == (2, 100)
    assert re.search(r"'id:\\x00\\x10' is ambiguous.*--escaped.*--literal", refused.err)
    assert (run("delete-range", "id:", stop, "--yes", "--escaped").code, len(router.store)) == (0, 84)


def test_other_arguments_and_all_values_stay_literal(run, router):
    run("put", r"App\Models\User", r"a\nb")
    run("put", r"C:\temp", r"\x00", "--literal")
    run("batch", r"k\x00", r"\x00", "--escaped")
    assert run("batch", "k", "v", r"k\x01", "v").code == 2
    assert router.store == {rb"App\Models\User": rb"a\nb", rb"C:\temp": rb"\x00", b"k\0": rb"\x00"}
    assert run("scan").lines == ["App\\Models\\User\ta\\nb", "C:\\\\temp\t\\x00", "k\\x00\t\\x00"]
    assert run("get", r"a\\n", "--escaped").err == "Not found: a\\\\n\n"
    assert r"backslash of \x1 starts no escape" in run("get", r"k\x00\x1", "--escaped").err


@pytest.mark.parametrize("quote", ["", '"', "'"])
def test_the_shell_keeps_the_backslashes_of_keys(run, router, quote):
    def line(text):
        return run("shell", stdin=text.replace("|", quote).encode())

    router.store = dict.fromkeys([b"ax00", b"a\0", rb"a\x00", b"AppModels", rb"App\Models"], b"v")
    for text in (r"delete |a\x00|", r"put |a\x00| w", r"delete-range --prefix=|a\x00| --yes", r"delete |a\\x00|"):
        assert "ambiguous" in line(text).err
    assert line(r"delete --escaped |a\\x00| |App\Models|").code == line(r"put |a\x00| w --escaped").code == 0
    assert line(r'batch a\ b "c\\n"').code == 0
    assert router.store == {b"ax00": b"v", b"a\0": b"w", b"AppModels": b"v", b"a b": rb"c\n"}


def test_every_parameter_for_a_key_is_read_in_the_same_way():
    def is_for_a_key(parameter):
        return parameter.metavar == "KEY" or parameter.name in ("key", "keys", "prefix", "start", "stop", "split_at")

    others = {
        (path, each.name)
        for path, command in COMMANDS.items()
        for each in command.params
        if is_for_a_key(each) and not isinstance(each.type, KeyArgument) and not getattr(each, "is_flag", False)
    }
    assert others == {("shardkv bench", "keys"), ("shardkv import", "key")}  # a number, and a column
    with_options = {path for path, command in COMMANDS.items() if any("--escaped" in p.opts for p in command.params)}
    assert with_options == {path for path, _ in KEY_PARAMETERS} | {"shardkv batch"}


@pytest.mark.parametrize(("path", "parameter"), KEY_PARAMETERS, ids=lambda each: getattr(each, "name", each))
def test_each_parameter_has_both_readings(path, parameter):
    def read(*flags):
        words = [parameter.opts[0], r"a\n"] if isinstance(parameter, click.Option) else [r"a\n"]
        options = [each for each in COMMANDS[path].params if "--escaped" in each.opts]
        found = (
            click.Command("", params=[parameter, *options]).make_context("", [*words, *flags]).params[parameter.name]
        )
        found = found[0] if isinstance(found, list | tuple) else found
        return found.encode() if isinstance(found, str) else found

    assert (read("--escaped"), read("--literal")) == (b"a\n", rb"a\n")
    with pytest.raises(click.BadParameter, match="ambiguous"):
        read()


@pytest.mark.parametrize("key", [b"plain", b"a b{1}$x", b"id:\0\xff", rb"C:\temp"])
def test_advice_runs_as_printed(run, router, key):
    router.store = {key + b"1": b"v", b"z": b"v"}
    advice = key_option("--prefix", key)
    assert f"Did you mean {advice}?" in run("scan", printable(key + b"*"), "--escaped").err
    assert f"Pass {advice} for the keys" in run("delete-range", printable(key), "--escaped", "--yes").err
    assert (run("delete-range", *shlex.split(advice), "--yes").code, [*router.store]) == (0, [b"z"])


@pytest.mark.long
def test_commands_for_clusters_and_files_take_binary_keys(run, shared_cluster, tmp_path, monkeypatch):
    def ok(*words):
        keyspace = () if words[0] in ("keyspace", "shard") else ("--keyspace", name)
        done = run("--router", shared_cluster.address, *keyspace, *words, "--timeout", "60")
        assert done.code == 0, done.err
        return done

    name, prefix = "binary-bounds", ("--prefix", r"\xff\x00", "--escaped")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.jsonl").write_text('{"key": "a", "value": "1"}\n')
    ok("keyspace", "create", name, "--partition", "range", "--split-at", r"\x80\x00", "--escaped")
    with shared_cluster.client(keyspace=name, timeout=60) as db, Admin(shared_cluster.address) as admin:
        ok("shard", "split", str(admin.shards(name)[1].id), "--at", r"\xc0\x00", "--escaped")
        assert [shard.start for shard in admin.shards(name)] == [b"", b"\x80\0", b"\xc0\0"]
        db.put("other", "v")
        ok("import", "rows.jsonl", *prefix)
        assert ok("export", "-", *prefix).lines == ['{"key_b64":"/wBh","value":"1"}']
        ok("backup", "create", "backups")
        ok("drop-range", *prefix, "--yes")
        assert [*db.scan(keys_only=True)] == [b"other"]
        ok("backup", "restore", "backups", *prefix, "--yes")
        assert [*db.scan(keys_only=True)] == [b"other", b"\xff\0a"]
        admin.drop_keyspace(name)


@pytest.mark.long
def test_a_new_cluster_is_split_at_keys_with_escapes(tmp_path):
    shape = ("--partition", "range", "--split-at", r"a\x00", "--split-at", r"b\\n", "--escaped")
    with cluster_world(tmp_path, "--nodes", "1", *shape) as world, Admin(world.address) as admin:
        assert [shard.start for shard in admin.shards()] == [b"", b"a\0", rb"b\n"]


def test_meta_run_reads_the_keys_of_an_older_launcher():
    context = COMMANDS["shardkv meta run"].make_context("run", ["--split-at", r"\x80"])
    assert context.params["split_at"] == [r"\x80"]


def test_an_error_does_not_control_a_terminal(run, router, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert r"\x1b]0;title\x07" in run("get", "\x1b]0;title\x07\\n").err
