"""put, get, delete, ping, scan, shell and bench, as their output and exit codes."""

import json
import os
import shlex
from types import SimpleNamespace

import click
import pytest

from shardkv.base.units import parse_size
from shardkv.cli import progress
from shardkv.cli.data import ranges
from shardkv.cli.data.bench import percentiles_ms
from shardkv.cli.options import printable
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.messages import Op


def test_put_get_delete(run, router):
    assert run("put", "user:1000", "John").code == 0
    done = run("get", "user:1000")
    assert (done.code, done.out) == (0, b"John")
    assert run("delete", "user:1000").code == 0
    for verb in ("get", "delete"):
        done = run(verb, "user:1000")
        assert (done.code, done.out) == (1, b"")
        assert "user:1000" in done.err


def test_bytes_that_are_not_text_survive(run, router):
    value = os.fsdecode(b"\xff\xfe")
    run("put", "raw", value)
    assert router.store == {b"raw": b"\xff\xfe"}
    assert run("get", "raw").out == b"\xff\xfe"


def test_a_value_may_look_like_an_option(run, router):
    assert run("put", "k", "-5").code == 0
    assert router.store == {b"k": b"-5"}


def test_compare_and_set(run, router):
    first = json.loads(run("put", "k", "1", "--if-absent", "--json").out)["version"]
    assert run("get", "k", "--with-version").out == b"%d\t1" % first
    assert json.loads(run("get", "k", "--json").out) == {"key": "k", "value": "1", "version": first}
    for condition in (["--if-absent"], ["--if-version", "77"]):
        done = run("put", "k", "2", *condition)
        assert (done.code, done.out) == (1, b"")
        assert "It is not so." in done.err
    assert run("put", "k", "2", "--if-version", str(first)).code == 0
    assert router.store == {b"k": b"2"}
    assert run("put", "k", "2", "--if-version", "1", "--if-absent").code == 2
    assert run("get", "none", "--with-version").code == 1


def test_a_time_to_live_is_in_seconds(run, router):
    assert run("put", "k", "v", "--ttl", "1.5").code == 0
    assert run("incr", "n", "--ttl", "60").out == b"1\n"
    assert [write.ttl_ms for write in router.writes] == [1500, 60_000]
    assert run("put", "k", "v", "--ttl", "0").code == 2


def test_incr(run, router):
    assert run("incr", "n").out == b"1\n"
    assert run("incr", "n", "--by", "-5").out == b"-4\n"
    assert run("incr", "n", "--by", "x").code == 2
    assert router.store == {b"n": b"-4"}


def test_count(run, router):
    router.store = {b"a": b"1", b"b1": b"2", b"b2": b"3"}
    assert run("count").out == b"3\n"
    assert run("count", "b", "b2").out == b"1\n"
    assert run("count", "--prefix", "b", "--json").out == b'{"count":2}\n'
    assert run("count", "b", "a").code == 2


def test_delete_range_deletes_no_more_than_was_meant(run, router):
    router.store = {b"a": b"1", b"b1": b"2", b"b2": b"3", b"c": b"4"}
    for arguments, says in [
        ([], "Pass a start and a stop, a prefix, or --all to delete every key."),
        (["--prefix", ""], "--prefix is empty."),
        ([""], "Pass a start and a stop"),
        (["", "c"], "Pass a start, or --all"),
        (["b"], "Pass --prefix b for the keys that begin with it, or --all for all that follow."),
        (["--all", "--prefix", "b"], "contradict"),
    ]:
        done = run("delete-range", *arguments, "--yes")
        assert (done.code, says in done.err) == (2, True), done.err
        assert run("shell", stdin=f"delete-range {shlex.join(arguments)} --yes".encode()).err == done.err
    done = run("delete-range", "--prefix", "b")
    assert (done.code, done.out) == (2, b"")
    assert f"This would delete 2 keys that begin with b in keyspace default at {router.address}." in done.err
    assert "Cannot ask for confirmation without a terminal; pass --yes." in done.err
    assert len(router.store) == 4
    done = run("delete-range", "b", "b2", "--yes")
    assert done.lines == ["Deleted 1 key."]
    assert done.err == f"Deleting keys from b up to b2 in keyspace default at {router.address}.\n"
    assert run("delete-range", "--prefix", "b", "--yes", "--json").out == b'{"deleted":1}\n'
    assert run("delete-range", "b", "--all", "--yes").lines == ["Deleted 1 key."]
    assert router.store == {b"a": b"1"}
    assert run("delete-range", "--all", "--limit", "1", "--yes").lines == ["Deleted 1 key."]


