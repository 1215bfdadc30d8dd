"""The options and the command for read leases, on real processes."""

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world
from tests.worlds.replicated import command
from tests.worlds.waiting import until

pytestmark = pytest.mark.long

SHAPE = "--replicas", "3", "--shards", "3"


def wait_for_length(admin, length_ms):
    until(lambda: {node.read_lease_ms for node in admin.nodes()} == {length_ms})


def test_the_option_turns_them_on_and_the_command_off_without_restarts(tmp_path):
    with cluster_world(tmp_path, *SHAPE, "--read-leases") as world, Admin(world.address) as admin:
        wait_for_length(admin, 500)
        assert "Read leases are on" in command(world, "cluster", "status").stdout
        assert "read_leases = false" in command(world, "cluster", "settings", "read_leases=false").stdout
        wait_for_length(admin, 0)
        assert "Read leases are off" in command(world, "cluster", "status").stdout
        assert {node.incarnation for node in admin.nodes()} == {1}


def test_the_own_length_of_a_node_wins_even_if_it_is_zero(tmp_path):
    config = "[cluster]\nread_leases = true\n[node]\nread_lease_ms = 0\n"
    with cluster_world(tmp_path, *SHAPE, config=config) as world, Admin(world.address) as admin:
        assert admin.settings().read_leases
        status = admin.wait_ready()
        assert status.reads_depend_on_clocks is False
        assert any("ignore the setting read_leases" in note for note in status.notes)
        assert "node-1 (0), node-2 (0), node-3 (0)" in command(world, "cluster", "settings", "read_leases=true").stderr
