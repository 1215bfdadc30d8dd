"""The faults. Each is a method of `Faults` that takes the name of a node and a duration, and never blocks.

Any disk may be lost at any time. A disk, or the metadata, goes back to an earlier state only where the cluster can
notice that: docs/guarantees.md says where it cannot.
"""

import math
import os
from functools import partial

from shardkv.control.shards import shard_changes
from shardkv_node.replication.core import membership
from shardkv_node.replication.log.recovery import DIRECTORY
from shardkv_node.state_files import NodeIdentity, read_topology
from tests.simulation.checks.progress import LINK_HANDOVER_S
from tests.simulation.world import network, scheduler, seams
from tests.simulation.world.cluster import RESTART_S
from tests.simulation.world.scheduler import note, rng

FAULTS = []
COMMIT_STEPS = ["home.locked", "part.prepared", "home.prepared", "home.committed"]
COMMIT_STEPS += ["part.finished", "home.finished", "home.forgotten"]
REPLICATION_STEPS = ["primary.held", "primary.starting", "txn.built", "txn.applied"]
STEPS = [
    *COMMIT_STEPS,
    *REPLICATION_STEPS,
    *(f"kind.{step}" for step in ["copied", "drained", "finished", "commit"]),
    *(f"source.{step}" for step in ["log", "begin", "fencing", "fenced", "commit", "committed", "drop"]),
    *(f"target.{step}" for step in ["ship", "staged", "commit", "committed", "applied", "serve"]),
    *(f"owner.{step}" for step in ["staged", "fencing", "fenced", "commit", "committed", "adopt", "serve", "drop"]),
    *(f"backup.{step}" for step in ["pinned", "resumed", "dump", "table"]),
    *(f"restore.{step}" for step in ["write", "fetched", "installed"]),
    *["owner.catch_up", "owner.last_rows", "owner.unfence", "member.ready", "log.trimmed"],
]
"""The failpoints."""
OUTAGES = {"kill", "terminate", "pause", "power_loss"}
"""The faults that take one node down at once, and do nothing else."""
LASTING = {"lose_disk", "lose_machine", "take_away", "revert_disk", "shorten_log"}
LASTING |= {"lose_metadata", "revert_metadata", "step_clock"}
"""Those after which the cluster may need its operator."""
CUT_POWER = {
    "power_loss",
    "host_power_loss",
    "power_loss_after_write",
    "blackout",
    "kill_at_disk",
    "kill_when_prepared",
}
"""Those that can take the unsynced writes of a node."""
AMBUSH_S = 5
"""How long a fault waits for its moment."""


def fault(method):
    FAULTS.append(method.__name__)
    return method


