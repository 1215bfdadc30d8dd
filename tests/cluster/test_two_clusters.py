"""An address starts to lead to another cluster, while the first one still runs."""

import asyncio
import subprocess
from contextlib import closing

import pytest

from shardkv import AsyncClient, Client, ClusterMismatch, CursorExpired
from shardkv.transport.address import parse_address
from tests.shardkv.client.faces import DIRECT_FACES, open_face
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.direct import goes_direct
from tests.worlds.proxy import Proxy
from tests.worlds.waiting import until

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
