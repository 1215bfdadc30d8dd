"""`import` of several files, folders, Parquet and zstd."""

import gzip
import os
import random
import time
from compression import zstd
from contextlib import closing
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest

from shardkv.errors import InvalidArgument
from shardkv.importing import import_files, repeated_keys
from shardkv.importing.arrow import inputs
from tests.shardkv.cli.importing_world import write


@pytest.mark.parametrize("jobs", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_folder_as_spark_leaves_it(importer, jobs):
    top = "_lake/year=2026"
    write(f"{top}/day=03%2F01/part-0", {"id": [1, 2]})
    write(f"{top}/day=007/a.csv.zst", zstd.compress(b"x,id\na,3\nb,4\n"))
    write(f"{top}/day=007/b.csv.gz", gzip.compress(b"id;y\n5;c\n"))
    write(f"{top}/day=9/_n=__HIVE_DEFAULT_PARTITION__/c.json", '{"id":6}\n{"id":7,"day":"own"} \n{"id":8}\n')
    for name in ("_SUCCESS", "_manifest.json", "day=9/.c.json.crc", "day=9_$folder$", "_temporary/0/part-1"):
        write(f"{top}/{name}", "no rows")
    write(f"{top}/day=9/empty.csv", "")
    words = top, "--key", "{day}:{id}", "--jobs", jobs, "--ttl", "1h"
    assert "may not have finished" in importer.refused(*words) and not importer.rows()
    assert importer(*words, "--allow-partial") == {"imported": 8, "expired": 0}
    assert importer.rows() == {
        "03/01:1": {"id": 1, "day": "03/01"},
        "03/01:2": {"id": 2, "day": "03/01"},
        "007:3": {"x": "a", "id": "3", "day": "007"},
        "007:4": {"x": "b", "id": "4", "day": "007"},
        "007:5": {"y": "c", "id": "5", "day": "007"},
        "9:6": {"id": 6, "day": "9", "_n": None},
        "own:7": {"id": 7, "day": "own", "_n": None},
        "9:8": {"id": 8, "day": "9", "_n": None},
    }
    assert "Skipped 6 " in importer.messages
    assert 3000 < importer.db.ttl("9:8") <= 3600
    assert os.listdir() == ["_lake"]


def test_a_named_file_is_read_by_its_content_alone(importer):
    importer(write("day=1/_a.parquet", "PAR1,b\nk,PAR1"), write("day=1/.b.csv", {"PAR1": ["l"]}), "--key", "PAR1")
    assert importer.rows() == {"k": {"PAR1": "k", "b": "PAR1"}, "l": {"PAR1": "l"}}


def test_a_column_wins_over_a_nested_field(importer):
    write("in/a", {"a": [{"b": 1}], "a.b": [2]})
    write("in/b", {"A": [{"B": 3}]})
    write("in/c", '{"a":{"b":4}}\n{"a":{"b":5},"a.b":6}\n{"a":{"B":7}}\n')
    write("in/d", '{"a":{"b":8}}\n{"a":{"b":9}}\n')
    importer("in", "--key", "{a.b:02d}")
    assert list(importer.rows()) == ["02", "03", "04", "06", "07", "08", "09"]


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_a_row_keeps_its_own_expiry_despite_a_ttl(importer, form):
    soon = int(time.time() + 500) * 1000
    columns = {"Key": ["a", "b", "c"], "value": [1, 2, 3], "expires_at_ms": [None, soon, 5]}
    file = write("a", columns if form == "parquet" else f"key,value,expires_at_ms\na,1,\nb,2,{soon}\nc,3,5\n")
    assert importer(file, "--ttl", "1h") == {"imported": 2, "expired": 1}
    assert importer.rows() == {"a": 1, "b": 2}
    assert importer.db.ttl("b") < 600 < importer.db.ttl("a") <= 3600


def test_a_corrected_folder_resumes(importer, monkeypatch):
    monkeypatch.setattr(inputs, "PART_ROWS", 20)
    write("in/a.csv", "id\nfirst\n")
    write("in/b", {"id": [*range(57), None]}, row_group_size=10)
    message = importer.refused("in", "--key", "id")
    assert "in/b, row 58: it has no text or number" in message and "at least 41 rows" in message
    importer.db.delete_many(["first", "39"])
    assert "was started with" in importer.refused("in", "--key", "id", "--prefix", "p", "--resume")
    importer.refused("in", "--key", "id", "--resume")
    assert not importer.db.exists("39")
    write("in/b", {"id": range(58)}, row_group_size=10)
    assert importer("in", "--key", "id", "--resume")["imported"] == 59
    assert importer.rows().keys() == set(map(str, range(58)))
    assert os.listdir() == ["in"]


def test_the_last_row_still_wins_after_an_earlier_file_has_changed(importer):
    write("in/a.csv", "key,value\nk,1\n")
    write("in/c.csv", "key,value\nk,3\n")
    write("in/d.csv", "key,value\n,4\n")
    importer.refused("in")
    write("in/a.csv", "key,value\nk,11\n")
    os.rename("in/d.csv", "in/b.csv")
    assert "have changed" in importer.refused("in", "--resume")
    os.unlink("in/b.csv")
    assert importer("in", "--resume", "--last-wins")["imported"] == 2
    assert importer.rows() == {"k": 3}


@pytest.mark.parametrize("rows_read", [0, 1])
def test_a_rewrite_of_the_same_size_is_noticed(importer, rows_read):
    def rewrite(progress):
        if (progress.phase, progress.rows) == ("importing", rows_read):
            write("a.csv", "id\n2\n")

    os.utime(write("a.csv", "id\n1\n"), (1, 1))
    with pytest.raises(InvalidArgument, match="has changed during the import"):
        import_files(importer.db, "a.csv", key="id", on_progress=rewrite)
    assert "2" not in importer.rows()


def test_refusals_before_the_first_row(importer):
    good = write("good", {"id": [1]})
    os.mkdir("empty")
    write("in/old/a", {"id": [2]})
    write("delta/_delta_log/0.json", "{}")
    for words, expected in [
        (
            [write("a", {"id": [1], "t": pa.array([[1]], pa.fixed_shape_tensor(pa.int8(), [1]))})],
            'a, row 1: its column "t" has',
        ),
        ([write("b", {"name": [1]})], 'b, row 1: it has no column "id"'),
        ([write("c", Path(good).read_bytes()[:-9])], "c: the Parquet file is damaged"),
        (["empty"], "no files"),
        (["in", "--exclude", "olf/*"], 'No file matches "olf/*" of --exclude'),
        (["delta"], "deleted rows"),
        (["./good"], "given twice"),
        (["--delimiter", ";"], "only to text files"),
        (["--format", "csv"], "the file is Parquet"),
        (["--replace"], "only with --bulk"),
        (["--shards", 0], "only with --bulk"),
        (["--ttl", 0], "ttl"),
        (["-", "--resume"], "Cannot resume"),
        (["s3://user:secret@bucket/a"], "Write s3://BUCKET"),
    ]:
        message = importer.refused(good, *words, "--key", "id")
        assert expected.lower() in message.lower() and "secret" not in message
    assert importer.rows() == {}


def test_a_pattern_needs_a_file_in_only_one_folder(importer):
    write("one/a.csv", "id\n1\n")
    write("two/b.csv", "id\n2\n")
    write("two/b.old", "id\n3\n")
    assert importer("one", "two", "--key", "id", "--exclude", "*.old")["imported"] == 2


def test_the_column_of_a_folder_is_not_dropped_unasked(importer):
    write("in/day=1/a.csv", "key,value\na,1\n")
    assert '--ignore "day"' in importer.refused("in") and not importer.rows()
    assert importer("in", "--ignore", "day")["imported"] == 1


def test_an_indented_description_is_skipped_although_it_has_the_column_of_the_key(importer):
    write("in/datapackage.json", '{\n "id": "set"\n}\n')
    write("in/metadata.json", '{\n "id": 1\n}\n{\n "id": 2\n}\n')
    importer("in", "--key", "id")
    assert list(importer.rows()) == ["1", "2"]


def test_an_empty_parquet_file_is_no_marker(importer):
    write("in/a.parquet", {"id": [1]})
    write("in/b.parquet", "")
    assert "in/b.parquet is empty" in importer.refused("in", "--key", "id")


def test_no_column_is_left_out_silently(importer):
    assert '"more"' in importer.refused(write("a", {"_key": ["a"], "_value": ["1"], "more": [1]}))


def test_an_index_that_pandas_keeps_in_the_footer_is_a_column(importer, monkeypatch):
    monkeypatch.setattr(inputs, "PART_ROWS", 20)
    footer = '{"index_columns": [{"kind": "range", "name": "id", "start": 5, "stop": 65, "step": 2}]}'
    importer(write("a", pa.table({"n": range(30)}, metadata={"pandas": footer}), row_group_size=10), "--key", "n")
    assert importer.rows() == {str(n): {"n": n, "id": 5 + 2 * n} for n in range(30)}


def test_large_rows_after_small_ones_are_read_in_small_batches(importer):
    values = ["x"] * 120 + [f"{number:05}" * 20_000 for number in range(120)]
    file = write("a", {"key": range(240), "value": values}, row_group_size=120)
    with mock.patch("shardkv.importing.run.store_columns", return_value=[]) as store:
        importer(file)
    sizes = [sum(map(len, call.args[2])) for call in store.call_args_list]
    assert sum(sizes) == sum(map(len, values)) and max(sizes) < 5_000_000


def test_a_row_past_the_limits_is_named(importer):
    file = write("a", {"key": ["a", "b", "c" * 70_000], "value": [1, 2, 3]})
    assert "a, row 3: its key has 70,000 bytes" in importer.refused(file)


def test_repeated_keys_across_files_and_the_bound_of_their_check(importer, monkeypatch):
    files = write("a.csv", "id\n1\n2\n"), write("b", {"id": [2, 3]})
    importer.command = ["import", "--last-wins"]
    assert importer(*files, "--key", "id")["repeated"] == 1
    assert "2: b, row 1 replaced a.csv, line 3" in importer.messages
    assert importer.rows()["2"] == {"id": 2}
    monkeypatch.setattr(repeated_keys, "SPACE_BYTES", 10)
    for source in (files, [write("c.csv", "id\n1\n2\n2\n3\n")]):
        assert importer(*source, "--key", "id") == {"imported": 4, "expired": 0, "unchecked": 4}
        assert "--check-all-keys" in importer.messages
        assert importer(*source, "--key", "id", "--check-all-keys") == {"imported": 4, "expired": 0, "repeated": 1}
    assert importer(write("d", {"id": [3, 4]}), "a.csv", "--key", "id") == {"imported": 4, "expired": 0}


@pytest.mark.parametrize("seed", range(10))
def test_repeated_keys_are_counted_exactly(seed, monkeypatch):
    for name, value in {"CHUNK_KEYS": 7, "BUCKET_KEYS": 50, "MEMORY_BYTES": 100}.items():
        monkeypatch.setattr(repeated_keys, name, value)
    rng = random.Random(seed)
    keys = [b"x" * rng.choice([0, 46, 99]) + b"%d" % rng.randrange(200) for _ in range(300)]
    keys = [*sorted(set(keys)), keys[0]] if seed % 2 else keys
    with closing(repeated_keys.RepeatedKeys()) as check:
        log = check.local_log(check.space_bytes, "line")
        for line, key in enumerate(keys):
            log.add([key], [line])
        assert check.report().count == len(keys) - len(set(keys))