def test_delete_range_goes_on_as_long_as_it_gets_on(run, router):
    router.store = {b"%03d" % number: b"v" for number in range(60)}
    router.page_rows = 10
    router.delay_s = lambda op: 0.3
    done = run("delete-range", "--all", "--yes", "--timeout", "1")
    assert done.code == 0, done.err
    assert done.lines[0].startswith("Deleted ")
    assert len(router.requests) > 3
    assert not router.store
    router.store = {b"k": b"v"}
    router.delay_s = lambda op: 10
    assert run("delete-range", "--all", "--yes", "--timeout", "0.2").code == 3


def test_delete_range_keeps_to_its_rate(run, router, monkeypatch):
    router.store = {b"%03d" % number: b"v" for number in range(60)}
    left_at_pauses, pauses_s = [], []

    def sleep(seconds):
        left_at_pauses.append(len(router.store))
        pauses_s.append(seconds)

    monkeypatch.setattr(ranges, "time", SimpleNamespace(monotonic=lambda: sum(pauses_s), sleep=sleep))
    assert run("delete-range", "--all", "--yes", "--rate", "200", "--limit", "50").lines == ["Deleted 50 keys."]
    assert left_at_pauses == [40, 20, 10]
    assert pauses_s == pytest.approx([0.1, 0.1, 0.05])
    router.cut_after = Op.DELETE_RANGE
    assert run("delete-range", "--all", "--yes", "--rate", "5").lines == ["Deleted 9 keys."], "a lost step is retried"
    assert not router.store
    assert run("delete-range", "--all", "--yes", "--rate", "0").code == 2


def test_delete_range_with_a_rate_reaches_all_shards(run, shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=4)
    with shared_cluster.client(keyspace=keyspace) as db:
        db.put_many({f"{prefix}{number}": "v" for prefix in "ab" for number in range(300)})
        target = "--router", shared_cluster.address, "--keyspace", keyspace
        assert run("delete-range", *target, "--prefix", "a", "--yes", "--rate", "1100").lines == ["Deleted 300 keys."]
        assert db.count() == db.count(prefix="b") == 300


def test_delete_range_with_a_rate_passes_each_key_once(run, shared_cluster, monkeypatch):
    keyspace, rows, pauses_s = shared_cluster.new_keyspace(shards=4), {f"k{number}": "v" for number in range(60)}, []
    with shared_cluster.client(keyspace=keyspace) as db:

        def write_again(seconds):
            pauses_s.append(seconds)
            assert len(pauses_s) < 30
            db.put_many(rows)

        monkeypatch.setattr(ranges, "time", SimpleNamespace(monotonic=lambda: 0, sleep=write_again))
        db.put_many(rows)
        command = "delete-range", "--router", shared_cluster.address, "--keyspace", keyspace, "--all", "--yes"
        assert run(*command, "--rate", "70").lines == ["Deleted 60 keys."]
        assert run(*command, "--rate", "9" * 400).lines == ["Deleted 60 keys."]


def test_delete_range_shows_its_progress_unless_it_is_quiet(run, router, monkeypatch):
    monkeypatch.setattr(progress, "FIRST_LINE_S", 0)
    router.store = {b"%03d" % number: b"v" for number in range(60)}
    router.page_rows = 10
    done = run("delete-range", "000", "020", "--yes")
    assert done.lines == ["Deleted 20 keys."]
    assert "\nDeleting: 10 keys, " in done.err
    done = run("delete-range", "020", "040", "--yes", "--quiet")
    assert (done.code, done.out, done.err) == (0, b"", "")
    done = run("delete-range", "--all", "--yes", "--quiet", "--json")
    assert (done.out, done.err) == (b'{"deleted":20}\n', "")


