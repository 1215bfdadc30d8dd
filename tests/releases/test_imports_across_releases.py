"""The progress files and exports that earlier releases have stored."""

import json
import subprocess
import sys

import pytest

from shardkv import Client
from tests.worlds.releases import V0_7_0, V0_10_0, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_an_import_continues_with_the_files_of_0_7_0(shared_cluster, tmp_path):
    def run(python, line):
        where = ["--router", shared_cluster.address, "--keyspace", keyspace, "--timeout", "60", "--json"]
        command = [python, "-m", "shardkv", *line.split(), *where]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    first, second = release(V0_7_0).python, sys.executable
    keyspace = shared_cluster.new_keyspace("hash", shards=1)
    (tmp_path / "a.csv").write_text("id\na\n")
    rows = "".join(f"{number}\n" for number in range(4100))
    with Client(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        for files, count in [("b.csv", 4101), ("a.csv b.csv", 4102)]:
            db.delete_range(all=True)
            (tmp_path / "b.csv").write_text(f"id\n{rows}bad,row\n")
            assert "--resume" in run(first, f"import {files} --key id").stderr
            (tmp_path / "b.csv").write_text(f"id\n{rows}good\n")
            resumed = run(second, f"import {files} --key id --resume")
            assert "Resuming after" in resumed.stderr
            assert json.loads(resumed.stdout)["imported"] == len(list(db.scan())) == count
    assert run(first, "export --format parquet out --schema _key:string,absent:int").returncode == 0
    assert json.loads(run(second, "import out").stdout)["imported"] == count


def test_an_export_that_was_started_without_a_snapshot_by_default_resumes_without_one(shared_cluster, tmp_path):
    def export(python, *options):
        words = ["export", "out", "--format", "parquet", "--schema", "n:int", "--keyspace", keyspace, *options]
        command = [python, "-m", "shardkv", *words, "--router", shared_cluster.address, "--timeout", "60"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stderr

    keyspace = shared_cluster.new_keyspace("hash", shards=2)
    with Client(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        db.put_many({"a": '{"n": 1}', "b": '{"n": "text"}'})
        assert "does not fit" in export(release(V0_10_0).python)
        db.put("b", '{"n": 2}')
    assert "Exported 2 rows" in export(sys.executable, "--resume")
    assert json.loads((tmp_path / "out" / "_manifest.json").read_text())["snapshot"] is False
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o700
