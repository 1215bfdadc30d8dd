"""The programs of earlier releases together with today's."""

import json
import subprocess

import msgspec
import pytest

from shardkv import Admin, Client, InvalidArgument, __version__
from shardkv_node.engine import Engine
from shardkv_node.engine.compaction.compaction import run
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob, DedupeMergeJob
from shardkv_node.engine.compaction.worker_process import WorkerProcess
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.writes.dedupe import DedupeRecord
from tests.node.engine.table_builders import DEFAULT_OPTIONS, open_table, read_all, write_table
from tests.releases.launched_cluster import UpgradableInstallation, old_cluster
from tests.worlds.releases import EIGHTH, ELEVENTH, FIFTH, FIRST, FOURTH, NINTH, SECOND, SEVENTH, SIXTH, THIRD, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

CALLS = """
import asyncio, sys
from shardkv import Admin, AsyncClient, Client, ConditionFailed, __version__

assert __version__ in ("0.1.0", "0.2.0", "0.3.0")
address, keyspace = sys.argv[1:]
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

LOAD = """
import json, select, sys
from shardkv import Client

clients = [Client(sys.argv[1], direct=direct, timeout=60, **json.loads(sys.argv[2])) for direct in (False, True)]
count = 0
while not select.select([sys.stdin], [], [], 0.002)[0]:
    db = clients[count % 2]
    assert db.incr(f"counter{count % 7}") == count // 7 + 1
    db.put(f"row{count}", str(count) * 300)
    count += 1
    if count == 300:
        print("running", flush=True)
assert dict(db.scan(prefix="row")) == {b"row%d" % n: b"%d" % n * 300 for n in range(count)}
"""

AWAIT_INSTALLATION = """
import asyncio, sys
import {program}
print("loaded", flush=True)
input()
"""

FIRST_LOGIN = """
from shardkv.errors import AuthError
from shardkv.transport.passwords import Passwords
from shardkv.wire.messages import Login
try:
    asyncio.run(Passwords().check(Login("ann", b"wrong"), [], "host"))
except AuthError:
    print("passed")
