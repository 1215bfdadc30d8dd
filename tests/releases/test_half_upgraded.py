"""A secured, replicated cluster in which some processes still run the last release."""

import os
import signal
from urllib.parse import quote

import pytest

from shardkv import Admin, Client, __version__
from tests.releases.compared_programs import evict_tables
from tests.releases.launched_cluster import old_cluster
from tests.worlds.releases import LAST, LAST_VERSION
from tests.worlds.replicated import finish

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ROWS = {b"%05d" % number: b"%05d" % number * 40 for number in range(6000)}
OLD_NODE = "node-4"


def check_rows(url, keyspace):
    for direct in (False, True):
        with Client(url.replace("/default?", f"/{keyspace}?"), direct=direct, timeout=60) as db:
            assert db.get_many(ROWS) == dict(db.scan()) == ROWS
            assert [*map(len, db.scan_many(["001", "002"]).values())] == [100, 100]
            assert db.transact(lambda tx: tx.get_many([*ROWS][::7])) == dict([*ROWS.items()][::7])


def check_commands(cluster, url):
    cluster.run(f"--router {url} drop-range --prefix none --yes")
    cluster.run(f"--router {url} export --snapshot rows.jsonl")
    cluster.run(f"--router {url} import rows.jsonl --bulk --replace --yes --keyspace loaded")
    check_rows(url, "loaded")


def restart(cluster, *names):
    for name in names:
        cluster.run(f"cluster restart {name}")
        cluster.run("cluster wait")


def test_old_processes_serve_what_new_ones_have_written(tmp_path):
    pytest.importorskip("pyarrow")
    config = '[engine]\nblock_cache_bytes = "64K"\n'
    with old_cluster(LAST, tmp_path, "--nodes 4 --replicas 3 --secure", config=config) as cluster:
        login = cluster.add_user("admin")
        url = f"shardkvs://app:{quote(login['password'], safe='')}@{cluster.address}/default?ca_file={login['ca_file']}"
        with Admin(url, timeout=120) as admin, Client(url, timeout=60) as db:
            admin.change_settings(auto_balance=False, auto_spread=False)
            db.put_many(ROWS)
            cluster.installation.upgrade()
            check_commands(cluster, url)
            restart(cluster, "meta", "router-1", "router-2", "node-1", "node-2", "node-3")
            check_commands(cluster, url)

            assert any(OLD_NODE not in [each.node for each in shard.replicas] for shard in admin.shards("default"))
            for shard in admin.shards("default"):
                if shard.node != OLD_NODE:
                    finish(admin, admin.move_shard(shard.id, OLD_NODE))
                check_rows(url, "default")

            for name in (OLD_NODE, "node-1"):
                pid = cluster.record_of(name)["pid"]
                evict_tables(tmp_path)
                os.kill(pid, signal.SIGSTOP)
                try:
                    check_rows(url, "default")
                    check_rows(url, "loaded")
                finally:
                    os.kill(pid, signal.SIGCONT)
                admin.wait_ready()
            cluster.run("cluster verify")
            cluster.run("backup create backups")
            assert cluster.versions() == {LAST_VERSION, __version__}

    (tmp_path / "other").mkdir()
    with old_cluster(LAST, tmp_path / "other") as other:
        other.run("backup verify ../backups")
        for keyspace in ("default", "loaded"):
            other.run(f"backup restore ../backups --keyspace {keyspace} --as {keyspace}-copy --replicas 1")
            with Client(other.address, keyspace=f"{keyspace}-copy", timeout=60) as db:
                assert db.get_many(ROWS) == ROWS
