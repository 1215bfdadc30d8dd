"""What the controller's loop does with a plan, and how it hears of nodes."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from shardkv.control.shards.node_report import NodeReport
from shardkv.errors import OutcomeUnknown
from shardkv.servers.metadata.client import MetaClient
from shardkv.servers.metadata.control_loop import BUSY_ROUND_S, IDLE_ROUND_S, ControlLoop, LeaderElection, Term, round_s
from shardkv.servers.metadata.report_poller import REPORT_WAIT_MS
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv.servers.metadata.store import StoreView
from shardkv.topology.documents import (
    ControllerSettings,
    JobDocument,
    KeyspaceDocument,
    NodeDocument,
    ShardDocument,
    encode_document,
)
from shardkv.topology.view import Topology
from shardkv.transport.serving.server import Server, handle_each
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.messages import ADMIN_BYTES_MAX, MetaCompare, MetaPut, MetaTxn, Op, ReportRequest, decode_any, raw
from tests.shardkv.servers.metadata.world import meta_client, meta_world
from tests.worlds.waiting import async_until

ME = Identity("meta", "meta", "c1")


Tick = Callable[[Topology], Sequence[MetaTxn]]


class FakeCore:
    """Decides by `tick`; remembers what it heard."""

    def __init__(self, tick: Tick) -> None:
        self.tick_ = tick
        self.heard: dict[str, NodeReport] = {}

    def on_report(self, report: NodeReport, now_ms: int) -> None:
        self.heard[report.name] = report

    def tick(self, topology: Topology, now_ms: int, wall_ms: int) -> Sequence[MetaTxn]:
        return self.tick_(topology)


def never(topology: Topology) -> float | None:
    return None


class Controlled:
    """A store with a controller that leads it."""

    def __init__(self, directory: Path, core: FakeCore, every_s: Callable[[Topology], float | None]) -> None:
        self.store = SqliteStore(directory)
        self.view = StoreView()
        self.loop = ControlLoop(self.store, self.view, me=lambda: ME, new_controller=lambda: core, round_s=every_s)

    async def put(self, key: str, value: bytes | None) -> int:
        return (await self.store.txn([], [MetaPut(key, value)])).revision


def run(
    tmp_path: Path,
    tick: Tick | FakeCore,
    story: Callable[[Controlled], Awaitable[None]],
    every_s: Callable[[Topology], float | None] = never,
) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(20):
            world = Controlled(tmp_path, tick if isinstance(tick, FakeCore) else FakeCore(tick), every_s)
            following = asyncio.ensure_future(world.store.follow(0, world.view.take))
            leading = asyncio.ensure_future(LeaderElection(world.store, world.view, b"\x80").run(world.loop.run))
            try:
                await story(world)
            finally:
                for task in (leading, following):
                    task.cancel()
                await asyncio.gather(leading, following, return_exceptions=True)
                await world.store.aclose()

    asyncio.run(bounded())


def _raise_counter(topology: Topology) -> Sequence[MetaTxn]:
    """One step at a time: job 1 counts up to 5."""
    job = topology.jobs.get(1)
    if job is None or len(job.done) >= 5:
        return []
    raised = JobDocument(1, "rebalance", done=[*job.done, len(job.done)])
    known = topology.revision_of("jobs/1")
    return [MetaTxn([MetaCompare("jobs/1", known)], [MetaPut("jobs/1", encode_document(raised))])]


def test_a_plan_is_carried_out_step_by_step_to_its_end(tmp_path: Path) -> None:
    async def story(world: Controlled) -> None:
        await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
        await async_until(lambda: 1 in world.view.topology.jobs and len(world.view.topology.jobs[1].done) == 5)
        assert world.view.topology.jobs[1].done == [0, 1, 2, 3, 4]
        assert world.loop.txns == 5

    run(tmp_path, _raise_counter, story)


def test_an_unknown_outcome_is_settled_by_the_next_transaction(tmp_path: Path) -> None:
    async def story(world: Controlled) -> None:
        real, count = world.store.txn, [0]

        async def txn(compares: Any, puts: Any, **more: Any) -> Any:
            count[0] += puts[0].key == "jobs/1"
            applied = count[0] % 3 != 1 or puts[0].key != "jobs/1"
            reply = await real(compares, puts, **more) if applied else None
            if puts[0].key == "jobs/1" and count[0] % 3 != 0:
                raise OutcomeUnknown("The answer was lost.")
            return reply

        await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
        world.store.txn = txn  # type: ignore[method-assign]
        await async_until(lambda: 1 in world.view.topology.jobs and len(world.view.topology.jobs[1].done) >= 3)
        assert world.view.topology.jobs[1].done == list(range(len(world.view.topology.jobs[1].done)))

    run(tmp_path, _raise_counter, story)


def test_a_plan_that_is_always_refused_is_not_tried_in_a_loop(tmp_path: Path) -> None:
    planned: list[int] = []

    def plan(topology: Topology) -> Sequence[MetaTxn]:
        planned.append(topology.revision)
        return [MetaTxn([MetaCompare("never", 7)], [MetaPut("a", b"1")])]

    async def story(world: Controlled) -> None:
        await async_until(lambda: planned)
        await asyncio.sleep(0.3)
        assert len(planned) <= 3
        seen = len(planned)
        await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
        await async_until(lambda: len(planned) > seen)

    run(tmp_path, plan, story)


def test_a_leader_of_the_past_carries_out_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        store, view = SqliteStore(tmp_path), StoreView()
        following = asyncio.ensure_future(store.follow(0, view.take))
        await store.txn([], [MetaPut("jobs/1", encode_document(JobDocument(1, "rebalance")))])
        await store.txn([], [MetaPut("leader/controller", b"another")])
        past = Term(1, MetaCompare("leader/controller", 1), until=float("inf"))
        refused: list[bool] = []

        def tick(topology: Topology) -> Sequence[MetaTxn]:
            refused.append(len(topology.jobs[1].done) == 0)
            return _raise_counter(topology)

        core = FakeCore(tick)
        loop = ControlLoop(store, view, me=lambda: ME, new_controller=lambda: core, round_s=lambda _: 0.01)
        running = asyncio.ensure_future(loop.run(past))
        await async_until(lambda: len(refused) >= 2)
        assert all(refused)
        for task in (running, following):
            task.cancel()
        await asyncio.gather(running, following, return_exceptions=True)
        await store.aclose()

    asyncio.run(story())


def test_a_mistake_in_a_decision_does_not_end_the_process(tmp_path: Path) -> None:
    def tick(topology: Topology) -> Sequence[MetaTxn]:
        if 2 not in topology.jobs:
            raise KeyError("a mistake")
        return _raise_counter(topology)

    async def story(world: Controlled) -> None:
        for job in (1, 2):
            await world.put(f"jobs/{job}", encode_document(JobDocument(job, "rebalance")))
            await asyncio.sleep(0.02)
        await async_until(lambda: len(world.view.topology.jobs[1].done) == 5)

    run(tmp_path, tick, story)


# Reports


class FakeNode:
    """Answers STATUS, or hangs."""

    def __init__(self, name: str, *, hangs: bool = False) -> None:
        self.name = name
        self.hangs = hangs
        self.asked = 0
        self.payloads: list[Any] = []
        self.server = Server(self, me=lambda: Identity("node", name, "c1", 3))

    def handle(self, batch: list[OpenRequest]) -> None:
        handle_each(batch, self._on_call)

    def _on_call(self, opened: OpenRequest, request: Call) -> None:
        assert request.op == Op.STATUS
        self.asked += 1
        self.payloads.append(request.payload)
        if not self.hangs:
            report = NodeReport(self.name, 3, self.asked)
            opened.reply({"role": "node", "report": report, "engine": {}})

    def on_closed(self, connection: ServerConnection) -> None: ...


@asynccontextmanager
async def nodes(world: Controlled, *names: str, hanging: str = "") -> AsyncIterator[dict[str, FakeNode]]:
    listening = {name: FakeNode(name, hangs=name == hanging) for name in names}
    for number, (name, node) in enumerate(listening.items()):
        port = await node.server.listen("127.0.0.1", 0)
        await world.put(f"nodes/{name}", encode_document(NodeDocument(name, "s", 3, f"127.0.0.1:{port}", number)))
    try:
        yield listening
    finally:
        for node in listening.values():
            await node.server.drain(grace_s=0)


def test_nodes_are_asked_while_the_plan_needs_it_and_a_hanging_one_holds_up_nothing(tmp_path: Path) -> None:
    core = FakeCore(lambda topology: [])
    heard = core.heard

    def every_s(topology: Topology) -> float | None:
        return 0.02 if topology.jobs else None

    async def story(world: Controlled) -> None:
        async with nodes(world, "node-1", "node-2", "node-3", hanging="node-2") as asked:
            await async_until(lambda: len(world.view.topology.nodes) == 3)
            await asyncio.sleep(0.1)
            assert not any(node.asked for node in asked.values())
            await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
            await async_until(lambda: all(name in heard and heard[name].revision >= 5 for name in ("node-1", "node-3")))
            assert "node-2" not in heard
            assert asked["node-2"].asked == 1
            await world.put("nodes/node-3", None)
            await async_until(lambda: not asked["node-3"].server.connections)
            assert asked["node-1"].server.connections
            await world.put("jobs/1", None)
            await async_until(lambda: not asked["node-1"].server.connections)

    run(tmp_path, core, story, every_s)


def test_a_node_reports_at_once_when_the_interval_gets_shorter(tmp_path: Path) -> None:
    core = FakeCore(lambda topology: [])

    async def story(world: Controlled) -> None:
        async with nodes(world, "node-1") as asked:
            await async_until(lambda: "node-1" in core.heard)
            assert asked["node-1"].asked == 1
            await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
            await async_until(lambda: asked["node-1"].asked > 1)

    run(tmp_path, core, story, lambda topology: 1000 if topology.jobs else 2000)


def test_a_topology_that_a_node_has_carried_out_is_decided_on_before_the_next_round(tmp_path: Path) -> None:
    """The node reports revision 1, 2, 3 and so on; rounds are due only once in 1000 s."""
    known: list[int] = []

    def tick(topology: Topology) -> Sequence[MetaTxn]:
        known.append(core.heard["node-1"].revision if core.heard else 0)
        return []

    core = FakeCore(tick)

    async def story(world: Controlled) -> None:
        async with nodes(world, "node-1"):
            await async_until(lambda: known[-1] == 1)
            await world.put("jobs/1", encode_document(JobDocument(1, "rebalance")))
            await async_until(lambda: known[-1] == 2)

    run(tmp_path, core, story, lambda topology: 1000 if topology.jobs else 2000)


def test_a_node_is_asked_about_dropped_shards_before_its_next_report_is_due(tmp_path: Path) -> None:
    """The node reports revision 1, 2, 3 and so on; rounds and reports are due only once in 1000 s."""
    core = FakeCore(lambda topology: [])

    async def story(world: Controlled) -> None:
        async with nodes(world, "node-1") as asked:
            await async_until(lambda: "node-1" in core.heard)
            shard = ShardDocument(7, "a", 0, None, 2, "node-1", dropped=True)
            await world.put("keyspaces/a", encode_document(KeyspaceDocument("a", "hash", dropped=True)))
            assert asked["node-1"].asked == 1
            asked["node-1"].asked = 100  # the next report has this revision, beyond that of the shard
            revision = await world.put("shards/7", encode_document(shard))
            await async_until(lambda: core.heard["node-1"].revision > 100)
            await asyncio.sleep(0.05)
            requests = [bytes(payload) for payload in asked["node-1"].payloads]
            assert requests == [bytes(raw(ReportRequest())), bytes(raw(ReportRequest(revision, REPORT_WAIT_MS, [7])))]

    run(tmp_path, core, story, lambda topology: 1000)


def test_an_idle_cluster_is_left_in_peace_and_a_busy_one_looked_after() -> None:
    def view(*entries: tuple[str, Any]) -> Topology:
        return Topology().with_entries(1, [(key, encode_document(document)) for key, document in entries])

    manual = ("settings/controller", ControllerSettings(auto_split=False, auto_merge=False))
    assert round_s(view(manual)) == IDLE_ROUND_S
    assert round_s(view(manual, ("jobs/1", JobDocument(1, "move", "done")))) == IDLE_ROUND_S
    assert ControllerSettings().away_ms > 2 * IDLE_ROUND_S * 1000
    assert round_s(view(manual, ("jobs/1", JobDocument(1, "move", "cancelling")))) == BUSY_ROUND_S
    assert round_s(view(manual, ("keyspaces/a", KeyspaceDocument("a", "hash", dropped=True)))) == BUSY_ROUND_S
    assert round_s(view()) == IDLE_ROUND_S


# Admin


async def ask(client: MetaClient, **asked: Any) -> Any:
    return decode_any(await client._peer.call(Op.META_ADMIN, raw(asked), timeout_s=5))


def test_transactions_are_served_while_a_preview_is_planned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planning, committed = threading.Event(), threading.Event()

    def long_plan(cluster: object, arguments: object, wall_ms: int) -> bool:
        planning.set()
        return committed.wait(4)

    async def story() -> None:
        async with meta_world(tmp_path / "meta") as world, meta_client(world.address) as client:
            preview = asyncio.ensure_future(ask(client, verb="plan", kind="rebalance"))
            await asyncio.to_thread(planning.wait, 5)
            await client.txn([], [MetaPut("jobs/1", encode_document(JobDocument(1, "move", state="done")))])
            committed.set()
            assert await preview == {"plan": True}

    monkeypatch.setattr("shardkv.servers.metadata.admin_handlers.plan", long_plan)
    asyncio.run(story())


def test_topology_and_jobs_are_told_to_who_asks(tmp_path: Path) -> None:
    async def story() -> None:
        async with meta_world(tmp_path / "meta") as world, meta_client(world.address) as client:
            jobs = [MetaPut(f"jobs/{n}", encode_document(JobDocument(n, "move", args={"shard": n}))) for n in (10, 9)]
            await client.txn([], jobs)
            topology = await ask(client, verb="topology")
            assert topology["single"]["cluster"]["cluster_id"] == "c1"
            assert topology["jobs"]["9"]["asked"] == {"shard": 9}
            assert [job["id"] for job in (await ask(client, verb="jobs"))["jobs"]] == [9, 10]
            assert [job["id"] for job in (await ask(client, verb="jobs", id=10))["jobs"]] == [10]

    asyncio.run(story())


@pytest.mark.parametrize(
    ("asked", "sentence"),
    [
        (raw({"verb": "jobs", "id": 7}), "There is no job 7"),
        (raw({"verb": "jobs", "id": [7]}), r"There is no job \[7\]"),
        (raw({"verb": "abolish"}), "Valid: .*add_node, .*, topology"),
        (raw({"id": 7}), "names no verb"),
        (raw(["jobs"]), "malformed"),
        (raw({"verb": "jobs", "more": "x" * ADMIN_BYTES_MAX}), "longer than"),
    ],
)
def test_what_cannot_be_done_is_said_in_a_sentence(tmp_path: Path, asked: Any, sentence: str) -> None:
    async def story() -> None:
        async with meta_world(tmp_path / "meta") as world, meta_client(world.address) as client:
            with pytest.raises(Exception, match=sentence):
                await client._peer.call(Op.META_ADMIN, asked, timeout_s=5)
            assert (await ask(client, verb="jobs")) == {"jobs": []}

    asyncio.run(story())