def test_ping(run, router):
    assert router.address in run("ping").lines[0]
    assert json.loads(run("ping", "--json").out)["round_trip_ms"] > 0


def test_scan(run, router):
    router.store = {b"a": b"1", b"b": b"two\nlines", b"\xff": b"\x00"}
    assert run("scan").lines == ["a\t1", "b\ttwo\\nlines", "\\xff\t\\x00"]
    assert run("scan", "a", "b").lines == ["a\t1"]
    assert run("scan", "b", "--keys-only", "--reverse").lines == ["\\xff", "b"]
    assert run("scan", "--limit", "1").lines == ["a\t1"]
    assert run("scan", "--prefix", "b", "--json").lines == ['{"key":"b","value":"two\\nlines"}']
    assert run("scan", "--keys-only", "--json", "--limit", "1").lines == ['{"key":"a"}']
    assert run("scan", "--prefix", "nothing").code == 0


@pytest.mark.parametrize(
    ("store", "lines"),
    [
        ({b"a": b"\xc3", b"b": b"\xa9"}, ["a\t\\xc3", "b\t\\xa9"]),
        ({b"a\\n": b"\\n", b"b": b""}, ["a\\\\n\t\\n", "b\t"]),
        ({b"a\\": "é".encode(), b"n": b"\t"}, ["a\\\té", "n\t\\t"]),
    ],
)
def test_a_row_is_printed_the_same_beside_any_other(run, router, store, lines):
    router.store = store
    assert run("scan").lines == lines


def test_an_unbuffered_scan_writes_pages_and_repeats_what_a_write_has_left(run, router, monkeypatch):
    router.store, writes = {b"%03d" % number: b"v" for number in range(100)}, []
    raw = SimpleNamespace(write=lambda data: writes.append(bytes(data[:400])) or len(writes[-1]), flush=lambda: None)
    monkeypatch.setattr(ranges, "sys", SimpleNamespace(stdout=SimpleNamespace(buffer=raw, flush=raw.flush)))
    assert run("scan").code == 0
    assert len(writes) == 2 and b"".join(writes) == b"".join(key + b"\tv\n" for key in router.store)


def test_a_scan_goes_on_by_its_cursor(run, router):
    router.store = {b"k%d" % n: b"v" for n in range(5)}
    first = run("scan", "--keys-only", "--limit", "3", "--show-cursor")
    assert first.lines == ["k0", "k1", "k2"]
    cursor = first.err.removeprefix("cursor: ").strip()
    rest = run("scan", "--cursor", cursor, "--show-cursor")
    assert rest.lines == ["k3\tv", "k4\tv"]
    assert rest.err == "cursor: none, this was the last page\n"
    assert run("scan", "k1", "k4", "--cursor", cursor).lines == ["k3\tv"]
    assert run("scan", "--prefix", "k1", "--cursor", cursor).lines == []
    for order, keys in (([], ["k2", "k3"]), (["--reverse"], ["k2", "k1"])):
        first = run("scan", "k1", "k4", *order, "--limit", "1", "--show-cursor")
        assert run("scan", "--keys-only", "--cursor", first.err.split()[-1]).lines == keys


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"plain text", "plain text"),
        ("å".encode(), "å"),
        (b"\\n", "\\\\n"),
        (b"a\tb", "a\\tb"),
        (b"\x1b[31m", "\\x1b[31m"),
    ],
)
def test_what_cannot_be_printed_is_escaped(value, text):
    assert printable(value) == text


