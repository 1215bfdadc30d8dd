"""The programs of the last release together with today's."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager

import pytest

from shardkv import Admin, Client, InvalidArgument, __version__
from tests.worlds.ports import free_port
from tests.worlds.releases import FIRST, ROOT, SECOND, THIRD, Installation, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

CALLS = """
import asyncio, sys
from shardkv import Admin, AsyncClient, Client, ConditionFailed, __version__

assert __version__ in ("0.1.0", "0.2.0")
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


@pytest.mark.parametrize("commit", [SECOND, THIRD])
@pytest.mark.parametrize("partition", ["hash", "range"])
def test_clients_of_the_last_release_work(shared_cluster, partition, commit):
    assert release(commit).run(CALLS, shared_cluster.address, shared_cluster.new_keyspace(partition)) == "passed\n"


@contextmanager
def old_cluster(commit, directory, options="--nodes 2"):
    """Yield its address, a function that runs `shardkv`, and one that replaces the installed files with today's."""
    installation, files, port = Installation(directory / "venv"), directory / "installed", free_port()
    files.symlink_to(release(commit).source)
    installation.install(files)

    def run(line, *, code=0):
        done = subprocess.run([installation.shardkv, *line.split()], cwd=directory, capture_output=True, text=True)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def upgrade():
        (directory / "new").symlink_to(ROOT)
        (directory / "new").replace(files)

    (directory / "small.toml").write_text("[engine]\nmemtable_bytes_max = 65536\n")
    run(f"cluster up --detach {options} --routers 2 --shards 4 --port {port} --config small.toml")
    try:
        yield f"127.0.0.1:{port}", run, upgrade
    finally:
        run("cluster down")


def versions(run):
    cluster = json.loads(run("cluster status --json"))["cluster"]
    return {process["version"] for process in cluster["nodes"] + cluster["processes"]}


def test_a_rolling_restart_upgrades_the_last_release_under_load(tmp_path):
    with old_cluster(SECOND, tmp_path) as (address, run, upgrade):
        command = [release(SECOND).python, "-I", "-c", LOAD, address, "{}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
            assert load.stdout.readline() == b"running\n"
            upgrade()
            assert __version__ not in versions(run)
            run("cluster restart --rolling")
            assert versions(run) == {__version__}
            launcher = json.loads(run("cluster status --json"))["launcher_pid"]
            os.kill(launcher, signal.SIGKILL)
            run("cluster up --detach --routers 2 --config small.toml")
            assert json.loads(run("cluster status --json"))["launcher_version"] == __version__
            with Admin(address, timeout=60) as admin:
                assert admin.wait_job(admin.move_shard(1, "node-2").id).state == "done"
        assert load.returncode == 0


def test_a_replicated_and_secured_cluster_gains_the_new_features_with_its_last_restart(tmp_path):
    with old_cluster(THIRD, tmp_path, "--replicas 3 --secure") as (address, run, upgrade):
        token, ca_file = run("user add app").strip(), str(tmp_path / "shardkv-data/tls/ca.pem")
        login = {"user": "app", "password": token, "ca_file": ca_file}
        run("user grant app write")
        command = [release(THIRD).python, "-I", "-c", LOAD, address, json.dumps(login)]
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load,
            Client(address, timeout=60, **login) as db,
        ):

            def transfer():
                db.transact(lambda tx: [tx.add(f"account{number}", 1) for number in range(8)])

            assert load.stdout.readline() == b"running\n"
            upgrade()
            for name in ("meta", "router-1", "router-2", "node-1", "node-2"):
                run(f"cluster restart {name}")
                run("cluster wait")
            assert versions(run) == {"0.2.0", __version__}
            with pytest.raises(InvalidArgument, match=r"without transactions.*node-3"):
                transfer()
            with pytest.raises(InvalidArgument, match=r"without watches.*node-3"):
                db.watch(prefix="account")
            with db.lock("lock", ttl=60):
                assert db.count(prefix="account") == 0
            run("cluster restart --rolling")
            assert versions(run) == {__version__}
            with db.watch("account7") as watch:
                transfer()
                assert next(watch).value == b"1"
            assert [value for _, value in db.scan(prefix="account")] == [b"1"] * 8
            run("cluster verify")
        assert load.returncode == 0


def test_a_node_of_the_last_release_cannot_join_after_the_upgrade(tmp_path):
    def start_old_node(name, directory):
        options = ["--name", name, "--meta", meta, "--data-dir", directory]
        command = [release(THIRD).shardkv, "node", "run", *options]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=40)
        assert done.returncode
        return done.stderr

    with old_cluster(THIRD, tmp_path) as (address, run, upgrade):
        upgrade()
        run("cluster restart --rolling")
        with Client(address, timeout=60) as db:
            db.transact(lambda tx: [tx.add(f"account{number}", 1) for number in range(40)])
        records = json.loads((tmp_path / "shardkv-data/run/processes.json").read_text())["processes"]
        meta = next(record["address"] for record in records if record["name"] == "meta")
        assert "without transactions" in start_old_node("node-3", "new-node")
        with Admin(address, timeout=60) as admin:
            assert [node.name for node in admin.nodes()] == ["node-1", "node-2"]
    assert "format 3" in start_old_node("node-1", "shardkv-data/node-1")


def test_the_first_release_needs_a_full_stop_and_is_told_so(tmp_path):
    with old_cluster(FIRST, tmp_path) as (address, run, upgrade):
        run(f"put a kept --router {address}")
        upgrade()
        assert "shardkv cluster down" in run("cluster restart --rolling", code=3)
        run("cluster down")
        run("cluster up --detach")
        assert run(f"get a --router {address}").strip() == "kept"
