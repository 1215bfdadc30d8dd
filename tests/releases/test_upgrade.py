"""The programs of the last release together with today's."""

import re

import msgspec
import pytest

from shardkv_node.engine.compaction.compaction import run
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob, DedupeMergeJob
from shardkv_node.engine.compaction.worker_process import WorkerProcess
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.writes.dedupe import DedupeRecord
from tests.node.engine.table_builders import DEFAULT_OPTIONS, open_table, read_all, write_table
from tests.releases.launched_cluster import UpgradableInstallation, old_cluster
from tests.worlds.releases import LAST, LAST_VERSION, V0_3_0, V0_10_0, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

CALLS = """
import asyncio, sys
from shardkv import Admin, AsyncClient, Client, ConditionFailed, __version__

version, address, keyspace = sys.argv[1:]
assert __version__ == version
rows = {b"k%03d" % number: b"v" for number in range(200)}

async def calls(direct):
    async with AsyncClient(address, keyspace=keyspace, direct=direct, timeout=30) as db:
        await db.put_many(rows)
        assert {key: value async for key, value in db.scan(prefix="k")} == rows
        assert await db.get("k001") == b"v"

for direct in False, True:
    asyncio.run(calls(direct))
    with Client(address, keyspace=keyspace, direct=direct, timeout=30) as db, db.lock("lock", ttl=60):
        assert db.get_many(list(rows)) == rows
        version = db.put("a", "1", ttl=100, if_absent=True)
        assert db.incr("a") == 2 and 0 < db.ttl("a") <= 100 and db.persist("a")
        try:
            db.put("a", "9", if_version=version)
        except ConditionFailed:
            pass
        assert db.pop("a") == b"2" and not db.exists("a")
        assert db.count(prefix="k") == db.delete_range(prefix="k") == len(rows)
with Admin(address, timeout=30) as admin:
    assert admin.status().nodes and admin.shards() and admin.keyspaces() and admin.settings()
print("passed")
"""


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_clients_of_the_last_release_work(shared_cluster, partition):
    keyspace = shared_cluster.new_keyspace(partition)
    assert release(LAST).run(CALLS, LAST_VERSION, shared_cluster.address, keyspace) == "passed\n"


def test_a_running_storage_worker_merges_write_ids_with_the_new_files(tmp_path):
    def rows_in(directory, result):
        return [read_all(open_table(OsVfs(), str(directory / meta.file_name), meta)) for meta in result.tables[1]]

    def table(name, session):
        record = msgspec.msgpack.encode(DedupeRecord(number=1, version=1, operations=1, keys=bytes(8)))
        path = str(tmp_path / name)
        return [[CompactionInput(path, write_table(OsVfs(), path, {session: record}))]]

    left, right = table("left", b"a" * 16), table("right", b"b" * 16)
    output = {"output_directory": str(tmp_path), "file_number": 1, "options": DEFAULT_OPTIONS, "tablet": 1}
    installation = UpgradableInstallation.of(LAST, tmp_path / "venv")
    worker = WorkerProcess((installation.python, "-I", "-m", "shardkv_node.engine.compaction.worker"))
    try:
        assert worker.run(CompactionJob(job_id="00000001", runs=left, drop_tombstones=True, **output))
        installation.upgrade()
        job = DedupeMergeJob(job_id="00000002", left=left, right=right, looked_up=(left, right), **output)
        merged = worker.run(job)
    finally:
        worker.stop()
    expected = run(OsVfs(), msgspec.structs.replace(job, output_directory=str(tmp_path / "venv")))
    assert rows_in(tmp_path, merged) == rows_in(tmp_path / "venv", expected)


RESTARTS = ("cluster restart --rolling", "cluster restart node-1", "cluster restart launcher")


def test_neither_a_second_environment_nor_a_removed_key_stops_a_process(tmp_path):
    second = UpgradableInstallation.of(LAST, tmp_path / "second")
    second.upgrade()
    with old_cluster(LAST, tmp_path, "--nodes 1") as cluster:
        before = cluster.pids()
        (tmp_path / "small.toml").write_text("[router]\nwire_v1 = true\n")
        for line in RESTARTS:
            assert "no key 'wire_v1'" in cluster.run(line, code=2, installation=second)
        (tmp_path / "small.toml").write_text("")
        for line in RESTARTS:
            assert "from another installation" in cluster.run(line, code=3, installation=second)
        assert cluster.pids() == before and cluster.status()

        cluster.installation.upgrade()
        cluster.run("cluster restart launcher")  # it may also come first
        assert cluster.pids() == before
        cluster.restart_as_documented()


@pytest.mark.parametrize("commit", [V0_3_0, V0_10_0])
def test_an_older_cluster_needs_a_full_stop_and_is_told_so(tmp_path, commit):
    with old_cluster(commit, tmp_path, "--replicas 3 --secure") as cluster:
        cluster.run(f"put a kept --router {cluster.address}")
        cluster.installation.upgrade()
        before = cluster.pids()
        for line in RESTARTS:
            refusal = cluster.run(line, code=3)
            assert "too old" in refusal and cluster.pids() == before
        down, up = re.findall("`shardkv (.*?)`", refusal)
        cluster.run(down)
        cluster.run(f"{up} --detach")
        assert cluster.run("get a").strip() == "kept"
