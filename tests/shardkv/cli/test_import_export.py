"""import and export: what is read is what is stored, what is stored is what comes back, and nothing is skipped."""

import io
import json
import random
import re
import time
from math import inf
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.cli.options import LONG_BYTES, as_line, as_lines
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.importing import parts, storing
from shardkv.importing.lines import ROW_BYTES_MAX
from shardkv.importing.reader import ImportReader, ReadOptions
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Write
from shardkv.wire.messages import ShardProblem
from tests.shardkv.client.dict_router import Asked


def rows_of(text: bytes, form: str = "jsonl", template: str | None = None, prefix: bytes = b""):
    return list(ImportReader(io.BytesIO(text), "file", ReadOptions(format=form, key=template, prefix=prefix.decode())))


@given(st.lists(st.tuples(st.binary(min_size=1, max_size=9), st.binary(max_size=9), st.integers(0, 10**15))))
def test_exported_rows_come_back_exactly(rows):
    exported = (
        as_line(key, value, expires_at_ms / 1000 if expires_at_ms else None) for key, value, expires_at_ms in rows
    )
    assert rows_of(b"".join(exported)) == rows


@pytest.mark.long
def test_the_longest_value_fits_into_a_line():
    for value in (b"\x01", b'"', "å".encode() * 2, b"\xff"):
        value *= DEFAULT_LIMITS.value_bytes_max // len(value)
        assert rows_of(as_line(b"\x01" * DEFAULT_LIMITS.key_bytes_max, value))[0].value == value


def test_what_each_form_stores():
    assert rows_of(b'{"key":"a","value":"1"}\n\n{"value":[1, {"x":"\xc3\xa5"}],"key":"b"}') == [
        (b"a", b"1", 0),
        (b"b", '[1,{"x":"å"}]'.encode(), 0),
    ]
    table = b'\xef\xbb\xbfcc,name,value\r\nIS,"Rey, ""R""",1\r\nNO,"two\nlines",\r\n'
    assert [row.key for row in rows_of(table, "csv", "{cc}:{name}", b"city:")] == [
        b'city:IS:Rey, "R"',
        b"city:NO:two\nlines",
    ]
    assert rows_of(b'{"key":7,"value":"x"}') == [(b"7", b"x", 0)]
    assert rows_of(b"key\tvalue\texpires_at_ms\na\t1\t\n  \nb\t2\t7\n", "tsv") == [(b"a", b"1", 0), (b"b", b"2", 7)]
    assert rows_of(b'{"id":7,"x":1.5}\n', template="id", prefix=b"p") == [(b"p7", b'{"id":7,"x":1.5}', 0)]


@pytest.mark.parametrize("number", ["1.10", "12345678901234567.89", "1e400", "-0", "1E+2", "9" * 5000])
def test_numbers_keep_their_spelling(number):
    assert rows_of(f'{{"id": {number}, "n": [ {number} ]}}'.encode(), template="id") == [
        (number.encode(), f'{{"id":{number},"n":[{number}]}}'.encode(), 0)
    ]
    assert rows_of(f'{{"key": {number}, "value": {number}}}'.encode()) == [(number.encode(), number.encode(), 0)]


@pytest.mark.parametrize(
    ("template", "value", "key"),
    [
        ("{id:05d}", "7", "00007"),
        ("{id:05d}", '"7"', "00007"),
        ("{id:+.2f}!", "1e2", "+100.00!"),
        ("{id:>4s}", "1.10", "1.10"),
        ("{id:*>4s}{id:x}", "255", "*255ff"),
    ],
)
def test_a_key_is_formatted_as_its_template_says(template, value, key):
    assert rows_of(f'{{"id":{value}}}'.encode(), template=template)[0].key == key.encode()


