"""Gathered primaries on real processes."""

from contextlib import AsyncExitStack, ExitStack, suppress

import psutil
import pytest

from shardkv import Admin, AsyncClient, Client
from shardkv.admin import Settings
from shardkv_node.engine.store import QUIET_LOG_BYTES
from tests.worlds import flood
from tests.worlds.cluster import cluster_world
from tests.worlds.control_groups import ControlGroup
from tests.worlds.replicated import command
from tests.worlds.waiting import until

pytestmark = pytest.mark.long

CORES = 0.1
"""So little that one program can overload three nodes."""
CLIENTS = 8
CALLERS = (32, 128, 512)
"""The peak is the best of their rates: more callers make larger groups."""
STEP_S = 8
"""Longer than the spread and the default timeout together."""
FULL_LOAD_S = 30


def primaries(admin):
    return len({shard.node for shard in admin.shards()})


def has_worker(node):
    with suppress(psutil.NoSuchProcess):
        return any("compaction.worker" in " ".join(child.cmdline()) for child in node.children())
    return False


def await_idle_flush(world, admin):
    """Idle nodes flush a long log. At a tenth of a core, that halves their rate for seconds, which the peak lacks."""
    with Client(world.address, timeout=60) as db:
        db.put_many({b"filler:%d" % number: bytes(QUIET_LOG_BYTES // 64) for number in range(64)})
    nodes = [psutil.Process(world.pid(node.name)) for node in admin.nodes()]
    until(lambda: all(map(has_worker, nodes)), timeout_s=60)
    until(lambda: not any(map(has_worker, nodes)), timeout_s=60)


@pytest.mark.parametrize(
    ("options", "config"), [(["--gather-primaries"], ""), ([], "[cluster]\ngather_primaries = true\n")]
)
def test_the_option_or_the_configuration_gathers_them_and_the_command_spreads_them(tmp_path, options, config):
    with cluster_world(tmp_path, "--replicas=3", *options, config=config) as world, Admin(world.address) as admin:
        until(lambda: primaries(admin) == 1, timeout_s=60)
        assert "The primaries are gathered" in command(world, "cluster", "status").stdout
        command(world, "cluster", "settings", "gather_primaries=false")
        until(lambda: primaries(admin) == 3)
        assert "The primaries are" not in command(world, "cluster", "status").stdout


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("kind", "leases"), [("put", False), ("get", False), ("get", True)])
async def test_a_step_from_idleness_to_70_percent_of_the_peak_fails_no_call(tmp_path, kind, leases):
    async with AsyncExitStack() as stack:
        groups = stack.enter_context(ExitStack())  # they kill their processes, so they end after the cluster
        world = stack.enter_context(cluster_world(tmp_path, "--replicas=3"))
        admin = stack.enter_context(Admin(world.address, timeout=60))
        admin.change_settings(read_leases=leases)
        with Client(world.address, timeout=60) as db:
            db.put_many({b"user:%06d" % number: flood.VALUE for number in range(flood.ROWS)})
        clients = [await stack.enter_async_context(AsyncClient(world.address)) for _ in range(CLIENTS)]
        await flood.connect_to_nodes(clients)
        for node in admin.nodes():
            groups.enter_context(ControlGroup(cores=CORES)).add_with_children(world.pid(node.name))
        peak = max([await flood.Flood(clients, flood.KINDS[kind]).peak(count, 2) for count in CALLERS])
        if kind == "put":
            await_idle_flush(world, admin)

        # With so small a quota, the polls of `primaries` alone disturb the calm.
        admin.change_settings(gather_primaries=True, split_busy_share=100)
        until(lambda: primaries(admin) == 1)
        assert admin.status().primaries_gathered
        admin.change_settings(split_busy_share=Settings().split_busy_share)
        callers = flood.Flood(clients, flood.KINDS[kind])
        await callers.offer(0.7 * peak, STEP_S)
        await callers.finish()
        assert callers.outcomes == {"done": callers.started}, f"The peak was {peak:.0f} per second."

        # On a busy machine, the peak is that of this program, and one node may bear 70% of it.
        for _ in range(FULL_LOAD_S):
            if primaries(admin) < 3:
                await callers.peak(CALLERS[0], 1)
        assert primaries(admin) == 3 and admin.status().primaries_gathered is False
