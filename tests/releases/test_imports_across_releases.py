"""Imports beside servers of 0.6.0, which take only TTLs; and the progress files and exports of 0.7.0, both ways."""

import json
import subprocess
import sys
import time
from contextlib import closing

import pyarrow as pa
import pytest

from shardkv import Admin, Client
from shardkv.contrib.arrow import write_arrow
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import EIGHTH, ELEVENTH, SEVENTH, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_keys_expire_at_every_stage_of_an_upgrade(tmp_path):
    keys = list(map(str, range(40)))
    rows = pa.table({"key": keys, "value": keys, "expires_at_ms": [int(time.time() + 9000) * 1000] * 40})
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = SEVENTH
        world.start()
        with Admin(world.addresses, timeout=60) as admin:
            for names in ((), ("node-1",), ("meta", "router-1"), ("node-2",)):
                world.upgrade(*names)
                admin.wait_ready(timeout=60)
                for direct in (True, False):
                    with world.client(timeout=60, direct=direct) as db:
                        notes = write_arrow(db, rows).notes
                        assert any("expire later" in note for note in notes) == ("node-2" not in names)
                        assert all(8000 < db.ttl(key) < 9100 for key in keys)
                        db.delete_many(keys)


@pytest.mark.parametrize("starts_old", [True, False])
def test_one_release_continues_with_the_files_of_the_other(shared_cluster, tmp_path, starts_old):
    def run(python, line):
        where = ["--router", shared_cluster.address, "--keyspace", keyspace, "--timeout", "60", "--json"]
        command = [python, "-m", "shardkv", *line.split(), *where]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    first, second = [release(EIGHTH).python, sys.executable][:: 1 if starts_old else -1]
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
        assert "does not fit" in export(release(ELEVENTH).python)
        db.put("b", '{"n": 2}')
    assert "Exported 2 rows" in export(sys.executable, "--resume")
    assert json.loads((tmp_path / "out" / "_manifest.json").read_text())["snapshot"] is False
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o700