@pytest.mark.parametrize(
    ("text", "form", "template", "says"),
    [
        (b'{"key":"a","value":"1"}\nnonsense\n', "jsonl", None, "line 2: it is not JSON"),
        (b"[1]\n", "jsonl", None, "line 1: it is not a JSON object"),
        (b'{"key":"a"}\n', "jsonl", None, 'it has no "value"'),
        (b'{"key":"a","value":null}\n', "jsonl", None, 'it has no "value"'),
        (b'{"key":"","value":""}\n', "jsonl", None, "its key is empty"),
        (b'{"key":true,"value":""}\n', "jsonl", None, 'its "key" is neither a string nor a number'),
        (b'{"key_b64":"***","value":""}\n', "jsonl", None, 'its "key_b64" is not base64'),
        (b'{"key":"a","key_b64":"YQ==","value":""}\n', "jsonl", None, 'it has both "key" and "key_b64"'),
        (b'{"key":"a","value":"","note":1}\n', "jsonl", None, 'besides key and value, it has "note"; use --key'),
        (b'{"key":"a","value":"","expires_at_ms":1.5}\n', "jsonl", None, "not a number of milliseconds"),
        (b'{"key":"\\ud800","value":""}\n', "jsonl", None, "surrogate"),
        (b'{"key":"\xff","value":""}\n', "jsonl", None, "not UTF-8"),
        (b'{"a":1}\n', "jsonl", "id", 'it has no column "id"'),
        (b'{"n":1,"users": [\n {"id":1}]}', "jsonl", "id", "If the rows are inside this one, extract them"),
        (b'{"id":{"0":1},"n":{"0":"a"}}', "jsonl", "id", "orient='records'"),
        (b'{"tags":["a"]}\n', "jsonl", "id", 'only "tags". Correct the line.'),
        (b'{"id":null}\n', "jsonl", "id", 'no text or number in the column "id"'),
        (b'{"id":true}\n', "jsonl", "id", 'column "id"'),
        (b'{"id":1}\n', "jsonl", "{id", "Invalid key template"),
        (b'{"id":1}\n', "jsonl", "{}", "contains no column"),
        (b'{"id":1}\n', "jsonl", "{id:05}", "a format that is not supported"),
        (b'{"id":1}\n', "jsonl", "{id:05s}", "a format that is not supported"),
        (b'{"id":1}\n', "jsonl", "{id!r}", "a format that is not supported"),
        (b'{"id":1.5}\n', "jsonl", "{id:05d}", 'its "id" is "1.5", which is not an integer'),
        (b'{"id":1e9999}\n', "jsonl", "{id:.1f}", 'its "id" is "1e9999"'),
        (b'{"id":1,"x":{"n":1,"n":2}}\n', "jsonl", "id", 'line 1: it contains the name "n" twice'),
        (b'{"id":1,"x":[NaN]}\n', "jsonl", "id", "line 1: it contains NaN"),
        (b"key,value\na,1\nb\n", "csv", None, "line 3: it has 1 column but the header has 2"),
        (b'key,value\na,"1"x\n', "csv", None, "line 2: it is not valid"),
        (b'"key"x,value\n', "csv", None, "line 1: it is not valid"),
        (b"", "csv", None, "no header"),
        (b'{"a":' + b"[" * 100_000, "jsonl", None, "line 1: it is nested too deeply"),
    ],
)
def test_a_row_that_cannot_be_stored_is_named(text, form, template, says):
    with pytest.raises(InvalidArgument, match=re.escape(says)):
        rows_of(text, form, template)


@pytest.mark.parametrize(
    ("form", "endless"),
    [("jsonl", b"x"), ("jsonl", b'{"key":["ab",'), ("csv", b"a"), ("csv", b'key,value\n"'), ("tsv", b"a\t")],
)
def test_memory_stays_bounded_whatever_a_file_holds(form, endless):
    class Endless(io.RawIOBase):
        """No end, and hardly ever the end of a line."""

        given = 0

        def readable(self):
            return True

        def readinto(self, buffer):
            part = endless if not self.given else b"a" * len(buffer)
            buffer[: len(part)] = part
            self.given += len(part)
            return len(part)

    file = Endless()
    with pytest.raises(InvalidArgument, match=r"file, line \d: it is"):
        list(ImportReader(io.BufferedReader(file, 1 << 20), "file", ReadOptions(format=form)))
    assert file.given < 2 * ROW_BYTES_MAX


def test_an_export_and_import_makes_an_equal_store(shared_cluster, run):
    """Arbitrary bytes, sizes and TTLs, on real nodes, through files that only shardkv has seen."""
    rng = random.Random(5)
    rows = {rng.randbytes(rng.randrange(1, 20)): rng.randbytes(rng.choice([0, 1, 30, 3000])) for _ in range(600)}
    ttls = [rng.choice([inf, inf, 60, 3600.5, 86400 * 365]) for _ in rows]
    old, new = (shared_cluster.new_keyspace(partition, shards=4) for partition in ("hash", "range"))
    router = ("--router", shared_cluster.address)
    with shared_cluster.client(keyspace=old, timeout=30) as db:
        db.batch_put(list(rows), list(rows.values()), ttl=ttls)
        db.put("soon", "gone", ttl=0.001)
    exported = run("export", "-", "--keyspace", old, *router).out
    assert f"Imported {len(rows)} rows." in run("import", "-", "--keyspace", new, *router, stdin=exported).err
    with shared_cluster.client(keyspace=new, timeout=30) as db:
        found = list(db.scan(with_ttl=True))
        assert [(key, value) for key, value, _ in found] == sorted(rows.items())
        left = {key: ttl for key, _, ttl in found}
        for key, ttl in zip(rows, ttls, strict=True):
            assert left[key] == ttl or ttl - 60 < left[key] <= ttl + 1
        assert list(db.scan(with_ttl=True, reverse=True, limit=5))[-1][:2] == sorted(rows.items())[-5]


