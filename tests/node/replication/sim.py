"""A seeded simulation of replicated shards on up to five nodes, with the real protocol, log and transactions.

Messages and transactions are lost, delayed and reordered. Nodes crash, pause, and shut down. Their disks are
lost, rolled back, full or slow, while shards are moved, split, merged and handed over, and gain and lose copies.
Afterward the cluster must heal.

    python -m tests.node.replication.sim SEEDS [FIRST_SEED]
"""

import heapq
import itertools
import random
import sys
from collections import Counter

from msgspec.structs import replace

from shardkv.control.shards import replicas, shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.topology.documents import KEYSPACES, SHARDS, KeyspaceDocument, ShardDocument, encode_document
from shardkv.topology.view import Topology
from shardkv_node.replication.core.messages import DiskCapacity
from shardkv_node.replication.core.rollback_detection import awaited_witnesses
from tests.node.replication.sim_checks import Checks
from tests.node.replication.sim_node import Node

KEYS = [bytes([letter]) for letter in b"abcdef"]
FAULTS_S, HEALING_S = 7, 40
CONNECTION_TIMEOUT_S = 3


class Simulation:
    """The network, the metadata store and the clock."""

    def __init__(self, seed, *, nodes=3, starts=(b"",), copies=3, lease_ms=0):
        self.lease_ms = lease_ms
        self.random = random.Random(seed)
        self.unique = itertools.count(1).__next__
        self.now, self.events, self.counts = 0.0, [], Counter()
        self.cuts, self.loss, self.slow = set(), 0, 0
        self.txns_in_flight = []
        self.segment_bytes = self.random.choice([300, 2000, 20_000])
        self.retained_bytes = self.random.choice([0, 4000, 1 << 30])
        self.topology, self.checks = Topology(), Checks(self)
        self.nodes = {name: Node(self, name) for name in "ABCDE"[:nodes]}
        self.put(f"{KEYSPACES}default", KeyspaceDocument("default", "range"))
        documents = 2 * [self.topology.nodes[name] for name in self.nodes]
        for place, (start, stop) in enumerate(itertools.pairwise([*starts, None])):
            shard = ShardDocument(place + 1, "default", start, stop, 1, "")
            self.put(f"{SHARDS}{shard.id}", replicas.placed(shard, documents[place : place + copies]))

    def chance(self, probability):
        return probability and self.random.random() < probability

    def at(self, delay_s, call, *arguments):
        heapq.heappush(self.events, (self.now + delay_s, self.unique(), call, arguments))

    def wait(self, seconds):
        end = self.now + seconds
        while self.events[0][0] <= end:
            self.now, _, call, arguments = heapq.heappop(self.events)
            call(*arguments)
        self.now = end

    def transmit(self, source, target, call, *arguments):
        """Returns whether the message will arrive."""
        if (source, target) in self.cuts or self.chance(self.loss):
            return False
        self.at(self.random.random() * (4 if self.chance(self.slow) else 0.02), call, *arguments)
        return True

    def call(self, node, name, handle, done):
        """Run `handle(peer, reply)` on another node. `done` gets the reply, or None once the connection is broken."""
        peer, incarnation, waiting = self.nodes[name], node.incarnation, [done]

        def finish(answer):
            if waiting:
                node.run(incarnation, waiting.pop(), (answer,))

        def reply(answer):
            if not self.transmit(name, node.name, finish, answer):
                self.at(self.random.random(), finish, None)

        sent = peer.up and self.transmit(node.name, name, peer.run, peer.incarnation, handle, (peer, reply))
        self.at(CONNECTION_TIMEOUT_S if sent else self.random.random() / 2, finish, None)

    def transact(self, node, txn, done):
        if self.transmit(node.name, "meta", lambda: (self.txns_in_flight.remove(txn), self.apply(txn))):
            self.txns_in_flight.append(txn)
        node.later(self.random.uniform(0.02, 0.3), done, False)

    def put(self, key, document):
        self.topology = self.topology.with_entries(self.topology.revision + 1, [(key, encode_document(document))])

    def apply(self, txn):
        before = self.topology
        if all(before.revision_of(each.key) == each.revision for each in txn.compares):
            self.topology = before.with_entries(before.revision + 1, [(put.key, put.value) for put in txn.puts])
            self.topology.keyspaces["default"].check()
            self.checks.check_disks()
            for number in self.topology.shards.changed_since(before.shards):
                self._check_step(before.shards.get(number), self.topology.shards.get(number))

    def _check_step(self, was, now):
        if now is not None and len(now.isr) < min(now.min_isr, len(was.isr) if was else now.min_isr):
            assert was, "a new ISR is below its minimum"
            assert len(self.checks.sound_members(was)) <= len(now.isr), "the ISR fell below its minimum"
        if was is not None and was.change is not None and (now is None or now.last_change == was.change.id):
            self.counts[f"{was.change.kind}s"] += 1
        if was is not None and now is not None:
            self.counts["new primaries"] += now.node != was.node

    def heal(self):
        self.cuts, self.loss, self.slow = set(), 0, 0
        for node in self.nodes.values():
            node.slow_disk, node.disk.capacity = 0, DiskCapacity.ENOUGH
        end = self.now + HEALING_S
        while not self.checks.has_converged():
            assert self.now < end, f"stuck: {list(self.topology.shards.values())}"
            self.wait(0.25)
        for node in self.nodes.values():
            node.forgotten = set()
        self.checks.check_disks()
        self.checks.check_streams()


