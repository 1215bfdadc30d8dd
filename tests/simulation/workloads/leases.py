"""Turns read leases on and off during a schedule, and checks the promises behind each leased read."""

from contextlib import suppress
from math import inf

from msgspec import structs

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import ShardKVError
from shardkv.topology.documents import CONTROLLER_SETTINGS
from shardkv_node.replication.core.primary import Primary
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng


def keep_switching(cluster, length_s):
    """Write to the store directly, so that the setting also changes while the operator is busy with something else."""

    async def write(is_on):
        builder = MetaTxnBuilder(cluster.topology)
        builder.put(CONTROLLER_SETTINGS, structs.replace(cluster.topology.settings, read_leases=is_on))
        txn = builder.txn()
        with suppress(ShardKVError):
            await cluster.store.txn(txn.compares, txn.puts)

    def switch(is_on):
        machine = cluster.machines[cluster.store_host]
        if machine.runs and machine.started_at < scheduler.peek() - 0.1 and not cluster.metadata_lost:
            note(f"LEASES {is_on}")
            machine.loop.create_task(write(is_on))

    at_s, is_on = 0.0, True
    while (at_s := at_s + rng.expovariate(1 if is_on else 3)) < length_s:
        is_on = not is_on
        scheduler.after(at_s, switch, is_on)


def check_promises(cluster):
    """A stale read needs a takeover and a write within one lease. A forgotten promise shows much sooner."""
    is_leased = Primary.is_leased

    def checked(primary, leaders, sent_ms):
        leaders = [*leaders]
        if not is_leased(primary, leaders, sent_ms):
            return False
        for leader in leaders:
            for follower in leader.required:
                if _may_serve(cluster.machines[follower.peer.name], leader.chain.shard):
                    scheduler.found(f"{primary._node.name} uses a lease that {follower.peer.name} does not keep.")
        return True

    Primary.is_leased = checked


def _may_serve(machine, shard):
    if not machine.runs or machine.process is None:
        return False
    core = machine.process._replication.core
    replica = core.node.replicas.get(shard)
    if replica is None or replica.lost or not replica.in_sync:
        return False
    _, granted_until = core.leases._granted.get(shard, (0, -inf))
    with scheduler.stopped_clock():
        return machine.clock.uptime_s() >= max(granted_until, core.leases._earlier_until)