def test_a_row_that_has_expired_is_left_out(run, router, tmp_path):
    text = as_line(b"a", b"1", time.time() - 1) + as_line(b"b", b"2", time.time() + 100) + as_line(b"c", b"3")
    done = run("import", "-", stdin=text)
    assert done.err.splitlines() == [
        f"Importing standard input into keyspace default at {router.address}.",
        "Imported 2 rows. Skipped 1 expired row.",
    ]
    assert router.store == {b"b": b"2", b"c": b"3"}
    assert 0 < router.ttls[b"b"] <= 100_000
    assert router.ttls[b"c"] == 0
    assert run("import", "-", "--json", stdin=text).out == b'{"imported":2,"expired":1}\n'


def test_import_and_export(run, router, tmp_path):
    source, copy = tmp_path / "in.jsonl", tmp_path / "out.jsonl"
    source.write_bytes(b"".join(as_line(b"k%05d" % number, bytes([number % 256])) for number in range(9_000)))
    assert run("import", str(source)).code == 0
    assert len(router.store) == 9_000
    assert run("export", "--prefix", "k0", str(copy)).code == 0
    assert copy.read_bytes() == source.read_bytes()
    assert run("export", "-").out == source.read_bytes()
    router.store.clear()
    assert run("import", "-", stdin=source.read_bytes()).code == 0
    assert len(router.store) == 9_000
    assert sorted(path.name for path in tmp_path.iterdir()) == ["in.jsonl", "out.jsonl"]


def test_the_format_follows_the_name_and_the_prefix_is_put_in_front(run, router, tmp_path):
    table = tmp_path / "t.tsv"
    table.write_text("id\tname\n1\tAnn\n")
    assert run("import", str(table), "--key", "id", "--prefix", "user:").code == 0
    assert router.store == {b"user:1": b'{"id":"1","name":"Ann"}'}


