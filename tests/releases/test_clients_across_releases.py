"""The list of clients beside 0.10.0."""

import subprocess

import pytest

from shardkv import Admin, Client, LockHeld, UnknownOperation
from tests.releases.launched_cluster import old_cluster
from tests.worlds.releases import V0_10_0, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_CLIENT = """
import sys
from shardkv import Admin, Client

with Client(sys.argv[1], keyspace=sys.argv[2]) as db, Admin(sys.argv[1]) as admin, db.snapshot(prefix="old:"):
    db.lock("l", ttl=60).acquire()
    admin.slow_requests(), admin.hot_keys(seconds=0.1)
    print("ready", flush=True)
    input()
    db.put("after", "x")
"""


def test_a_client_of_0_10_0_is_listed_and_continues_after_a_disconnect(shared_cluster, tmp_path):
    keyspace = shared_cluster.new_keyspace(shards=2)
    command = [release(V0_10_0).python, "-I", "-c", OLD_CLIENT, shared_cluster.address, keyspace]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=tmp_path) as old,
        Admin(shared_cluster.address) as admin,
        shared_cluster.client(keyspace=keyspace) as db,
    ):
        assert old.stdout.readline() == b"ready\n"
        [found] = [each for each in admin.clients().clients if keyspace in [one.keyspace for one in each.snapshots]]
        assert found.name.endswith(f" pid {old.pid}") or found.name.startswith("127.0.0.1:")
        with pytest.raises(LockHeld, match=f" pid {old.pid},"):
            db.lock("l", ttl=1, wait=0).acquire()
        assert admin.disconnect(found.id).clients[0].connections
        old.communicate(b"\n")
        assert (old.returncode, db.get("after")) == (0, b"x")


def test_a_client_with_a_name_works_on_servers_of_0_10_0_and_through_their_upgrade(tmp_path):
    with (
        old_cluster(V0_10_0, tmp_path, "--nodes 2") as cluster,
        Client(cluster.address, client_name="new") as db,
        Admin(cluster.address) as admin,
    ):
        assert (db.incr("n"), db.count(), admin.slow_requests().silent) == (1, 1, {})
        assert "only the keyspace default" in admin.hot_keys(seconds=0.1).silent["the router"]
        with pytest.raises(UnknownOperation, match="upgrade it first"):
            admin.clients()

        cluster.installation.upgrade()
        for name in ("meta", "router-1", "router-2", "node-1"):
            cluster.run(f"cluster restart {name}")
        cluster.run("cluster wait")
        with db.snapshot():
            found = admin.clients()
            [new] = [each for each in found.clients if each.name == "new"]
            assert ([*found.silent], len(new.snapshots), [*admin.disconnect(new.id).silent]) == (
                ["node-2"],
                1,
                ["node-2"],
            )
        assert "only the keyspace default" in admin.hot_keys(seconds=0.1).silent["node-2"]
        assert (db.incr("n"), admin.slow_requests().silent) == (2, {})
