"""Compares what `cluster status` reports with the metadata, and with what the simulation knows of the machines."""

from shardkv import errors
from tests.simulation.world import scheduler

PATIENCE_S = 4
"""The nodes report every second."""
SICK_S = 10
"""For how long a slow sync can take its node out of sync: it counts for 5 s, and the node then rests (S1, S2)."""


def check_ready(cluster):
    """Requires a cluster that is ready."""
    _check(cluster, down=None)


def check_outage(cluster, name):
    """Requires that only this node is down, since longer than `away_ms`."""
    _check(cluster, down=name)
    try:
        cluster.admin.wait_ready(timeout=0.001, ignore_full=True)
    except errors.DeadlineExceeded:
        return
    if cluster.topology.shards.held_by(name):
        scheduler.found(f"The cluster says that it is ready, although {name} is down.")


def _check(cluster, down):
    slow_until = max(machine.disk.was_slow_until for machine in cluster.machines.values())
    end = max(scheduler.peek(), slow_until + SICK_S) + PATIENCE_S
    while wrong := [each for each in _comparisons(cluster, down) if each[1] != each[2]]:
        if any(not job.ended_ms for job in cluster.topology.jobs.values()):
            return
        if scheduler.peek() > end:
            scheduler.found("The status is wrong: {} is {}, not {}.".format(*wrong[0]))
            return
        scheduler.run(0.5)


def _comparisons(cluster, down):
    """Yield what is compared, the report, and the truth."""
    status = cluster.admin.status()
    topology = cluster.topology
    if down is None:
        yield "the list of repairs in a ready cluster", status.repairs, []
    for node in status.nodes:
        machine, held = cluster.machines[node.name], topology.shards.held_by(node.name)
        if node.name == down:
            yield f"the state of {down}", node.state, "not answering"
            yield "whether the advice names it", any(down in text for text in status.advice), True
        elif machine.runs and node.wish == "active":
            yield f"the state of {node.name}", node.state, "serving"
            yield f"the shards of {node.name}", node.shards, sum(shard.node == node.name for shard in held)
            yield f"the replicas of {node.name}", node.replicas, len(held)
            yield f"the sole copies of {node.name}", node.sole_copies, sum(each.isr == [node.name] for each in held)
            yield f"the zone of {node.name}", node.zone, machine.zone
    for host in status.machine_survival.machines if status.machine_survival else ():
        if host.nodes:
            lost = {down, *cluster.nodes_on(host.name)}
            shards = [shard for view in topology.keyspaces.values() for shard in view.shards]
            affected = [shard for shard in shards if shard.replicated or shard.node in host.nodes]
            survives = all(len({*shard.isr} - lost) >= shard.min_isr for shard in affected)
            yield f"whether the loss of {host.name} is survived", host.loss == "survived", survives
    for keyspace in status.keyspaces:
        if keyspace.state == "serving" and keyspace.name in topology.keyspaces:
            shards = topology.keyspaces[keyspace.name].shards
            whole = [each for each in shards if down not in each.holders and len(each.isr) >= keyspace.replicas]
            yield f"the shards of {keyspace.name}", keyspace.shards, len(shards)
            yield f"the fully replicated shards of {keyspace.name}", keyspace.fully_replicated, len(whole)
            yield (
                f"the unavailable shards of {keyspace.name}",
                keyspace.unavailable,
                sum(each.node == down for each in shards),
            )
            if down is None:
                yield f"the whole shards of {keyspace.name} in a ready cluster", len(whole), len(shards)
