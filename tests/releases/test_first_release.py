"""What programs of the first release used."""

import json
import shutil
import socket
import subprocess

import msgspec
import pytest

from shardkv import Admin, InvalidArgument, WrongShard
from tests.worlds.cluster import cluster_world
from tests.worlds.ports import free_port
from tests.worlds.waiting import until


def test_errors_say_whether_routes_are_outdated():
    assert (WrongShard.refresh_topology, InvalidArgument.refresh_topology) == (True, False)


@pytest.mark.parametrize("process", ["meta", "node-1", "router-1"])
def test_wire_version_1_is_refused_in_its_own_framing(shared_cluster, process):
    hello = msgspec.msgpack.encode(
        [1, [[0, 0, 0, None, None, None, ["shardkv", 1, "client", "", None, 0, None, False]]]]
    )
    with shared_cluster.connect(process, 30) as connection, connection.makefile("rb") as stream:
        connection.sendall(len(hello).to_bytes(4) + hello)
        _, [[number, status, [code, _, _, hint]]] = msgspec.msgpack.decode(stream.read(int.from_bytes(stream.read(4))))
    assert (number, status, code) == (0, 1, "version_mismatch")
    assert "cluster down" in hint


@pytest.mark.long
def test_nodes_with_long_or_foreign_names_run(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1") as world, Admin(world.address, timeout=60) as admin:
        for name in "ü" * 100, "-a":
            admin.wait_joined(admin.add_node(name, rebalance=False).node)
        assert [node.state for node in admin.nodes()] == ["serving"] * 3


@pytest.mark.long
def test_bench_repeats_a_ycsb_workload_with_its_seed(shared_cluster):
    line = (
        f"bench --workload ycsb-f --seed 2 --keys 50 --operations 300 --json --keyspace {shared_cluster.new_keyspace()}"
    )
    first, second = (json.loads(shared_cluster.run(*line.split())) for _ in range(2))
    assert first["load_seconds"] > second["load_seconds"] == 0
    assert first["by_operation"]["modify"]["operations"] == second["by_operation"]["modify"]["operations"]


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_bench_compares_with_a_peer(shared_cluster, tmp_path):
    port = free_port()

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["redis-server", "--bind", "127.0.0.1", "--port", str(port)], cwd=tmp_path) as redis:
        try:
            until(listens)
            line = f"bench --peer redis://127.0.0.1:{port} --rounds 1 --seconds 0.5 --keys 200 --json --keyspace"
            results = json.loads(shared_cluster.run(*line.split(), shared_cluster.new_keyspace(), check=False))
        finally:
            redis.kill()
    assert [result["operation"] for result in results] == ["set", "get"]
    assert all(result[server]["per_s"] > 0 for result in results for server in ("shardkv", "redis"))