class Storm(Simulation):
    """Random clients, faults and changes."""

    def __init__(self, seed, lease_ms=0):
        nodes, copies = [(3, 3), (4, 3), (5, 3), (5, 3), (5, 5), (3, 1)][seed % 6]
        super().__init__(
            seed, nodes=nodes, starts=(b"", b"c", b"e")[: 2 + seed // 6 % 2], copies=copies, lease_ms=lease_ms
        )

    def run(self):
        for action, interval_s in ((self.request, 0.1), (self.fault, 1), (self.change, 1), (self.disk_fault, 2)):
            pace, at = interval_s * self.random.choice([0.5, 1, 2]), 0
            while (at := at + self.random.expovariate(1 / pace)) < FAULTS_S:
                self.at(at, action)
        self.wait(FAULTS_S)
        self.heal()
        return self.counts

    def request(self):
        serving = [node for node in self.nodes.values() if node.served or node.direct]
        if serving:
            node = self.random.choice(serving)
            node.later(0, self.random.choice([node.write, node.read]), self.random.sample(KEYS, 3))

    def fault(self):
        node, seconds = self.random.choice(list(self.nodes.values())), self.random.choice([0.05, 0.5, 2, 3])
        others = self.random.sample([*self.nodes, "meta"], self.random.choice([1, 2, len(self.nodes) + 1]))
        match self.random.choice(["crash", "wipe", "power", "leave", "pause", "cut", "cut", "disk", "stall", "net"]):
            case "crash" if node.up:
                node.crash(seconds)
            case "wipe" if node.up and self._may_lose(node):
                self.counts["wipes"] += 1
                node.crash(seconds, wipe=True)
            case "power":
                for each in [each for each in self.nodes.values() if each.up]:
                    each.crash(self.random.random() / 2)
            case "leave" if node.up:
                node.later(0, node.core.leave)
                node.later(0.6, node.crash, seconds)
            case "pause":
                node.paused_until = self.now + seconds
            case "cut":
                cuts = {(node.name, other)[::way] for other in others for way in (1, -1) if self.chance(0.8)}
                self.cuts |= cuts
                self.at(seconds + 1, self.cuts.difference_update, cuts)
            case "disk":
                node.slow_disk = seconds
                self.at(1, setattr, node, "slow_disk", 0)
            case "stall":
                node.disk.stalled_until = self.now + seconds
                node.disk.compacts_until = self.now + 2 * seconds
            case "net":
                self.loss, self.slow = self.random.choice([0, 0.1]), self.random.choice([0, 0.1])

    def disk_fault(self):
        node, seconds = self.random.choice(list(self.nodes.values())), self.random.choice([0.05, 0.5, 2, 3])
        match self.random.choice(["forget", "forget", "full", "fail", "slow"]) if node.up else None:
            case "forget":
                node.disk.take_snapshot()
                node.later(seconds, self._roll_back, node)
            case "full":
                node.disk.capacity = self.random.choice([DiskCapacity.DELETES, DiskCapacity.NOTHING])
                self.at(seconds, setattr, node.disk, "capacity", DiskCapacity.ENOUGH)
            case "fail" if all(shard.min_isr > 1 for shard in self.topology.shards.values()):
                node.fail_disk(seconds)
            case "slow":
                node.slow_disk = self.random.choice([0.4, 1])

    def _roll_back(self, node):
        """Two copies that are rolled back could be each other's witness, for which nothing is promised."""
        shards, others = self.topology.shards.values(), [each for each in self.nodes.values() if each is not node]
        is_alone = not any(other.has_forgotten(shard) for other in others for shard in shards)
        if node.disk.snapshot and self.now < FAULTS_S and is_alone and self._may_lose(node):
            self.counts["rollbacks"] += 1
            node.roll_back(self.random.choice([0.05, 2]), only_log=self.chance(0.3))

    def _may_lose(self, node):
        """Whether each shard keeps a sound member that cannot leave on a proof from before this loss."""
        is_second = False
        for shard in self.topology.shards.values():
            sound = {each.name for each in self.checks.sound_members(shard)}
            if shard.min_isr == 1:
                return False
            if len(sound) < max(len(shard.isr), shard.min_isr):
                is_second = True
                moving = (shard.change.leaving, shard.change.target) if shard.change else ()
                if self.txns_in_flight or not sound - {node.name, *moving}:
                    return False
        self.counts["second losses"] += is_second
        return True

    def _is_checked(self, shard, name):
        """Whether `CopyCheck` would report a member as intact."""
        node = self.nodes[name]
        replica = node.state.replicas.get(shard.id) if node.up else None
        if replica is None or replica.document != shard or replica.chain is None or replica.lost:
            return False
        return name != shard.node or (replica.leader is not None and not awaited_witnesses(node.state, replica.leader))

    def change(self):
        """Start what a controller might."""
        topology, name = self.topology, f"c{self.unique()}"
        shards, builder = topology.keyspaces["default"].shards, MetaTxnBuilder(topology)
        shard, right = self.random.choice(list(itertools.pairwise([*shards, None])))
        free = [topology.nodes[node] for node in self.nodes if node not in shard.holders]
        followers = [node for node in shard.holders if node != shard.node]
        inner = [key for key in KEYS[1:] if shard.start < key < (shard.stop or b"z")]
        match (
            None if shard.change else self.random.choice(["move", "split", "merge", "merge", "hand", "grow", "shrink"])
        ):
            case "move" if free:
                leaving = self.random.choice(shard.holders)
                shard_changes.begin_move(
                    builder, shard, self.random.choice(free).name, change=name, leaving=leaving, job=1
                )
            case "split" if inner and followers:
                shard_changes.begin_split(builder, shard, self.random.choice(inner), change=name, job=1)
            case "merge" if followers and right and not right.change and {*right.holders} == {*shard.holders}:
                if right.node == shard.node:
                    shard_changes.begin_merge(builder, shard, right, change=name, job=1)
                else:
                    builder.put_shard(replace(right, successor=shard.node))
            case "hand" if followers:
                builder.put_shard(replace(shard, successor=self.random.choice(followers)))
            case "grow" if len(free) >= 2:
                builder.put_shard(replicas.with_learners(shard, topology.nodes[shard.node], free[:2]))
            case "shrink" if followers and self.chance(0.5):
                after = replicas.without_followers(shard, self.random.sample(followers, 2))
                if after and all(self._is_checked(shard, name) for name in after.isr):
                    builder.put_shard(after)
        if builder:
            self.apply(builder.txn())
            self.at(self.random.choice([0.4, 2, 3]), self._abort, shard.id, name)

    def _abort(self, shard, change):
        txn = shard_changes.abort(self.topology, shard, change, "It took too long.")
        if txn is not None:
            self.apply(txn)


if __name__ == "__main__":
    count, first = map(int, [*sys.argv[1:], 0][:2])
    totals = Counter(failures=0)
    for number in range(first, first + count):
        try:
            totals.update(Storm(number).run())
        except Exception as error:  # noqa: BLE001 - one run reports all failing seeds
            totals["failures"] += 1
            print(f"seed {number}: {error!r:.600}", flush=True)
        if (number + 1 - first) % 1000 == 0 or number + 1 == first + count:
            print(f"{number + 1 - first} seeds: {dict(totals)}", flush=True)
    sys.exit(bool(totals["failures"]))
