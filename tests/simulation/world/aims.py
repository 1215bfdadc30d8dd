"""Aims faults and delays at the moments that scenarios choose by hand: a step of a protocol, a recovery, a remedy."""

from tests.simulation.world import scheduler
from tests.simulation.world.faults import COMMIT_STEPS, REPLICATION_STEPS
from tests.simulation.world.scheduler import note, rng

DELAYS = ["pause", "cut_from_meta", "cut_from_routers", "slow_link", "hung_disk"]
"""A cut loses nothing, so a message that it holds back arrives late."""
DELAYS_S = [0.05, 0.3, 0.7, 2.5]
"""The longest one outlasts a failover, and the wait of a fence for its commit."""
SECOND_FAULTS_MAX = 2
"""Each causes another recovery, so they would never end."""
LOSSES_MAX = 3
"""The most that any known way to lose a write needs."""
LAST_STEPS = ["owner.staged", "owner.fencing", "owner.last_rows", "owner.fenced", "source.fencing", "source.fenced"]
"""Of a change. They take a few milliseconds, so a fault at a random time hardly ever meets them."""


def at_steps(faults, steps, strike):
    """Call `strike` with some of the nodes that reach these failpoints."""
    rare = [step for step in steps if step not in COMMIT_STEPS + REPLICATION_STEPS]
    faults.ambush(rare, strike, chance=0.5, once=False)
    faults.ambush([step for step in steps if step in REPLICATION_STEPS], strike, chance=0.2, once=False)
    faults.ambush([step for step in steps if step in COMMIT_STEPS], strike, chance=rng.choice([0.01, 0.03]), once=False)


def hold_up(faults, name):
    faults.strike(rng.choice(DELAYS), name, rng.choice(DELAYS_S))


def at_changes(cluster, faults):
    """Shortly before the commit of a change, abort it, or restart a replica other than the one that leads it."""
    left = [None] * SECOND_FAULTS_MAX

    def interrupt(leader):
        others = sorted({name for shard in cluster.topology.shards.changing.values() for name in shard.isr} - {leader})
        if left:
            left.pop()
            if others and rng.random() < 0.7:
                faults.strike(rng.choice(["kill", "kill", "pause"]), rng.choice(others), rng.choice([0.05, 0.05, 1.5]))
            else:
                faults.strike("abort_changes", leader, 0.05)

    faults.ambush(LAST_STEPS, interrupt, chance=0.4, once=False)


def at_recoveries(cluster, strike):
    """Call `strike` with a node on which a shard depends just now: after a failover, a restart, or a loss of sync."""
    left = [None] * SECOND_FAULTS_MAX

    def observe(before, after):
        names = [name for name, node in after.nodes.items() if _has_restarted(before.nodes.get(name), node)]
        for shard in after.shards.values():
            earlier = before.shards.get(shard.id)
            if earlier is not None and (earlier.node, earlier.isr) != (shard.node, shard.isr):
                names += [shard.node, *shard.isr]
        if names and left and rng.random() < 0.5:
            left.pop()
            note("SECOND FAULT")
            scheduler.after(rng.choice([0, 0.003, 0.03]), strike, rng.choice(names))

    cluster.observers.append(observe)


def at_members(cluster, faults):
    """Lose or roll back the disk of a member when a replica falls behind, joins or leaves, or a move begins."""
    left, snapshots = [None] * LOSSES_MAX, {}

    def take_snapshots():
        if left and not faults.is_healed:
            for name in cluster.nodes:
                if (
                    cluster.machines[name].runs
                    and cluster.is_registered(name)
                    and (name not in snapshots or rng.random() < 0.3)
                ):
                    snapshots[name] = faults.take_snapshot(name)
            scheduler.after(rng.uniform(0.3, 1.5), take_snapshots)

    def strike(name):
        if name in snapshots and rng.random() < 0.65:
            snapshots.pop(name)()
        else:
            faults.strike(rng.choice(["lose_disk", "lose_disk", "shorten_log"]), name, rng.choice([0.1, 0.1, 3]))

    def observe(before, after):
        for number in sorted(after.shards.changed_since(before.shards)):
            was, now = before.shards.get(number), after.shards.get(number)
            if was and now and (was.holders, was.isr) != (now.holders, now.isr) and left and rng.random() < 0.4:
                left.pop()
                note(f"AIMED LOSS in shard {number}")
                scheduler.after(rng.choice([0, 0.003, 0.03, 0.3, 1]), strike, rng.choice([now.node, *now.holders]))

    take_snapshots()
    cluster.observers.append(observe)


def after_backups(cluster, faults):
    """Cut the power of a node as soon as a backup or a moment is stored, before anything else syncs its rows."""

    def on_copy():
        if rng.random() < 0.3:
            scheduler.after(0.001, faults.strike, "power_loss", rng.choice(cluster.nodes), rng.choice([0.05, 0.3]))

    cluster.history.on_copy.append(on_copy)


def _has_restarted(earlier, node):
    return earlier is not None and earlier.incarnation != node.incarnation


def disturb_remedy(cluster):
    """Maybe restart a process during the step that the operator is about to take. No data is lost."""

    def restart(name):
        note(f"SECOND FAULT restarts {name}")
        cluster.kill(name)
        cluster.start(name)

    if rng.random() < 0.4:
        scheduler.after(rng.expovariate(20), restart, rng.choice([*cluster.nodes, *cluster.metas]))
