"""What systemd and Kubernetes need from the processes."""

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.base.data_directory import make_secret, read_secret
from shardkv.errors import AuthError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.servers.metadata.service import open_cluster
from shardkv.servers.metadata.store import StoreSpec, open_store
from shardkv.topology.documents import NODES, ClusterDocument, NodeDocument, Replica, ShardDocument, encode_document
from shardkv.topology.view import Topology
from shardkv.transport.serving import systemd
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity
from shardkv_node.ownership import Ownership
from shardkv_node.readiness import why_unready
from shardkv_router.node_calls import NodeLinks
from tests.worlds.waiting import until

PROBE = b"GET /ready HTTP/1.1\r\nHost: any\r\n\r\n"
NODE = NodeDocument("a", "store", 1, "", 1)


def test_every_process_answers_a_probe_and_nothing_after_it(shared_cluster):
    def response(name):
        with shared_cluster.connect(name, 30) as peer:
            peer.sendall(PROBE + b"PING\r\n")
            return peer.makefile("rb").read()

    for name in shared_cluster.records():
        until(lambda name=name: response(name).startswith(b"HTTP/1.1 200 OK\r\n"), what=name)
        assert b"PONG" not in response(name)


def test_a_node_is_ready_when_it_serves_and_is_in_sync():
    ownership = Ownership("a")

    def reason(primary="b", disk=NODE.disk, in_sync=True):
        replicas = [Replica("a", disk, 1, in_sync), Replica("b", "other", 1, True)]
        shard = ShardDocument(1, "default", 0, None, 1, primary, replicas=replicas)
        return why_unready("a", SimpleNamespace(shards={1: shard}, nodes={"a": NODE}), ownership)

    assert "register" in reason()
    ownership.revision = 1
    assert reason() == ""
    assert reason(in_sync=False) == reason(disk="lost") == "Catching up with other replicas."
    assert "not served" in reason(primary="a")
    ownership.serve(1, 1, 1)
    assert reason(primary="a") == ""


async def test_systemd_learns_why_a_process_waits(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        manager.setblocking(False)
        task = asyncio.create_task(systemd.report_start(iter(["Waiting.", "Waiting.", ""]).__next__))
        messages = [await asyncio.get_running_loop().sock_recv(manager, 100) for _ in range(2)]
        task.cancel()
    assert messages == [b"STATUS=Waiting.\n", b"STATUS=\nREADY=1\n"]


async def test_a_router_leaves_only_the_connection_to_an_earlier_start():
    server = Server(SimpleNamespace(on_closed=lambda _: None), me=lambda: Identity("node", "a", None, 2))
    node = replace(NODE, address=f"127.0.0.1:{await server.listen('127.0.0.1', 0)}")
    links = NodeLinks(me=lambda: Identity("router", "r"), limits=DEFAULT_LIMITS, on_usable=lambda: None)
    channels = []
    for start in (1, 2, 3):
        links.update(Topology().with_entries(start, [(f"{NODES}a", encode_document(replace(node, incarnation=start)))]))
        channels.append(links.peers["a"])
        await channels[-1].wait_connected(30)
    await links.close()
    await server.drain(grace_s=0)
    assert channels[0] is channels[1] is not channels[2]


async def test_the_number_of_nodes_is_ignored_after_creation(tmp_path):
    requested = ClusterDocument(cluster_id="", nodes_wanted=3, partition="hash", shards=4, split_at=[])
    async with open_store(StoreSpec(), tmp_path) as store:
        created = await open_cluster(store, requested)
        assert await open_cluster(store, replace(requested, nodes_wanted=4)) == created


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a file of root")
def test_only_root_can_share_a_secret_with_a_group(tmp_path):
    make_secret(path := tmp_path / "secret")
    path.chmod(0o440)
    assert len(read_secret(path)) == 32
    for owner, mode in ((0, 0o444), (0, 0o460), (1, 0o440)):
        os.chown(path, owner, 0)
        path.chmod(mode)
        with pytest.raises(AuthError, match="Other users"):
            read_secret(path)
