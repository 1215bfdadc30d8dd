"""The real controller over documents, with ideal nodes: they fail over, catch up and commit in one step each."""

from collections import Counter
from itertools import count
from time import process_time

import msgspec
from msgspec.structs import replace

from shardkv.control.commands import commands
from shardkv.control.controller import Controller
from shardkv.control.shards import replicas, shard_changes
from shardkv.control.shards.node_report import NodeReport, ReplicationReport, ShardReport
from shardkv.control.state.cluster_state import ClusterState, LastReport
from shardkv.control.state.job_documents import ENDED
from shardkv.topology.documents import CONTROLLER_SETTINGS
from tests.shardkv.control.world import replicated_book

ETCD_OPERATIONS_MAX = 128
ETCD_BYTES_MAX = 1536 * 1024
ADDED_COMPARES = 9
"""What an admin command adds to a transaction."""
SHARD_BYTES = 10_000_000


class ReplicaWorld:
    def __init__(self, hosts, **shape):
        self.book = replicated_book(hosts, **shape)
        self.book.put(**{CONTROLLER_SETTINGS: msgspec.structs.replace(self.book.topology.settings, auto_balance=False)})
        numbers = count(1)
        self.controller = Controller(lambda: f"{next(numbers):016x}")
        self.now_ms = 0
        self.down = set()
        self.unheard = set()
        """Nodes that run, and that only the controller cannot reach."""
        self.reported = {}
        """By node: further fields of its report."""
        self.stored_bytes = None
        """What each shard takes on disk."""
        self.controller_s = 0.0
        self.compares_max = self.bytes_max = 0
        self.tick()

    @property
    def shards(self):
        return list(self.book.topology.shards.values())

    @property
    def jobs(self):
        return [job for _, job in sorted(self.book.topology.jobs.items())]

    def held(self):
        return Counter(node for shard in self.shards for node in shard.holders)

    def led(self):
        return Counter(shard.node for shard in self.shards)

    def reports(self):
        topology = self.book.topology
        served = {name: [] for name in topology.nodes}
        for shard in self.shards:
            if not shard.dropped:
                served[shard.node].append(ShardReport(shard.id, SHARD_BYTES, stored_bytes=self.stored_bytes))
        checked = {shard.id: True for shard in self.shards if shard.node not in self.down}
        intact = {"replication": ReplicationReport(checked=checked)}
        return [
            NodeReport(name, node.incarnation, topology.revision, served[name], **intact | self.reported.get(name, {}))
            for name, node in topology.members.items()
            if name not in self.down | self.unheard
        ]

    def state(self):
        reports = {report.name: LastReport(report, self.now_ms) for report in self.reports()}
        return ClusterState(self.book.topology, reports, self.now_ms)

    def ask(self, verb, **arguments):
        txn, reply = commands.ADMIN_COMMANDS[verb](self.state(), arguments, self.now_ms)
        assert self.apply(txn)
        return reply

    def apply(self, txn):
        self.compares_max = max(self.compares_max, len(txn.compares) + ADDED_COMPARES)
        self.bytes_max = max(self.bytes_max, len(msgspec.msgpack.encode(txn)))
        assert self.compares_max <= ETCD_OPERATIONS_MAX and self.bytes_max <= ETCD_BYTES_MAX
        return self.book.apply(txn)

    def fail(self, *names):
        """Stop nodes at the same moment, and let the controller notice."""
        self.down |= {*names}
        self.tick(step_ms=20_000)

    def tick(self, times=1, *, step_ms=1000):
        for _ in range(times):
            self.now_ms += step_ms
            for report in self.reports():
                self.controller.on_report(report, self.now_ms)
            started = process_time()
            txns = self.controller.tick(self.book.topology, self.now_ms, self.now_ms)
            self.controller_s += process_time() - started
            for txn in txns:
                self.apply(txn)
            self._run_nodes()

    def finish(self, ticks_max=200):
        """Run until all jobs are done."""
        for _ in range(ticks_max):
            self.tick()
            if all(job.state in ENDED for job in self.jobs):
                break
        assert [(job.state, job.problem) for job in self.jobs if job.state != "done"] == []

    def _run_nodes(self):
        topology, documents = self.book.topology, {}
        for shard in self.shards:
            assert len({*shard.holders}) == len(shard.holders) and shard.node in shard.isr
            if shard.change and shard.change.kind != "move" and shard.node not in self.down:
                parents = shard_changes.carriers(topology, shard.id, shard.change.id)
                assert len({(each.node, frozenset(each.holders)) for each in parents}) == 1
                documents[f"shards/{shard.id}"] = None
                for child in shard_changes.outcome(parents):
                    inherited = replicas.inherited(parents, shard.isr, child.epoch)
                    documents[f"shards/{child.id}"] = replace(child, replicas=inherited)
            elif not shard.dropped and (after := self._next(shard)) != shard:
                documents[f"shards/{shard.id}"] = after
        if documents:
            self.book.put(**documents)

    def _next(self, shard):
        nodes, running = self.book.topology.nodes, {*shard.holders} - self.down
        if shard.node in self.down:
            heirs = [name for name in shard.isr if name in running and len(running) >= shard.min_isr]
            if not heirs:
                return shard
            shard = replicas.appointed(shard, nodes[heirs[0]])
            staying = running.intersection(shard.isr)  # the new primary removes the others within the same tick
            return replicas.with_isr(shard, staying) if len(staying) >= shard.min_isr else shard
        isr = running if len(running) >= shard.min_isr else running | {*shard.isr}
        if isr != {*shard.isr}:
            return replicas.with_isr(shard, isr)
        if shard.change:
            return replicas.moved(shard, running) or shard
        return replicas.appointed(shard, nodes[shard.successor]) if shard.successor in running else shard