def test_shell_from_a_pipe(run, router):
    script = b"""
    put user:1000 'John Smith'   # a comment
    put user:1001 Ann
    get user:1000
    get nobody
    range user:1000 user:1001
    batch p 1 q 2
    delete user:1001
    scan --prefix user: --limit 1
    scan user:1000 user:1001 --keys-only
    incr n --by 5
    incr n
    incr n -3
    put --if-absent --ttl 60 user:1002 '--ttl 5 is part of it'
    get user:1002
    put --if-version 99 user:1002 x
    get --with-version user:1000
    count user:1000 user:1002
    --keyspace default count --prefix p
    delete-range --prefix user: --yes
    put --ttl 5
    put --ttl 5 k
    put "--ttl" 5 k
    put --nonsense k v
    put -dash -
    get -dash
    incr n --by x
    shell
    quit
    put never reached
    """
    done = run("shell", stdin=script)
    assert done.code == 2
    assert done.lines == [
        "ok", "ok", "John Smith", "user:1000\tJohn Smith", "user:1001\tAnn", "ok, 2 values stored", "ok",
        "user:1000\tJohn Smith", "user:1000", "5", "6", "3", "ok", "--ttl 5 is part of it", "1\tJohn Smith", "1", "1",
        "Deleted 2 keys.", "ok", "ok", "-",
    ]  # fmt: skip
    assert router.store == {b"p": b"1", b"q": b"2", b"n": b"3", b"--ttl": b"5 k", b"-dash": b"-"}
    assert "Not found: nobody" in done.err
    assert "No such option '--nonsense'. If it is a key or a value, put `--` before" in done.err
    assert done.err.count("Error: ") == 6
    assert [write.ttl_ms for write in router.writes if write.ttl_ms > 0] == [60_000]


def test_an_error_ends_its_line_and_not_the_shell(run, router):
    done = run("shell", stdin=b"nonsense\nget\nput 'k\nput '' v\nbatch a\nput k v\nping\nhelp\n")
    assert done.code == 2
    assert router.store == {b"k": b"v"}
    assert done.err.count("Error: ") == 5
    assert "Missing argument 'KEY'" in done.err
    assert any(line.strip().startswith("delete-range") for line in done.lines)


def test_words_may_begin_with_a_dash(run, router):
    run("put", "n", "10")
    assert run("incr", "n", "-3").out == b"7\n"
    assert run("incr", "n", "-3", "--by", "-3").code == 2
    assert run("put", "-key", "-5", "--json").code == 0
    assert run("get", "-key").out == b"-5"
    assert run("scan", "-k", "-l", "--keys-only").lines == ["-key"]
    assert run("delete", "-key", "--json").out == b'{"deleted":1}\n'
    assert run("put", "--", "--key", "--value").code == 0
    assert run("get", "--", "--key").out == b"--value"
    assert "put `--` before the arguments" in run("get", "--key").err
    assert "requires an argument" in run("scan", "a", "--limit").err


def test_a_dash_is_standard_input(run, router):
    assert run("put", "photo", "-", stdin=b"\xff\x00\n").code == 0
    assert router.store == {b"photo": b"\xff\x00\n"}
    done = run("put", "photo", "-", stdin=b"x" * (DEFAULT_LIMITS.value_bytes_max + 5))
    assert (done.code, "the limit is" in done.err) == (2, True)
    assert run("batch", "name", "me", "photo", "-", stdin=b"\xff\x01").code == 0
    assert router.store == {b"name": b"me", b"photo": b"\xff\x01"}
    assert "Only one VALUE can be `-`" in run("batch", "a", "-", "b", "-").err


def test_a_default_of_a_dash_is_standard_input(run, router):
    assert run("get", "none", "--default", "-", stdin=b"\xff\x00\n").out == b"\xff\x00\n"
    router.store[b"k"] = b"v"
    assert run("get", "k", "--default", "-", stdin=b"other").out == b"v"
    done = run("get", "none", "--default", "-", stdin=b"x" * (DEFAULT_LIMITS.value_bytes_max + 5))
    assert (done.code, done.out, "the limit is" in done.err) == (2, b"", True)