"""

FIRST_DAMAGE = """
from shardkv_node.engine.files.damage import Damage
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tables.walk import TableWalk
assert any(isinstance(step, Damage) for step in TableWalk(OsVfs(), "damaged").steps())
print("passed")
"""

FIRST_FULL_DISK = """
from shardkv_node.engine.files.vfs import OsVfs
assert OsVfs().takes_writes(".")
print("passed")
"""

FIRST_MERGE = """
from shardkv_node.engine.compaction.dedupe_merge_job import run_dedupe_merge
print("passed")
"""

LATE_IMPORTS = {
    "login to a router": ("shardkv_router.process", FIRST_LOGIN),
    "login to a node": ("shardkv_node.process", FIRST_LOGIN),
    "login to a metadata process": ("shardkv.metadata.service", FIRST_LOGIN),
    "scrub finds damage": ("shardkv_node.process", FIRST_DAMAGE),
    "full disk": ("shardkv_node.process", FIRST_FULL_DISK),
    "merge without a worker": ("shardkv_node.process", FIRST_MERGE),
}
"""What an older server imports on first use, which may come after an installation. These modules cannot move."""


@pytest.mark.parametrize("commit", [SECOND, THIRD, FOURTH])
@pytest.mark.parametrize("partition", ["hash", "range"])
def test_clients_of_an_earlier_release_work(shared_cluster, partition, commit):
    assert release(commit).run(CALLS, shared_cluster.address, shared_cluster.new_keyspace(partition)) == "passed\n"


@pytest.mark.parametrize(
    ("commit", "event"),
    [(commit, event) for commit in (FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, ELEVENTH) for event in LATE_IMPORTS]
    + [(THIRD, event) for event in LATE_IMPORTS if "login" in event],
)
def test_a_running_server_finds_its_late_imports_in_the_new_files(tmp_path, commit, event):
    with Engine.open(tmp_path / "store", workers=0) as store:
        store.put("key", "value")
        store.flush()
    table = next((tmp_path / "store").rglob("*.sst")).read_bytes()
    (tmp_path / "damaged").write_bytes(table.replace(b"value", b"VALUE"))
    installation = UpgradableInstallation.of(commit, tmp_path / "venv")
    program, first_use = LATE_IMPORTS[event]
    command = [installation.python, "-I", "-c", AWAIT_INSTALLATION.format(program=program) + first_use]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline() == b"loaded\n"
        installation.upgrade()
        assert server.communicate(b"\n")[0] == b"passed\n"


@pytest.mark.parametrize("commit", [FOURTH, SEVENTH, EIGHTH, NINTH])
def test_a_running_storage_worker_merges_write_ids_with_the_new_files(tmp_path, commit):
    def rows_in(directory, result):
        return [read_all(open_table(OsVfs(), str(directory / meta.file_name), meta)) for meta in result.tables[1]]

    def table(name, session):
        record = msgspec.msgpack.encode(DedupeRecord(number=1, version=1, operations=1, keys=bytes(8)))
        path = str(tmp_path / name)
        return [[CompactionInput(path, write_table(OsVfs(), path, {session: record}))]]

    left, right = table("left", b"a" * 16), table("right", b"b" * 16)
    output = {"output_directory": str(tmp_path), "file_number": 1, "options": DEFAULT_OPTIONS, "tablet": 1}
    installation = UpgradableInstallation.of(commit, tmp_path / "venv")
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


@pytest.mark.parametrize(("commit", "options"), [(SECOND, "--nodes 2"), (THIRD, "--replicas 3 --secure")])
def test_a_rolling_restart_upgrades_a_release_without_transactions_under_load(tmp_path, commit, options):
    with old_cluster(commit, tmp_path, options) as cluster:
        login = cluster.add_user("admin") if "--secure" in options else {}
        command = [release(commit).python, "-I", "-c", LOAD, cluster.address, json.dumps(login)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
            assert load.stdout.readline() == b"running\n"
            cluster.installation.upgrade()
            assert __version__ not in cluster.versions()
            cluster.restart_as_documented()
            with Admin(cluster.address, timeout=60, **login) as admin:
                shard = next(shard for shard in admin.shards() if shard.node != "node-2")
                assert admin.wait_job(admin.move_shard(shard.id, "node-2").id).state == "done"
        assert load.returncode == 0


def test_the_last_restart_enables_transactions_and_watches_and_then_no_node_of_0_2_0_can_join(tmp_path):
    def start_old_node(name, directory):
        options = ["--name", name, "--meta", meta, "--data-dir", directory]
        command = [release(THIRD).shardkv, "node", "run", *options]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=40)
        assert done.returncode
        return done.stderr

    def transfer():
        db.transact(lambda tx: [tx.add(f"account{number}", 1) for number in range(40)])

    with old_cluster(THIRD, tmp_path) as cluster, Client(cluster.address, timeout=60) as db:
        cluster.installation.upgrade()
        for name in ("meta", "router-1", "router-2", "node-1"):
            cluster.run(f"cluster restart {name}")
            cluster.run("cluster wait")
        assert cluster.versions() == {"0.2.0", __version__}
        with pytest.raises(InvalidArgument, match=r"without transactions.*node-2"):
            transfer()
        with pytest.raises(InvalidArgument, match=r"without watches.*node-2"):
            db.watch(prefix="account")
        with db.lock("lock", ttl=60):
            assert db.count(prefix="account") == 0

        cluster.run("cluster restart --rolling")
        with db.watch("account7") as watch:
            transfer()
            assert next(watch).value == b"1"
        assert [value for _, value in db.scan(prefix="account")] == [b"1"] * 40
        meta = cluster.record_of("meta")["address"]
        assert "without transactions" in start_old_node("node-3", "new-node")
        with Admin(cluster.address, timeout=60) as admin:
            assert [node.name for node in admin.nodes()] == ["node-1", "node-2"]
    assert "format 3" in start_old_node("node-1", "shardkv-data/node-1")


def test_the_first_release_needs_a_full_stop_and_is_told_so(tmp_path):
    with old_cluster(FIRST, tmp_path) as cluster:
        cluster.run(f"put a kept --router {cluster.address}")
        cluster.installation.upgrade()
        assert "shardkv cluster down" in cluster.run("cluster restart --rolling", code=3)
        cluster.run("cluster down")
        cluster.run("cluster up --detach")
        assert cluster.run(f"get a --router {cluster.address}").strip() == "kept"
