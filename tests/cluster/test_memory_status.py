"""The status names the processes that have too little memory."""

import pytest

from shardkv import Admin
from shardkv.limits import MIB
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until


@pytest.mark.long
def test_a_node_and_a_router_say_what_they_need(tmp_path, monkeypatch):
    monkeypatch.setenv("SHARDKV_ROUTER_MEMORY_BYTES", str(128 * MIB))
    config = '[node]\nmemory_bytes = "128M"\n'
    with (
        cluster_world(tmp_path, "--nodes", "1", "--routers", "1", config=config) as world,
        Admin(world.address) as admin,
    ):
        until(lambda: {*admin.status().pressure} == {"node-1", "router-1"})
        status = admin.status()
    for name, pressure in status.pressure.items():
        assert "256 MiB" in pressure.memory_problem
        assert f"{name} is short of memory" in str(status.advice)
