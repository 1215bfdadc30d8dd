"""An address starts to lead to another cluster, while the first one still runs."""

import asyncio
import re
import shutil
import subprocess
from contextlib import closing, suppress
from urllib.request import urlopen

import pytest

from shardkv import AsyncClient, Client, ClusterMismatch, CursorExpired, ShardKVError
from shardkv.transport.address import parse_address
from tests.shardkv.client.faces import DIRECT_FACES, open_face
from tests.worlds.cluster import cluster_world, free_port, shardkv
from tests.worlds.direct import goes_direct
from tests.worlds.proxy import Proxy
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster, wired_cluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    options = ("--nodes", "1", "--shards", "2")
    with (
        cluster_world(tmp_path_factory.mktemp("one"), *options) as one,
        cluster_world(tmp_path_factory.mktemp("two"), *options) as two,
    ):
        for world, name in ((one, "one"), (two, "two")):
            with world.client() as db:
                db.put("name", name)
        yield one, two


@pytest.fixture
def proxy(clusters):
    with closing(Proxy(parse_address(clusters[0].address))) as proxy:
        yield proxy


@pytest.fixture
def redirect(clusters, proxy):
    """Send new connections to the second cluster."""
    return lambda: setattr(proxy, "target", parse_address(clusters[1].address))


@pytest.mark.parametrize("face", DIRECT_FACES)
def test_a_client_that_changes_its_cluster_leaves_the_old_nodes(face, proxy, redirect):
    with open_face(face, proxy.address, timeout=30) as db:
        until(lambda: goes_direct(db, lambda: db.get("name")))
        redirect()
        proxy.cut()
        db.ping()
        assert db.get("name") == b"two"
        until(lambda: goes_direct(db, lambda: db.get("name")))
        assert db.get("name") == b"two"


def test_all_connections_change_together(proxy, redirect):
    with Client(proxy.address, timeout=30) as db, db.watch(prefix="a") as old:
        assert db.get("name") == b"one"
        redirect()
        db.watch(prefix="b").close()
        assert db.get("name") == b"two"
        with pytest.raises(CursorExpired):
            until(lambda: old.poll(0.1))


async def test_both_channels_change_together(proxy, redirect):
    async with AsyncClient(proxy.address, timeout=30) as db:
        assert await db.get("name") == b"one"
        redirect()
        async with db.watch(prefix="b"):
            assert await db.get("name") == b"two"


async def test_a_watch_with_an_id_ends(clusters, proxy, redirect):
    cluster_id = (await asyncio.to_thread(clusters[0].status))["cluster_id"]
    async with AsyncClient(proxy.address, cluster_id=cluster_id, timeout=30) as db, db.watch(prefix="a") as watch:
        redirect()
        proxy.cut()
        with pytest.raises(ClusterMismatch):
            await anext(aiter(watch))


def test_follow_ends_instead_of_saving_another_cluster(clusters, proxy, redirect, tmp_path, monkeypatch):
    monkeypatch.setenv("SHARDKV_SECRET_FILE", str(clusters[0].data_dir / "run/secret"))
    command = shardkv("backup", "follow", str(tmp_path / "backups"), "--every", "1s", "--router", proxy.address)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as follow:
        try:
            until(lambda: follow.poll() is not None or any(tmp_path.glob("backups/backups/*/manifest")))
            redirect()
            proxy.cut()
            assert "leads to cluster" in follow.communicate(timeout=60)[1]
            assert follow.returncode == 3
        finally:
            follow.kill()


def test_a_worker_ends_instead_of_taking_the_jobs_of_another_cluster(clusters, proxy, redirect, tmp_path):
    program = f"import shardkv\nmail = shardkv.Client({proxy.address!r}, direct=False).queue('mail')\n"
    (tmp_path / "tasks.py").write_text(program + "def send(job): print(job.payload.decode(), flush=True)")
    for world in clusters:
        with world.client() as db:
            db.queue("mail").put(db.get("name"))
    command = shardkv("queue", "work", "tasks:mail", "tasks:send")
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout.readline() == "one\n"
            redirect()
            proxy.cut()
            assert worker.stdout.readline() == ""
            assert worker.wait(60) == 3
        finally:
            worker.kill()


def test_a_router_does_not_write_to_an_empty_node_that_then_joins_another_cluster(tmp_path):
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    shape = {"partition": "hash", "nodes": 1, "routers": 1}
    with (
        wired_cluster(tmp_path / "one", **shape) as one,
        closing(WiredCluster(tmp_path / "two", config="", **shape)) as two,
    ):
        log = one.directory / "router-1.out"
        reached = log.read_text().count("node_reached")
        one.proxies["node-1"].target = parse_address(two.proxies["node-1"].address)
        one.kill("node-1")
        two.restart("node-1")
        until(lambda: log.read_text().count("node_reached") > reached)
        two.restart("meta")
        two.restart("router-1")
        with one.client(direct=False, timeout=1) as old, two.client(timeout=60) as new:
            new.put("name", "two")
            with suppress(ShardKVError):
                old.put("name", "one")
            assert new.get("name") == b"two"
        until(lambda: "belongs to cluster" in log.read_text(), what="the refusal of the router")


def test_the_status_page_does_not_take_a_new_cluster_for_its_own(tmp_path):
    port = free_port()

    def is_up(process):
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
            return re.search(rf'(?m)^\w*_up\{{.*"{process}".* 1', page.read().decode())

    with wired_cluster(tmp_path, partition="hash", nodes=1, routers=1) as world:
        log = tmp_path / "web.log"
        command = shardkv("web", "--router", world.addresses[0], "--port", str(port), "--log-file", str(log))
        with subprocess.Popen(command) as web:
            try:
                until(lambda: is_up("node-1"))
                for name in ("router-1", "node-1", "meta"):
                    world.kill(name)
                    shutil.rmtree(tmp_path / name, ignore_errors=True)
                until(lambda: not is_up("node-1"))
                world.restart("node-1")
                until(lambda: is_up("node-1"))  # it is empty, and might still join the first cluster
                world.restart("meta")
                world.restart("router-1")
                until(lambda: "leads to cluster" in log.read_text() and "peer='node node-1" in log.read_text())
                until(lambda: not is_up("node-1"))  # the page has a cache
            finally:
                web.kill()
