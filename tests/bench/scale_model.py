"""The real controller against a model of a large cluster: `python -m tests.bench.scale_model`. No processes run.

The nodes are in three zones and hold one keyspace with three replicas. A tenth of them is added last. The phases:

    create   the keyspace is placed, with sizes that vary around 200 MB
    grow     for a while, the shards of every fifth node grow to twice their size, and a few shards get most of the load
    add      the remaining nodes join, and the controller fills them by itself

The nodes are ideal: they report at every step, and a copy arrives in one step, whatever its size. So the model counts
moves and measures the controller's CPU time, and says nothing about how long transfers take.
"""

import argparse
import gc
import random
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from time import process_time

import msgspec

from shardkv.control.controller import Controller
from shardkv.control.shards import replicas
from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import create_keyspace, place_piece
from shardkv.topology.documents import (
    CONTROLLER_SETTINGS,
    FEATURES,
    ControllerSettings,
    NodeDocument,
    ShardDocument,
    decode_document,
)
from tests.shardkv.control.world import Book

ZONES = "abc"
STEP_MS = 10_000
SHARD_BYTES = 200_000_000
DISK_BYTES = 1 << 40
NODE_OPS_S = 10_000
SKEW_MAX = 40.0
"""The load of the busiest shards against the quietest. Busier ones would be split."""
GROWTH_STEPS = 20
QUIET_STEPS = 70
"""Steps without a job after which the cluster counts as settled: longer than `balance_hold_ms`."""
STEPS_MAX = 5_000


@dataclass
class Phase:
    """What a phase took, and how it ended."""

    name: str
    steps_ms: list[float] = field(default_factory=list)
    moves: int = 0
    moved_bytes: int = 0
    least_bytes: float = 0.0
    """What must move for all nodes to be equal; 0: not computed."""
    fullest: float = 0.0
    busiest: float = 0.0
    peers: list[int] = field(default_factory=list)