class Faults:
    def __init__(self, cluster):
        self._cluster, self._machines = cluster, cluster.machines
        self._repairs = {}
        self.is_healed = False
        self.is_operating = False
        """Whether the operator runs a command that may be interrupted."""
        self.on_strike = []
        """Calls that learn of each fault."""

    def strike(self, kind, name, seconds):
        if not self.is_healed and self._machines[name].directory.exists():
            note(f"FAULT {kind} {name} {seconds} s")
            if kind in OUTAGES and name in self._cluster.nodes:
                self._cluster.progress.on_outage(seconds)
            elif kind != "break_link":
                self._cluster.progress.on_trouble(math.inf if kind in LASTING else seconds)
            for call in self.on_strike:
                call()
            getattr(self, kind)(name, seconds)

    def ambush(self, steps, call, *, chance=1.0, once=True):
        """Call `call` with the name of a node that reaches one of these failpoints."""

        def reached(step):
            if step in steps and not self.is_healed and reached in seams.on_failpoint and rng.random() < chance:
                note(f"AMBUSH at {step}")
                if once:
                    seams.on_failpoint.remove(reached)
                call(scheduler.current().name)

        seams.on_failpoint.append(reached)

    def heal(self):
        """End all faults that end by themselves, and start no more."""
        note("HEALED")
        self.is_healed = True
        while self._repairs:
            self._repair(next(iter(self._repairs)))

    def _later(self, seconds, call, *arguments):
        self._repairs[number := next(scheduler.serial)] = partial(call, *arguments)
        scheduler.after(seconds, self._repair, number)

    def _repair(self, number):
        if number in self._repairs:
            self._repairs.pop(number)()

    def _set(self, seconds, target, field, value, normal):
        setattr(target, field, value)
        self._later(seconds, setattr, target, field, normal)

    # Processes

    @fault
    def kill(self, name, seconds):
        self._cluster.take_down(name)
        self._later(seconds, self._cluster.bring_up, name)

    @fault
    def kill_at_disk(self, name, seconds):
        """Kill it, or cut its power, before one of its next changes of a file."""
        disk, countdown = self._machines[name].disk, iter(range(rng.randrange(12), -1, -1))

        def on_operation():
            if not next(countdown):
                disk.on_operation = None
                self.strike(rng.choice(["kill", "power_loss"]), name, seconds)

        self._set(AMBUSH_S, disk, "on_operation", on_operation, None)

    @fault
    def kill_when_prepared(self, name, seconds):
        """Restart the next node that holds a part of an unfinished commit."""

        def strike(node):
            if scheduler.peek() < end:
                scheduler.after(rng.choice([0, 0.003]), self.strike, rng.choice(["kill", "power_loss"]), node, seconds)

        end = scheduler.peek() + AMBUSH_S
        self.ambush([rng.choice(["part.prepared", "home.prepared", "home.committed"])], strike)

    @fault
    def terminate(self, name, seconds):
        self._cluster.terminate(name)
        self._machines[name].outages += 1
        self._later(seconds, self._cluster.bring_up, name)

    @fault
    def pause(self, name, seconds):
        loop = self._machines[name].loop
        loop.pause()
        self._machines[name].paused_until = max(self._machines[name].paused_until, scheduler.peek() + seconds)
        self._later(seconds, loop.resume)

    @fault
    def kill_meta(self, name, seconds):
        self.kill(rng.choice([self._cluster.store_host, *self._cluster.metas]), seconds)

    @fault
    def pause_meta(self, name, seconds):
        self.pause(rng.choice([self._cluster.store_host, *self._cluster.metas]), seconds)

    @fault
    def kill_router(self, name, seconds):
        self.kill(rng.choice(["router-1", "router-2"]), seconds)

    @fault
    def pause_router(self, name, seconds):
        self.pause(rng.choice(["router-1", "router-2"]), seconds)

    @fault
    def interrupt_operator(self, name, seconds):
        """Ctrl-C."""
        scheduler.after(rng.expovariate(10), lambda: self.is_operating and scheduler.interrupt(KeyboardInterrupt()))

    # The network

    def cut_links(self, pairs, seconds):
        note(f"CUT {pairs}")
        network.cut(pairs)
        self._later(seconds, network.mend, pairs)

    @fault
    def cut(self, name, seconds):
        """Some links of a node, some of them in one direction only."""
        others = rng.choice([[None], *(rng.sample(sorted(self._machines), count) for count in (1, 2, 3))])
        self.cut_links([(name, other)[::way] for other in others for way in (1, -1) if rng.random() < 0.8], seconds)

    @fault
    def break_link(self, name, seconds):
        """Between two nodes only: both ways, one way, or only for the connections that one of them opens.

        It prefers a peer. Only a transaction notices any other link, and that may be the first after a long time.
        """
        cluster = self._cluster
        peers = {each for shard in cluster.topology.shards.held_by(name) for each in shard.holders} - {name}
        others = sorted(peers) if peers and rng.random() < 0.8 else [each for each in cluster.nodes if each != name]
        other = rng.choice(others or [name])
        cluster.progress.on_outage(seconds, LINK_HANDOVER_S if other in peers else seconds)
        source, target = rng.sample([name, other], 2)
        one_way = [(source, target)]
        self.cut_links(
            rng.choice([[*one_way, (target, source)], one_way, [network.opened_by(source, target)]]), seconds
        )

    @fault
    def cut_from_meta(self, name, seconds):
        ways = rng.choice([(1,), (-1,), (1, -1)])
        self.cut_links([(name, meta)[::way] for meta in self._cluster.metas for way in ways], seconds)

    @fault
    def cut_from_routers(self, name, seconds):
        ways = rng.choice([(1,), (-1,), (1, -1)])
        self.cut_links([(name, router)[::way] for router in ("router-1", "router-2") for way in ways], seconds)

    @fault
    def cut_off_router(self, name, seconds):
        """The machine of a router and a node loses the others, but not its callers, until the router has noticed."""
        cluster, seconds, cut_off = self._cluster, max(seconds, rng.uniform(3, 6)), ("router-1", name)
        others = [each for each in self._machines if each not in cut_off]
        cluster.progress.on_trouble(seconds)
        self.cut_links([(one, other)[::way] for one in cut_off for other in others for way in (1, -1)], seconds)

    @fault
    def depose(self, name, seconds):
        """A primary loses its peers and the metadata, but not its callers. A router may keep the old routes too."""
        cluster, seconds = self._cluster, max(seconds, membership.TAKEOVER_S + rng.uniform(0.5, 2.5))
        name = rng.choice([shard.node for shard in cluster.topology.shards.values()] or [name])
        links = [(name, other) for other in (*cluster.nodes, *cluster.metas) if other != name]
        links += [("router-1", meta) for meta in cluster.metas] * rng.choice([0, 1])
        cluster.progress.on_trouble(seconds)
        self.cut_links([link[::way] for link in links for way in (1, -1)], seconds)

    @fault
    def lose_replies(self, name, seconds):
        """Connections break after their requests were carried out."""
        seconds = max(seconds, rng.uniform(1, 3))
        self._cluster.progress.on_trouble(seconds)
        for each in rng.choice([self._cluster.nodes, ["router-1", "router-2"], [name, "router-1"]]):
            network.lost_replies[each] = rng.choice([0.03, 0.15])
            self._later(seconds, network.lost_replies.pop, each, None)

    @fault
    def reset(self, name, seconds):
        scheduler.after(rng.uniform(0, 0.01), network.reset, name)

    # Disks

    @fault
    def power_loss(self, name, seconds):
        self.cut_links([(name, None), (None, name)], seconds)
        self.kill(name, seconds)
        self._machines[name].disk.settle(keep=rng.choice([0, 0, 0.5, 0.9]))
        if name in self._cluster.nodes and self._cluster.shape.durability != "always":
            self._cluster.copies.lose_unsynced(name)

    @fault
    def host_power_loss(self, name, seconds):
        """Of all nodes on its host."""
        for each in self._cluster.nodes_on(self._machines[name].host):
            self.power_loss(each, seconds)

    @fault
    def power_loss_after_write(self, name, seconds):
        """Of a node that has just acknowledged a write, or of all machines."""
        machine, kind = self._machines[name], rng.choice(["power_loss", "blackout"])

        def on_acknowledged():
            machine.on_acknowledged = None
            scheduler.after(rng.uniform(0, 2 * network.latency_s), self.strike, kind, name, seconds)

        self._set(AMBUSH_S, machine, "on_acknowledged", on_acknowledged, None)

    @fault
    def meta_power_loss(self, name, seconds):
        """In the middle of a transaction of the metadata store, which the loss of a node may cause."""
        host, store = self._cluster.store_host, self._cluster.store

        def cut_power():
            self._cluster.progress.on_trouble(seconds)
            self.power_loss(host, seconds)

        if store is not None:
            self._set(AMBUSH_S, store, "cut_power", cut_power, None)
        if rng.random() < 0.5:
            self.kill(name, seconds)

    @fault
    def io_error(self, name, seconds):
        """One of its next writes or syncs fails, and perhaps a few after it."""
        results = iter([False] * rng.randrange(20) + [True] * rng.choice([1, 1, 3]))
        self._fail_disk(name, lambda operation, path: next(results, False))

    @fault
    def failed_sync(self, name, seconds):
        """One of the next syncs of its log fails. With replicas, most of those are for the batches of other nodes."""
        log = f"/{DIRECTORY}/" if self._cluster.shape.replicas > 1 else "/wal/"
        results = iter([False] * rng.randrange(4) + [True])
        self._fail_disk(name, lambda operation, path: operation == "sync" and log in path and next(results, False))

    def _fail_disk(self, name, is_hit):
        def fails(operation, path):
            if is_failing := is_hit(operation, path):
                self._cluster.progress.on_trouble(RESTART_S * 3)
            return is_failing

        self._set(AMBUSH_S, self._machines[name].disk, "fails", fails, None)

    @fault
    def blackout(self, name, seconds):
        for each in self._machines:
            self.power_loss(each, rng.uniform(0.1, min(seconds, 3)))

    @fault
    def full_disk(self, name, seconds):
        self._cluster.had_full_disk = True
        self._set(seconds, self._machines[name].disk, "room", rng.choice([0, 20_000, 4 << 20]), None)

    @fault
    def slow_disk(self, name, seconds):
        for each in self._cluster.nodes if rng.random() < 0.15 else [name]:
            self._set(seconds, self._machines[each].disk, "slow_s", rng.choice([0.05, 0.4, 1.2]), 0)

    @fault
    def slow_link(self, name, seconds):
        """The messages to a node, or both ways, between it and one other node or all of them."""
        others = rng.choice([self._cluster.nodes, self._cluster.nodes, [rng.choice(self._cluster.nodes)]])
        pairs = [(other, name)[::way] for other in others for way in rng.choice([[1], [1, -1]])]
        network.delays_s.update(dict.fromkeys(pairs, rng.choice([0.02, 0.15, 0.4])))
        self._later(seconds, lambda: [network.delays_s.pop(pair, None) for pair in pairs])

    @fault
    def hung_disk(self, name, seconds):
        self._machines[name].disk.hangs_until = scheduler.peek() + min(seconds, 5)

    @fault
    def lose_disk(self, name, seconds):
        self._cluster.wipe(name)
        self.kill(name, seconds)

    @fault
    def lose_machine(self, name, seconds):
        if (
            sum(not self._machines[each].gone and not self._cluster.is_removed(each) for each in self._cluster.nodes)
            > 1
        ):
            self._cluster.wipe(name)
            self._machines[name].gone = True

    @fault
    def take_away(self, name, seconds):
        """The machine is off, and its directory out of reach for a rebuild."""
        cluster = self._cluster
        cluster.take_down(name)
        directory = cluster.replace_directory(name)
        forget = cluster.copies.keep_in_mind(directory[1])
        self._later(seconds, lambda: (cluster.replace_directory(name, directory), forget(), cluster.bring_up(name)))

    def _has_witnesses(self, name):
        """Whether each shard of a node has another replica that can tell what the node has acknowledged."""
        cluster = self._cluster
        shards = cluster.topology.shards.held_by(name)
        is_witnessed = all(cluster.copies.has_witness(cluster.topology, shard, name) for shard in shards)
        return bool(shards) and is_witnessed and not cluster.metadata_lost

    @fault
    def revert_disk(self, name, seconds):
        """Take a snapshot of the directory now, and put it back later."""
        self._later(seconds, self.take_snapshot(name))

    def take_snapshot(self, name):
        """Return a call that puts the directory back to its present state, where the cluster can notice that."""
        cluster, machine = self._cluster, self._machines[name]
        snapshot, file = cluster.save_directory(name), NodeIdentity(str(machine.directory), name).file
        starts = file.start_ids if machine.runs and file.cluster_id else []

        def put_back():
            if self.is_healed or not machine.directory.exists() or machine.last_used:
                return
            if self._has_witnesses(name):
                note(f"REVERTED {name}")
                cluster.progress.on_trouble()
                cluster.copies.lose(name, whole_disk=False)
                cluster.replace_directory(name, snapshot)
                self.kill(name, rng.choice([0.1, 3]))
            elif (known := cluster.topology.nodes.get(name)) and known.start_id not in starts and starts:
                note(f"OLD COPY {name}")
                cluster.progress.on_trouble()
                cluster.suffer("directory", "put back")
                directory = cluster.replace_directory(name, snapshot)
                machine.last_used = directory, cluster.copies.keep_in_mind(directory[1])
                self.kill(name, 0.1)

        return put_back

    @fault
    def shorten_log(self, name, seconds):
        """The replication log, or that of the store."""
        directory = self._machines[name].directory
        if self._has_witnesses(name) and not self._machines[name].last_used:
            self._cluster.copies.lose(name, whole_disk=False)
            self.kill(name, seconds)
            self._machines[name].disk.settle()
            for path in sorted(directory.glob(rng.choice([f"{DIRECTORY}/*", "store/wal/*"])))[-1:]:
                size = int(len(path.read_bytes().rstrip(b"\0")) * rng.random())
                note(f"SHORTENED {path} to {size} bytes")
                os.truncate(path, size)

    # Metadata

    @fault
    def lose_metadata(self, name, seconds):
        """Often together with the machine of a node, which may return."""
        self._cluster.lose_metadata()
        others = [each for each in self._cluster.nodes if each != name]
        for each in rng.choice([[], [name], [rng.choice(others)], rng.sample(self._cluster.nodes, 2)]):
            self.strike(rng.choice(["take_away", "take_away", "lose_machine", "lose_disk"]), each, seconds + 4)

    @fault
    def revert_metadata(self, name, seconds):
        """Take a snapshot of the store now, and put it back later."""
        cluster = self._cluster

        def put_back(snapshot, topology):
            if not self.is_healed and not cluster.metadata_lost and not self._revives_an_owner(topology):
                note("REVERTED the metadata")
                cluster.was_outdated = True
                cluster.history.allow_revivals(cluster.saved_revision())
                cluster.suffer("metadata", "put back")
                cluster.replace_directory(cluster.store_host, snapshot)
                self.kill(cluster.store_host, 0.5)

        if not cluster.metadata_lost:
            self._later(seconds, put_back, cluster.save_directory(cluster.store_host), cluster.topology)

    def _revives_an_owner(self, old):
        """Whether old metadata gives an only copy back to a node that has not learned that it went to another."""
        shards = self._cluster.topology.shards
        for was in (each for each in old.shards.values() if each.min_isr == 1 and not each.dropped):
            heirs = [each for each in shards.values() if was.id in (each.id, *each.parents) and not each.dropped]
            if {each.node for each in heirs} != {was.node} and self._may_think_it_owns(was.node, was.id):
                return True
        return False

    def _may_think_it_owns(self, name, number):
        directory = self._machines[name].directory
        if not directory.exists():
            return name not in self._cluster.copies.lost_nodes
        saved = read_topology(directory)
        shard = saved and saved.view().shards.get(number)
        return bool(shard) and shard.node == name and not shard.dropped

    @fault
    def late_etcd(self, name, seconds):
        self._set(seconds, self._cluster.etcd, "trouble", rng.choice([0.1, 0.5]), 0)

    @fault
    def abort_changes(self, name, seconds):
        """Any process may abort a change at any time."""
        cluster = self._cluster

        async def abort(store):
            for shard in list(cluster.topology.shards.changing.values()):
                if txn := shard_changes.abort(cluster.topology, shard.id, shard.change.id, "A fault aborted it."):
                    await store.txn(txn.compares, txn.puts)

        if cluster.machines[cluster.store_host].runs and cluster.store is not None:
            cluster.machines[cluster.store_host].loop.create_task(abort(cluster.store))

    # Clocks

    @fault
    def step_clock(self, name, seconds):
        """It stays wrong, or steps back later."""
        clock = self._machines[name].clock
        clock.offset_s += rng.choice([1, -1]) * rng.choice([2, 30, 3600])
        if rng.random() < 0.7:
            self._later(seconds, setattr, clock, "offset_s", 0)