def test_a_size_may_have_a_unit(run, router):
    for text, size in {
        "4096": 4096,
        "64M": 64 << 20,
        "1.5GiB": 3 << 29,
        "64MB": 64_000_000,
        "0": 0,
        "2k": 2048,
    }.items():
        assert parse_size(text) == size
    for text in ("", "M", "-1", "64X", "1e3", "\u0664"):
        with pytest.raises(ValueError, match="is not a size"):
            parse_size(text)
    assert "is not a size" in run("bench", "--value-bytes", "many").err


def test_a_command_is_not_silent_for_long(run, router, monkeypatch):
    monkeypatch.setattr(progress, "SILENT_S", 0.05)
    router.delay_s = lambda op: 0.3
    assert run("get", "k").err.startswith(f"Waiting for the cluster at {router.address} ...\n")
    router.delay_s = lambda op: 0
    assert "Still" not in run("get", "k").err


@pytest.mark.parametrize(
    ("line", "key", "value"),
    [
        ('put k {"a":1}', "k", '{"a":1}'),
        ('put "two words" [1, "x"]  ', "two words", '[1, "x"]'),
        ("put k it's #1 \\ here", "k", "it's #1 \\ here"),
        ("PUT k 'John Smith'  # quoted as a whole", "k", "John Smith"),
        ('put k "a" "b"', "k", '"a" "b"'),
        ("put k ''", "k", ""),
    ],
)
def test_the_shell_stores_a_value_as_it_is_typed(line, key, value, run, router):
    done = run("shell", stdin=line.encode())
    assert (done.code, done.lines) == (0, ["ok"]), done.err
    assert router.store == {key.encode(): value.encode()}


def test_the_shell_helps_with_one_command_and_with_a_word_too_many(run, router):
    assert "Print the value of KEY" in run("shell", stdin=b"help get").text
    assert len(run("shell", stdin=b"?").lines) > 5
    assert "Omit the first word." in run("shell", stdin=b"shardkv get a").err


@pytest.mark.parametrize("workload", ["fill", pytest.param("read", marks=pytest.mark.long), "mixed", "scan"])
def test_bench_runs_every_workload(workload, run, router):
    done = run("bench", "--workload", workload, "--keys", "300", "--operations", "200", "--clients", "2",
               "--pipeline", "3", "--value-bytes", "10", "--json")  # fmt: skip
    assert done.code == 0, done.err
    told = json.loads(done.out)
    assert told["operations"] == 200
    assert told["errors"] == {}
    assert told["operations_per_second"] > 0
    assert set(told["latency_ms"]) == {"p50", "p99", "p99.9", "max"}
    assert sum(part["operations"] for part in told["by_operation"].values()) == 200
    assert len(router.store) == (200 if workload == "fill" else 300)
    assert all(len(value) == 10 for value in router.store.values())
    if workload == "scan":
        assert told["rows_scanned"] > 200


def test_bench_counts_errors(run, router):
    from shardkv.errors import InvalidArgument

    run("bench", "--workload", "fill", "--keys", "50")
    router.refusals = [InvalidArgument("No.") for _ in range(7)]
    router.refusals.insert(0, InvalidArgument("No."))
    done = run("bench", "--workload", "fill", "--keys", "50", "--pipeline", "1", "--json")
    assert json.loads(done.out)["errors"] == {"invalid_argument": 8}
    assert json.loads(done.out)["operations"] == 42


def test_percentiles():
    assert percentiles_ms([]) == {}
    took = [number / 1000 for number in range(1, 1001)]
    assert percentiles_ms(took) == {"p50": 501.0, "p99": 991.0, "p99.9": 1000.0, "max": 1000.0}


def test_rows_that_arrive_end_the_wait_for_the_cluster_also_without_a_terminal():
    with click.Context(click.Command("import")) as context, progress.message_when_slow("Waiting"):
        progress.RowProgress("Importing", None).show(0, 1)
        assert context.meta[progress._SLOW].finished.is_set()
