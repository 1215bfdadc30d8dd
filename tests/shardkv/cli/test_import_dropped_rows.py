"""An import that lacks a row fails, unless an option accepts that."""

import errno
import os
import pickle
from pathlib import Path
from unittest import mock

import pandas
import pyarrow as pa
import pytest

from shardkv import InvalidArgument
from shardkv.contrib.arrow import write_arrow
from shardkv.importing import import_files, parts, repeated_keys
from tests.shardkv.cli.importing_world import write


def on_workers(task, items):
    return [pickle.loads(pickle.dumps(task(item))) for item in items]


def test_a_repeated_key_fails_every_kind_of_import(importer):
    for source in (write("a.csv", "id\n1\n2\n1\n"), write("a.json", '{"id":1}\n' * 2), write("a", {"id": [1, 1]})):
        message = importer.refused(source, "--key", "id")
        assert "1 row repeated a key" in message and "--last-wins" in message
        assert not [*Path().glob("*progress*")]
        assert importer(source, "--key", "id", "--last-wins")["repeated"] == 1
    for call, source in ((import_files, "a.csv"), (write_arrow, pandas.DataFrame({"id": [1, 2, 1]}))):
        with pytest.raises(InvalidArgument, match="last_wins=True") as caught:
            call(importer.db, source, key="id")
        assert caught.value.detail == {"imported": 3, "repeated": 1}
        assert call(importer.db, source, key="id", last_wins=True).repeated == 1


@pytest.mark.parametrize("files", [["b.csv"], ["a.csv", "b.csv"]])
@pytest.mark.parametrize(("last", "is_repeated"), [("1", True), ("9", False)])
def test_a_resumed_import_compares_the_keys_of_both_runs(importer, monkeypatch, files, last, is_repeated):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    write("a.csv", "id\n0\n")
    write("b.csv", "id\n1\n2\n3\nbad,row\n")
    umask = os.umask(0)
    try:
        importer.refused(*files, "--key", "id")
    finally:
        os.umask(umask)
    assert [path.stat().st_mode & 0o777 for path in Path().glob("*progress*")] == [0o600]
    write("b.csv", f"id\n1\n2\n3\n{last}\n")
    if is_repeated:
        assert "line 5 replaced" in importer.refused(*files, "--key", "id", "--resume")
    else:
        assert importer(*files, "--key", "id", "--resume")["imported"] == 3 + len(files)
    assert "Resuming after" in importer.messages


@pytest.mark.parametrize("task_map", [None, on_workers])
@pytest.mark.parametrize("resumes", [False, True])
def test_no_bound_hides_a_repeated_key(importer, monkeypatch, task_map, resumes):
    monkeypatch.setattr(repeated_keys, "SPACE_BYTES", 200)
    files = [write("a", {"id": range(500)}), write("b.csv", "id\nbad,row\n")]
    options = {"key": "id", "map": task_map, "progress_file": "progress"}
    if resumes:
        with pytest.raises(InvalidArgument, match="columns"):
            import_files(importer.db, files, **options)
    write("b.csv", "id\n499\n")
    with pytest.raises(InvalidArgument, match="1 row repeated"):
        import_files(importer.db, files, resume=resumes, **options)
    write("b.csv", "id\n500\n")
    assert import_files(importer.db, files, **options).imported == 501


def test_keys_with_equal_hashes_are_not_repeated(importer, monkeypatch):
    monkeypatch.setattr(repeated_keys, "xxh3_64_intdigest", len)
    assert importer(write("a.csv", "id\n3\n2\n1\n"), "--key", "id") == {"imported": 3, "expired": 0}


def test_a_check_without_space_is_no_success(importer):
    write("a.csv", "id\n2\n1\n")
    with mock.patch.object(repeated_keys.RepeatedKeys, "_write", side_effect=OSError(errno.ENOSPC, "No space")):
        assert importer._run("a.csv", "--key", "id")[0] == 3
        assert "TMPDIR" in importer.messages and "--last-wins" in importer.messages
        assert importer("a.csv", "--key", "id", "--last-wins")["unchecked"] == 2
        assert importer(write("sorted.csv", "id\n1\n2\n"), "--key", "id")["imported"] == 2


def test_an_arrow_stream_without_its_end_needs_an_option(importer):
    rows, sink = pa.table({"id": [1]}), pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as writer:
        writer.write(rows)
    write("cut", sink.getvalue().to_pybytes()[:-8])
    assert "--allow-partial" in importer.refused("cut", "--key", "id")
    assert importer("cut", "--key", "id", "--allow-partial")["imported"] == 1
