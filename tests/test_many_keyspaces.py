"""Creating and dropping a keyspace costs the same beside few and many others, in each process that takes part.

What is counted are executed bytecode instructions, so the test does not depend on the speed of the machine.
"""

from collections import Counter
from collections.abc import Callable
from sys import monitoring
from types import CodeType
from typing import Any

import pytest

from shardkv.base.shared_map import SharedMap
from shardkv.control.controller import Controller
from shardkv.control.shards.node_steps import Create, Drop, required_steps
from shardkv.control.state.cluster_state import NodeReport
from shardkv.control.state.keyspaces import create_keyspace, drop_keyspace
from shardkv.limits import DEFAULT_LIMITS
from shardkv.servers.config import RouterSection
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaTxn
from shardkv_node.shard_changes.tablet_index import TabletIndex
from shardkv_node.shard_changes.topology_diff import diff_topology
from shardkv_router.forwarding import Forwarder
from shardkv_router.node_calls import NodeLinks
from tests.shardkv.control.world import Book

FEW, MANY = 20, 400
NODES = ("n1", "n2", "n3")
TOOL = 4
"""An id of `sys.monitoring` that debuggers, coverage and profilers leave free."""


class Cluster:
    """The decisions of a metadata process, a node and a router, on one topology. Nothing is sent or stored."""

    def __init__(self, keyspaces: int) -> None:
        self.work = Counter[str]()
        """Instructions by process."""
        self.book = Book(*NODES, shards=16)
        self.controller = Controller(lambda: "0" * 16)
        links = NodeLinks(me=lambda: Identity("router", "r"), limits=DEFAULT_LIMITS, on_usable=lambda: None)
        self.router = Forwarder(links, RouterSection())
        self.carried_out, self.labels, self.tablets = self.book.topology, SharedMap[int, bytes](), TabletIndex()
        for number in range(keyspaces):
            self.book.apply(create_keyspace(self.book.topology, f"other-{number}"))
        for _ in range(2):
            self.tick()
        self.work.clear()

    def create(self, name: str) -> None:
        self.apply(self.count("meta", create_keyspace, self.book.topology, name))
        self.tick()
        assert name in self.book.topology.keyspaces

    def drop(self, name: str) -> None:
        self.apply(self.count("meta", drop_keyspace, self.book.topology, name))
        for _ in range(4):
            self.tick()
        assert name not in self.book.topology.keyspace_documents
        assert not any(shard.keyspace == name for shard in self.book.topology.shards.values())

    def tick(self) -> None:
        """The node and the router follow the topology, all nodes report, and the controller decides."""
        topology = self.book.topology
        self.count("router", self.router.update, topology)
        self.count("node", self.carry_out)
        for name in NODES:
            self.controller.on_report(NodeReport(name, 1, topology.revision, only=[]), 0)
        for txn in self.count("meta", self.controller.tick, topology, 0, 0):
            self.apply(txn)

    def apply(self, txn: MetaTxn) -> None:
        assert self.count("meta", self.book.apply, txn)

    def carry_out(self) -> None:
        topology, before = self.book.topology, self.carried_out
        diff = diff_topology(topology, before, "n1", self.tablets.update(self.labels), (), ())
        changes: dict[int, bytes | None] = {}
        for step in required_steps("n1", 1, diff.topology, diff.labels, ()) or ():
            if isinstance(step, Create):
                changes[int(step.label)] = step.label
            elif isinstance(step, Drop):
                changes[self.tablets.number_of(step.label)] = None
        self.carried_out, self.labels = topology, self.labels.with_changes(changes)

    def count[T](self, process: str, call: Callable[..., T], *arguments: Any) -> T:
        def on_instruction(code: CodeType, offset: int) -> None:
            self.work[process] += 1

        monitoring.use_tool_id(TOOL, "instructions")
        monitoring.register_callback(TOOL, monitoring.events.INSTRUCTION, on_instruction)
        monitoring.set_events(TOOL, monitoring.events.INSTRUCTION)
        try:
            return call(*arguments)
        finally:
            monitoring.free_tool_id(TOOL)


@pytest.mark.long
async def test_a_keyspace_costs_the_same_beside_few_and_many_others() -> None:
    warm_up = Cluster(1)  # first calls fill caches and resolve lazy imports
    warm_up.create("new")
    warm_up.drop("new")
    few, many = Cluster(FEW), Cluster(MANY)
    for step in ("create", "drop"):
        for cluster in (few, many):
            getattr(cluster, step)("new")
        print(step, dict(few.work), dict(many.work))
        for process, instructions in many.work.items():
            assert instructions < 1.2 * few.work[process], f"{step}: {process}"
            few.work[process] = many.work[process] = 0
