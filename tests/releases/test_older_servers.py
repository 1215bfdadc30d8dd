"""Running servers older than the last release are refused, with the steps that upgrade them."""

import asyncio
import subprocess

import msgspec
import pytest

from shardkv import Admin, AsyncClient, Client, VersionMismatch, __version__
from shardkv.version import OLDEST_SUPPORTED
from shardkv.wire.hello import Identity, check_hello
from shardkv.wire.messages import Hello, raw
from tests.releases.launched_cluster import old_cluster
from tests.worlds.ports import free_port
from tests.worlds.releases import LAST_VERSION, V0_9_0, V0_10_0, release

STEPS = f"Stop its cluster, install shardkv {__version__}, and start it on the same directories."


def hello_up_to(last_field, role):
    fields = msgspec.msgpack.decode(raw(Identity(role, "peer").hello()))
    return Hello.decode(raw(fields[: Hello.__struct_fields__.index(last_field) + 1]))


@pytest.mark.parametrize("role", ["node", "router", "meta", "launcher"])
def test_the_hello_of_a_server_shows_its_release(role):
    me = Identity("node", "me")
    assert hello_up_to("release", role).release == __version__
    for version in LAST_VERSION, __version__, "0.100.0rc1", "1.0":
        check_hello(me, Identity(role, "peer").hello(release=version))
    older = [Identity(role, "peer").hello(release=version) for version in ("0.10.99", "0.9.0", "", "\u00b2.x")]
    for hello in hello_up_to("limits", role), hello_up_to("lineage", role), *older:
        with pytest.raises(VersionMismatch, match=f"The {role} 'peer' runs a release before {LAST_VERSION}") as refused:
            check_hello(me, hello)
        assert refused.value.hint == STEPS


def test_the_oldest_supported_release_is_the_one_whose_upgrade_is_tested():
    assert OLDEST_SUPPORTED == LAST_VERSION


def test_a_client_may_leave_out_the_fields_with_defaults():
    check_hello(Identity("router", "me"), hello_up_to("incarnation", "client"))


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("commit", [V0_9_0, V0_10_0])
def test_an_older_cluster_is_refused_until_it_is_stopped_and_started(tmp_path, commit):
    async def get():
        async with AsyncClient(cluster.address, timeout=30) as db:
            await db.get("a")

    with old_cluster(commit, tmp_path, "--nodes 1") as cluster:
        cluster.run(f"put a kept --router {cluster.address}")
        meta = cluster.record_of("meta")["address"]
        cluster.installation.upgrade()
        with pytest.raises(VersionMismatch, match=STEPS), Client(cluster.address, timeout=30) as db:
            db.get("a")
        with pytest.raises(VersionMismatch, match=STEPS):
            asyncio.run(get())
        with pytest.raises(VersionMismatch, match=STEPS), Admin(cluster.address, timeout=30) as admin:
            admin.status()
        for line in (
            f"get a --router {cluster.address}",
            f"cluster status --router {cluster.address}",
            "cluster status",
            "keyspace list",
            f"node run --name new --meta {meta} --data-dir new --port {free_port()}",
            f"router run --name new --meta {meta} --port {free_port()}",
        ):
            command = [cluster.installation.shardkv, *line.split()]
            done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
            assert done.returncode and "on the same directories" in done.stdout + done.stderr, line
        cluster.run("cluster down")
        cluster.run("cluster up --detach")
        assert cluster.run(f"get a --router {cluster.address}").strip() == "kept"

        meta = cluster.record_of("meta")["address"]
        for options in ("node run --data-dir old", "router run"):
            command = [release(commit).shardkv, *f"{options} --name old --meta {meta} --port {free_port()}".split()]
            done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
            assert done.returncode and STEPS in done.stderr, done.stderr
        with Admin(cluster.address, timeout=30) as admin:
            assert [node.name for node in admin.nodes()] == ["node-1"]