def test_an_export_that_fails_leaves_the_old_file(run, router, tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.client.blocking.client_partitions.PATIENCE_S", 0)
    target = tmp_path / "out.jsonl"
    target.write_text("old")
    router.store = {b"k": b"v"}
    router.refusals = [ShardUnavailable("Away.") for _ in range(1000)]
    assert run("export", str(target), "--timeout", "0.1").code == 3
    assert target.read_text() == "old"
    assert list(tmp_path.iterdir()) == [target]


def test_an_export_of_nothing_does_not_replace_a_file(run, router, tmp_path):
    target = tmp_path / "out.jsonl"
    target.write_text("old")
    done = run("export", str(target))
    assert (done.code, "was not overwritten" in done.err) == (2, True)
    assert target.read_text() == "old"
    assert run("export", str(tmp_path / "new.jsonl")).code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["new.jsonl", "out.jsonl"]


def test_a_bad_row_stops_the_import_and_correcting_it_lets_it_go_on(run, router, tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 10)
    rows = [as_line(b"k%03d" % number, b"v") for number in range(50)]
    source = tmp_path / "in.jsonl"
    source.write_bytes(b"".join([*rows[:35], b"nonsense\n", *rows[36:]]))
    done = run("import", str(source))
    assert done.code == 2
    assert "line 36" in done.err
    assert "35 rows were stored" in done.err
    assert len(router.store) == 35
    source.write_bytes(b"".join(rows))
    router.store.clear()
    done = run("import", str(source), "--resume")
    assert done.code == 0, done.err
    assert "Resuming after 30 rows" in done.err
    assert set(router.store) == {b"k%03d" % number for number in range(30, 50)}
    assert list(tmp_path.iterdir()) == [source]


@pytest.mark.parametrize("form", ["csv", "tsv"])
def test_an_import_resumes_after_the_last_acknowledged_row(form, run, router, tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 10)
    between = "," if form == "csv" else "\t"
    source = tmp_path / f"in.{form}"
    source.write_text(
        f"key{between}value\n" + "".join(f'k{number:03}{between}"two\nlines {number}"\n' for number in range(40))
    )
    monkeypatch.setattr(storing, "RETRY_S", 0)
    failing = Failing(router.store, after=25)
    router.store = failing
    done = run("import", str(source), "--timeout", "1")
    assert done.code == 3
    assert "20 rows were stored" in done.err
    assert "--resume" in done.err
    router.store = dict(failing)
    router.requests.clear()
    assert run("import", str(source), "--resume").code == 0
    assert router.store == {f"k{number:03}".encode(): f"two\nlines {number}".encode() for number in range(40)}
    assert router.requests.count(Write) == 2
    assert list(tmp_path.iterdir()) == [source]


class Failing(dict):
    """A store that takes so many keys and then fails."""

    def __init__(self, held, after):
        super().__init__(held)
        self._after = after

    def __setitem__(self, key, value):
        if len(self) >= self._after:
            raise ShardUnavailable("Away.")
        super().__setitem__(key, value)


def test_a_resume_of_something_else_is_refused(run, router, tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    source = tmp_path / "in.jsonl"
    rows = [as_line(b"k%d" % number, b"v") for number in range(5)]
    source.write_bytes(b"".join([*rows, b"nonsense\n"]))
    assert run("import", str(source)).code == 2
    sidecar = Path(f"{source}.shardkv-progress")
    assert json.loads(sidecar.read_text())["rows"] == 4
    done = run("import", str(source), "--resume", "--prefix", "x:")
    assert (done.code, "was started with --format jsonl --keyspace default." in done.err) == (2, True)
    source.write_bytes(b"".join([as_line(b"changed", b"v"), *rows[1:]]))
    done = run("import", str(source), "--resume")
    assert (done.code, "has changed" in done.err) == (2, True)
    sidecar.write_text("nonsense")
    done = run("import", str(source), "--resume")
    assert (done.code, "Cannot read" in done.err) == (2, True)
    assert run("import", str(source)).code == 0
    assert not sidecar.exists()
    assert "No unfinished import" in run("import", str(source), "--resume").err


def test_standard_input_cannot_be_resumed(run, router):
    done = run("import", "-", "--resume")
    assert done.code == 2
    assert "Cannot resume" in done.err


def test_an_import_writes_a_batch_again_whose_outcome_is_unknown(run, router, tmp_path):
    source = tmp_path / "in.jsonl"
    source.write_bytes(b"".join(as_line(b"k%02d" % number, b"v") for number in range(50)))
    router.lost_keys = {b"k07": ShardProblem(3, "outcome_unknown", "Shard 3 was lost.", {}, "")}
    numbers = set()

    def look(asked: Asked) -> float:
        """Once the client has given the batch up, and another write comes, the shard is back."""
        numbers.update(write.numbers for write in router.writes)
        if len(numbers) > 1:
            router.lost_keys = {}
        return 0.0

    router.delay_s = look
    done = run("import", "--timeout", "0.5", str(source))
    assert done.code == 0, done.err
    assert "Retrying" in done.err
    assert "Imported 50 rows." in done.err
    assert len(router.store) == 50


@pytest.mark.long
def test_an_import_that_gives_up_says_how_to_go_on_and_nothing_about_single_keys(run, router, tmp_path, monkeypatch):
    monkeypatch.setattr(storing, "RETRY_S", 0)
    monkeypatch.setattr(parts, "BATCH_ROWS", 1)
    source = tmp_path / "in.jsonl"
    source.write_bytes(as_line(b"a", b"v") + as_line(b"b", b"v"))
    router.lost_keys = {b"b": ShardProblem(3, "outcome_unknown", "Shard 3 was lost.", {}, "Read the key.")}
    done = run("import", str(source))
    assert done.code == 3
    assert done.err.endswith("Shard 3 was lost. 1 row was stored. To continue, run the same command with --resume.\n")
    router.lost_keys = {}
    done = run("import", str(source), "--resume")
    assert "Imported 2 rows: 1 in the earlier run, 1 in this one." in done.err


def test_an_import_that_fails_in_its_first_batch_can_be_resumed(run, router, tmp_path):
    source = tmp_path / "in.jsonl"
    source.write_bytes(as_line(b"a", b"v") + b"nonsense\n")
    assert "1 row was stored. To continue, run the same command with --resume" in run("import", str(source)).err
    source.write_bytes(as_line(b"a", b"v"))
    done = run("import", str(source), "--resume")
    assert "Resuming with the first row." in done.err
    assert (done.code, list(tmp_path.iterdir())) == (0, [source])


@pytest.mark.parametrize("expiry", [None, 1.5])
@pytest.mark.parametrize(
    "odd", [b"", bytes(range(128)), "é\u2028😀".encode(), b"\xff", bytes(LONG_BYTES + 1)], ids=range(5)
)
def test_a_page_is_written_as_its_rows_are(odd, expiry):
    for rows in ([(b"a", b"1", None), (b"b", odd, expiry)], [(odd, b"1", None)]):
        lines = [as_line(*row) for row in rows]
        assert as_lines(*map(list, zip(*rows, strict=True))) == b"".join(lines)
        assert (
            lines[-1] == json.dumps(json.loads(lines[-1]), ensure_ascii=False, separators=(",", ":")).encode() + b"\n"
        )