class Model:
    def __init__(self, nodes: int, shards: int, seed: int) -> None:
        self._book, self._rng, self._now_ms = Book(shards=0), random.Random(seed), 0
        numbers = count(1)
        self._controller = Controller(lambda: f"{next(numbers):016x}")
        # Splits and merges would change the number of shards. Their searches still run, and count in a step.
        settings = ControllerSettings(auto_balance=True, split_bytes=1 << 40, split_ops_s=10**9)
        self._book.put(**{CONTROLLER_SETTINGS: settings})
        self.join(nodes)
        txn = create_keyspace(self._book.topology, "default", shards=shards, replicas=3)
        while txn is not None:
            assert self._book.apply(txn)
            txn = place_piece(self._book.topology)
        self._reported: dict[str, dict[int, ShardReport]] = defaultdict(dict)
        """By primary."""
        self.stored = Counter[str]()
        for shard in self._book.topology.shards.values():
            self._count(shard, ShardReport(shard.id, int(SHARD_BYTES * self._rng.lognormvariate(-0.18, 0.6))))

    def join(self, nodes: int) -> None:
        first = len(self._book.topology.nodes)
        for number in range(first, first + nodes):
            name, zone = f"node-{number + 1}", ZONES[number % len(ZONES)]
            node = NodeDocument(name, f"s-{name}", 1, f"{name}:1", 1, host=name, features=FEATURES, zone=zone)
            self._book.put(**{f"nodes/{name}": node})

    def skewed_growth(self) -> Callable[[], None]:
        """Skew the load, and return one step of growth."""
        topology = self._book.topology
        growing = [shard.id for name in [*topology.nodes][::15] for shard in topology.shards.held_by(name)]
        loads = {number: min(SKEW_MAX, self._rng.paretovariate(1.2)) for number in topology.shards}
        loads |= {number: 2 * loads[number] for number in growing}
        scale = NODE_OPS_S * len(topology.nodes) / sum(loads.values())
        for shard in topology.shards.values():
            self._count(shard, ShardReport(shard.id, self._uncount(shard).bytes, scale * loads[shard.id]))

        def grow() -> None:
            for shard in map(self._book.shard, growing):
                report = self._uncount(shard)
                self._count(shard, ShardReport(shard.id, int(report.bytes * 2 ** (1 / GROWTH_STEPS)), report.ops_s))

        return grow

    def settle(self, phase: Phase, grow: Callable[[], None] | None = None) -> Phase:
        """Take steps until no job has run for a long time."""
        quiet = 0
        while quiet < QUIET_STEPS:
            assert len(phase.steps_ms) < STEPS_MAX, f"the cluster does not settle in phase {phase.name}"
            if grow is not None and len(phase.steps_ms) < GROWTH_STEPS:
                grow()
            self._step(phase)
            quiet = quiet + 1 if all(job.state in ENDED for job in self._book.topology.jobs.values()) else 0
        topology, together = self._book.topology, defaultdict(set)
        for shard in topology.shards.values():
            assert len({topology.nodes[name].zone for name in shard.holders}) == len(ZONES)
            for name in shard.holders:
                together[name].update(shard.holders)
        loads = [sum(each.ops_s for each in self._reported[name].values()) for name in topology.nodes]
        phase.fullest = max(self.stored.values()) * len(topology.nodes) / self.stored.total()
        phase.busiest = max(loads) / (statistics.mean(loads) or 1)
        phase.peers = [len(names) - 1 for names in together.values()]
        return phase

    def least_bytes(self) -> float:
        nodes = self._book.topology.nodes
        return sum(max(0, self.stored.total() / len(nodes) - self.stored[name]) for name in nodes)

    def _step(self, phase: Phase) -> None:
        self._now_ms += STEP_MS
        topology = self._book.topology
        reports = [self._report(name) for name in topology.nodes]
        started = process_time()
        for report in reports:
            self._controller.on_report(report, self._now_ms)
        txns = self._controller.tick(topology, self._now_ms, self._now_ms)
        phase.steps_ms.append(1000 * (process_time() - started))
        documents: dict[str, msgspec.Struct | None] = {}
        for txn in txns:  # together with what the nodes do, since each new topology takes long to build
            if not any(each.key in documents for each in txn.compares):
                documents |= {put.key: put.value and decode_document(put.key, put.value) for put in txn.puts}
        for key, shard in documents.items():
            if isinstance(shard, ShardDocument):
                before, after = topology.shards[shard.id], self._carried_out(shard)
                report = self._uncount(before)
                self._count(after, report)
                arrived = len({*after.holders} - {*before.holders})
                phase.moves += arrived
                phase.moved_bytes += arrived * report.bytes
                documents[key] = after
        if documents:
            self._book.put(**documents)

    def _carried_out(self, shard: ShardDocument) -> ShardDocument:
        if shard.change is not None:
            moved = replicas.moved(replicas.with_isr(shard, shard.holders), shard.holders)
            assert moved is not None
            return moved
        return replicas.appointed(shard, self._book.topology.nodes[shard.successor]) if shard.successor else shard

    def _report(self, name: str) -> NodeReport:
        return NodeReport(
            name,
            incarnation=1,
            revision=self._book.topology.revision,
            shards=[*self._reported[name].values()],
            disk_bytes=DISK_BYTES,
            free_bytes=DISK_BYTES - self.stored[name],
            stored_bytes=self.stored[name],
            busy=0.2,
        )

    def _count(self, shard: ShardDocument, report: ShardReport) -> None:
        self._reported[shard.node][shard.id] = report
        self.stored.update(dict.fromkeys(shard.holders, report.bytes))

    def _uncount(self, shard: ShardDocument) -> ShardReport:
        report = self._reported[shard.node].pop(shard.id)
        self.stored.subtract(dict.fromkeys(shard.holders, report.bytes))
        return report


def run(nodes: int, shards: int, seed: int = 1, show: Callable[[Phase], None] = lambda phase: None) -> list[Phase]:
    added = max(1, nodes // 10)
    model = Model(nodes - added, shards, seed)
    gc.collect()
    show(created := model.settle(Phase("create")))
    show(grown := model.settle(Phase("grow"), model.skewed_growth()))
    model.join(added)
    show(filled := model.settle(Phase("add", least_bytes=model.least_bytes())))
    return [created, grown, filled]


def print_phase(phase: Phase) -> None:
    steps = sorted(phase.steps_ms)
    against_least = f"{phase.moved_bytes / phase.least_bytes:.2f}" if phase.least_bytes else "-"
    busiest = f"{phase.busiest:.2f}" if phase.busiest else "-"
    print(
        f"{phase.name:8}{phase.fullest:9.2f}{busiest:>9}{phase.moves:8,}{against_least:>13}"
        f"{statistics.mean(phase.peers):9.1f} /{max(phase.peers):3}{len(steps):7}"
        f"{statistics.median(steps):9.0f} /{steps[len(steps) * 99 // 100]:4.0f} /{steps[-1]:4.0f}",
        flush=True,
    )


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--shards", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args(argv)
    print(f"A model of {args.nodes} nodes in three zones, with {args.shards:,} shards. Once settled, against the mean:")
    print("phase     fullest  busiest   moves  bytes/least  peers mean/max  steps  ms median/p99/max")
    run(args.nodes, args.shards, args.seed, print_phase)


if __name__ == "__main__":
    main()
