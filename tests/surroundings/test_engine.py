"""An open store whose directory, working directory or interpreter changes."""

import os
import shutil
import sys
import venv

import pytest

from shardkv import StorageError
from shardkv_node.engine import Engine
from tests.surroundings.programs import run_python
from tests.worlds.waiting import until


def rows_of(path):
    with Engine.open(path) as engine:
        return dict(engine.scan())


def make_other_store(path):
    with Engine.open(path) as engine:
        engine.put("theirs", "1")


@pytest.mark.parametrize("change", ["working directory", "link"])
def test_a_store_stays_where_it_was_opened(tmp_path, monkeypatch, change):
    make_other_store(tmp_path / "theirs/data")
    monkeypatch.chdir(tmp_path)
    os.mkdir("ours")
    os.symlink("ours", "data")
    with Engine.open("data", workers=0) as engine:
        engine.put("ours", "1")
        if change == "link":
            os.unlink("data")
            os.symlink("theirs/data", "data")
        else:
            monkeypatch.chdir("theirs")
        engine.compact()
    assert rows_of(tmp_path / "ours") == {b"ours": b"1"}
    assert rows_of(tmp_path / "theirs/data") == {b"theirs": b"1"}


def test_a_store_that_was_replaced_leaves_the_new_one_alone(tmp_path):
    with Engine.open(tmp_path / "data", workers=0) as engine:
        engine.put("ours", "1")
        (tmp_path / "data").rename(tmp_path / "moved")
        make_other_store(tmp_path / "data")
        with pytest.raises(StorageError, match="deleted, moved or replaced"):
            engine.flush()
    assert rows_of(tmp_path / "moved") == {b"ours": b"1"}
    assert rows_of(tmp_path / "data") == {b"theirs": b"1"}


@pytest.mark.parametrize("options", [{}, {"disk_reserve_bytes": 0}])
def test_a_store_that_was_emptied_stops_taking_writes(tmp_path, options):
    with Engine.open(tmp_path / "data", **options) as engine:
        shutil.rmtree(tmp_path / "data")
        (tmp_path / "data").mkdir()
        with pytest.raises(StorageError, match="deleted, moved or replaced"):
            until(lambda: not engine.put(b"k", b"v"), timeout_s=10)


def test_a_link_to_a_missing_disk_is_no_empty_store(tmp_path):
    (tmp_path / "data").symlink_to("not-mounted/data")
    with pytest.raises(StorageError, match="No such file"):
        Engine.open(tmp_path / "data")


@pytest.mark.parametrize(("name", "value"), [("executable", "/bin/false"), ("frozen", True)])
def test_a_program_that_is_not_python_can_flush(tmp_path, monkeypatch, caplog, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    with Engine.open(tmp_path) as engine:
        engine.put("k", "v")
        engine.flush()
    assert list(tmp_path.glob("tables/*.sst"))
    assert ("no_storage_worker" in caplog.text) == (name == "frozen")


VENDORED = """
import logging, os, sys
logging.basicConfig(stream=sys.stdout)
os.chdir(sys.argv[1])
sys.path += sys.argv[2:]
from shardkv.cli.main import main
from shardkv_node.engine import Engine
with Engine.open("store") as engine:
    engine.put("k", "v")
    engine.flush()
assert main("cluster up --detach --nodes 1 --port 0 --data-dir data".split()) == 0
assert main("cluster down --data-dir data".split()) == 0
"""


@pytest.mark.long
def test_workers_and_servers_find_packages_that_are_only_on_the_import_path(tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    output = run_python(VENDORED, tmp_path, *sys.path, python=tmp_path / "bare/bin/python")
    assert "shardkv is ready" in output and "no_storage_worker" not in output


OUT_OF_FILES = """
import contextlib, os, resource, sys
from shardkv import Client, ShardKVError
from shardkv_node.engine import Engine
engine, db, files = Engine.open(sys.argv[1]), Client(sys.argv[2]), []
engine.put("k", "v")
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with contextlib.suppress(OSError):
    while True:
        files.append(open(os.devnull))
for call in (engine.flush, lambda: db.ping(timeout=0.2)):
    try:
        call()
    except ShardKVError as error:
        print("too many open files" in str(error).lower())
files.clear()
db.ping()
engine.close()
"""


@pytest.mark.long
def test_without_free_descriptors_calls_name_the_cause_and_lose_nothing(tmp_path, shared_cluster):
    assert run_python(OUT_OF_FILES, tmp_path, shared_cluster.address).split() == ["True", "True"]
    assert rows_of(tmp_path) == {b"k": b"v"}
