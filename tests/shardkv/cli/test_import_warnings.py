"""An import names the first line that it stores differently from what the user probably meant."""

import io
import random

import click
import pytest

from shardkv.cli import progress
from shardkv.cli.data.importing import files
from shardkv.importing.reader import ImportReader, ReadOptions


def read(lines, key, **options):
    reader = ImportReader(io.BytesIO("\n".join([*lines, ""]).encode()), "in.csv", ReadOptions(key=key, **options))
    keys = [key for batch in reader.batches(7, 10**6) for key in batch.keys]
    assert len(keys) == len(lines) - 1
    return keys, reader.notes()


@pytest.mark.parametrize("header", ["a,c,b", "c,b,a", '\ufeff"b","a","c"'])
def test_a_header_in_another_order(header):
    lines = ["a,b,c", *["1,2,3"] * 20, header, "4,5,6", header]
    *_, last = ImportReader(io.BytesIO("\n".join(lines).encode()), "in.csv", ReadOptions(key="a")).batches(7, 10**6)
    assert "line 22: it has the header's names in another order" in last.bad.message
    assert not read(lines, "a", keep_headers=True)[1]
    assert not read(["a,b,c", "1,2,3", "b,b,a", "b,a,"], "a")[1]


@pytest.mark.parametrize(
    ("spec", "odd", "reason"), [("04d", "-3", "negative"), ("04d", "10000", "wider"), ("06f", "1.5", "decimals")]
)
def test_the_first_number_out_of_place(spec, odd, reason):
    lines = ["n", *map(str, range(20)), odd, "5", odd]
    _, (note,) = read(lines, f"{{n:{spec}}}")
    assert "Line 22 " in note
    assert reason in note
    assert not read(lines, "{n}")[1]
    assert not read(lines[:21], f"{{n:{spec}}}")[1]


@pytest.mark.parametrize("spec", ["03d", "3d", "+04d", "<3d", "_>3d", "02x", "06,d", "06.2f", "06f", "012.5e"])
def test_keys_without_a_warning_sort_by_their_numbers(spec):
    rng = random.Random(spec)
    for _ in range(60):
        numbers = [rng.randint(-2, 10 ** rng.randint(1, 4)) for _ in range(3)]
        numbers = sorted(number / rng.choice([1, 4]) if spec[-1] in "ef" else number for number in numbers)
        keys, notes = read(["n", *map(str, numbers)], f"{{n:{spec}}}")
        assert notes or keys == sorted(keys)


def test_an_empty_input_is_named(run, router):
    done = run("import", "-", stdin=b"")
    assert done.code == 0 and "Warning: standard input is empty." in done.err
    assert "empty" not in run("import", "-", stdin=b"key,value\n").err


def test_a_slow_input_does_not_look_like_a_failed_connection(run, router, tmp_path, monkeypatch):
    def open_slowly(*arguments, **options):
        timers.append(click.get_current_context().meta[progress._SLOW].is_alive())
        return open_lone_text(*arguments, **options)

    timers, open_lone_text = [], files.open_lone_text
    monkeypatch.setattr(progress, "SILENT_S", 600)
    monkeypatch.setattr(files, "open_lone_text", open_slowly)
    (path := tmp_path / "a.csv").write_text("key,value\na,1\n")
    assert run("import", str(path)).code == 0
    assert timers == [False]
