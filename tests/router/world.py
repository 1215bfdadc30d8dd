"""A router's inside against nodes played by the test: real links, real sockets, answers as the test wants them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import msgspec

from shardkv.errors import ShardKVError
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.servers.config import RouterSection
from shardkv.topology.documents import (
    KeyspaceDocument,
    NodeDocument,
    Partition,
    ShardDocument,
    TopologyBound,
    encode_document,
)
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import (
    EPOCH_BITS,
    WANT_VERSIONS,
    Call,
    Problem,
    Read,
    Request,
    Rows,
    Values,
    Write,
    Written,
    problem,
    shard_of,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Kind, Op, Page, ScanRequest
from shardkv.wire.rows import RowAnswer
from shardkv_router.client_request import ClientRequest
from shardkv_router.forwarding import Forwarder
from shardkv_router.node_calls import NodeLinks
from shardkv_router.ranges import Ranges
from shardkv_router.scanner import Scanner
from shardkv_router.snapshots import Snapshots
from tests.worlds.waiting import async_until

Answer = Callable[["Node", ServerConnection, Request], None]
Refusal = Callable[[int, int, bytes], ShardKVError | None]
"""Why a node refuses a row, by shard, epoch and key; None: it does not."""

SESSION = b"session".ljust(16)


def read(*keys: bytes, versions: bool = False, apart: bool = False, partial: bool = False) -> Read:
    return Read(0, 0, 0, None, [*keys], None, WANT_VERSIONS if versions else 0, apart, partial)


def write(
    *keys: bytes,
    number: int | None = None,
    kinds: int | bytes = Kind.PUT,
    expected: list[int | None] | None = None,
    apart: bool = False,
) -> Write:
    """`number`: of the write in its session; None: it has no id. `apart`: each row is a write of another session."""
    sessions: Any = None if number is None else SESSION
    numbers: Any = number or 0
    if apart and number is not None:
        sessions, numbers = [key.ljust(16) for key in keys], [number] * len(keys)
    values = [b"v" + key for key in keys]
    return Write(0, 0, 0, None, sessions, numbers, kinds, [*keys], values, None, 0, apart, expected=expected)


def answer_of(rows: Rows, refusal: Refusal = lambda shard, epoch, key: None) -> RowAnswer:
    """What a healthy node says to rows: a key's value is the key, its version the length; writes are applied. Rows that
    are refused have a problem for each shard; reads then name the places of the others, and writes do not."""
    routes = rows.routes or []
    assert len(routes) == len(rows.keys), "a node is told the shard of each row"
    refused: dict[tuple[int, str], Problem] = {}
    good = []
    for place, (route, key) in enumerate(zip(routes, rows.keys, strict=True)):
        error = refusal(shard_of(route), epoch_of(route), key)
        if error is None:
            good.append(place)
        else:
            refused.setdefault((route, error.code), problem([], error)).places.append(place)
    problems = [*refused.values()]
    if isinstance(rows, Write):
        return Written(rows.id, 0, 1 if rows.want & WANT_VERSIONS else None, problems=problems)
    keys = [rows.keys[place] for place in good]
    versions = [*map(len, keys)] if rows.want & WANT_VERSIONS else None
    return Values(rows.id, 0, [*keys], versions, good if problems else None, problems)


def epoch_of(route: int) -> int:
    """The epoch that a route names."""
    return route & ((1 << EPOCH_BITS) - 1)


def reply_ok(node: Node, connection: ServerConnection, request: Request) -> None:
    """What a healthy node says; a scan finds one row per shard asked about."""
    if not isinstance(request, Call):
        connection.answer(answer_of(request))
    elif request.op == Op.SCAN:
        asked = ScanRequest.decode(request.payload)
        shards = [shard for shard, _ in asked.shards or []]
        keys = sorted((b"%c" % (96 + shard) for shard in shards), reverse=asked.reverse)
        connection.reply(request.id, Page(keys, keys, None, shards))
    else:
        connection.reply(request.id, node.name)


def hold(node: Node, connection: ServerConnection, request: Request) -> None:
    """Never answer by itself."""


def refuse(error: ShardKVError) -> Answer:
    """Refuse whole frames."""
    return lambda node, connection, request: connection.fail(request.id, error)


def refuse_rows(refusal: Refusal) -> Answer:
    """Refuse some rows, or all, and carry out the others."""

    def answers(node: Node, connection: ServerConnection, request: Request) -> None:
        assert not isinstance(request, Call)
        connection.answer(answer_of(request, refusal))

    return answers


class Node:
    """A node on a port of its own; `answers` says what it does with each request, `asked` what it was asked."""

    def __init__(self, name: str, answers: Answer | None = None) -> None:
        self.name = name
        self.port = 0
        self.advertised: int | None = None
        self.answers: Answer = answers or reply_ok
        self.asked: list[Any] = []
        self.connection: ServerConnection | None = None
        self.server: Server | None = None

    async def start(self) -> None:
        me = Identity("node", self.name, "cluster", 1)
        self.server = Server(self, me=lambda: me)
        self.server.keeps_margin = True
        self.port = await self.server.listen("127.0.0.1", self.port)

    async def stop(self) -> None:
        if self.server is not None:
            await self.server.drain(grace_s=0)
        self.server = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.advertised or self.port}"

    @property
    def rows(self) -> list[tuple[int, int, bytes]]:
        """Shard, epoch and key of every row that was asked for, in order."""
        return [
            (shard_of(route), epoch_of(route), key)
            for request in self.asked
            for route, key in zip(request.routes, request.keys, strict=True)
        ]

    def handle(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            self.connection = connection
            self.asked.append(request)
            self.answers(self, connection, request)

    def answer_held(self, answers: Answer = reply_ok) -> None:
        """Answer all that was asked so far; what is answered already stays so."""
        assert self.connection is not None
        for request in self.asked[:]:
            answers(self, self.connection, request)

    def on_closed(self, connection: ServerConnection) -> None: ...


class Caller:
    """In the place of a client's connection to the router: keeps what came of one request."""

    def __init__(self, rows: Rows, limits: Limits) -> None:
        self.rows = rows
        self.id = rows.id
        self.limits = limits
        self.some: list[RowAnswer] = []
        """Answers to some rows, ahead of the last."""
        self.answers: list[RowAnswer | ShardKVError] = []
        """Exactly one in the end."""

    def answer(self, reply: RowAnswer) -> None:
        assert reply.id == self.id
        self.answers.append(reply)

    def answer_some(self, reply: RowAnswer) -> None:
        assert reply.id == self.id and not self.answers
        self.some.append(reply)

    def fail(self, request_id: int, error: ShardKVError) -> None:
        assert request_id == self.id
        self.answers.append(error)

    async def answered(self, timeout_s: float = 5) -> Any:
        """The answer, or the error for the whole."""
        await async_until(lambda: self.answers, timeout_s)
        await asyncio.sleep(0.02)
        assert len(self.answers) == 1, "a request ended twice"
        return self.answers[0]

    async def error(self, timeout_s: float = 5) -> ShardKVError:
        """The one error that the request, or all rows of it, came to."""
        answer = await self.answered(timeout_s)
        if isinstance(answer, Values | Written):
            (only,) = answer.problems
            assert only.places == [*range(len(self.rows.keys))]
            return only.error()
        assert isinstance(answer, ShardKVError)
        return answer


def problems_of(answer: Any) -> dict[str, list[int]]:
    """The rows that were not answered well, by the code of their problem."""
    found: dict[str, list[int]] = {}
    one: Problem
    for one in answer.problems:
        found.setdefault(one.code, []).extend(one.places)
    return {code: sorted(places) for code, places in found.items()}


class RouterWorld:
    """Links, forwarder and scanner of a router. Shard 1 is on node-1, shard 2 on node-2, and so on round robin.

    In a range keyspace keys before b"b" are of shard 1, the next letters of the shards after it.
    """

    def __init__(
        self, nodes: list[Node], options: RouterSection, partition: Partition, limits: Limits = DEFAULT_LIMITS
    ) -> None:
        self.nodes = nodes
        self.limits = limits
        self.partition: Partition = partition
        me = Identity("router", "router-1")
        self.links = NodeLinks(me=lambda: me, limits=limits, on_usable=self._usable)
        self.forwarder = Forwarder(self.links, options)
        self.scanner = Scanner(self.forwarder.calls, options)
        self.snapshots = Snapshots(self.links, self.forwarder.calls, options, DEFAULT_LIMITS)
        self.ranges = Ranges(self.forwarder.calls)
        self.loop = asyncio.get_running_loop()
        self.topology = Topology()
        self._ids = 1000

    def _usable(self) -> None:
        self.forwarder.retry_parked()

    def follow(self, *, epoch: int = 1, owners: dict[int, str] | None = None, shards: int = 2) -> None:
        """A newer topology."""
        documents: dict[str, msgspec.Struct] = {"keyspaces/default": KeyspaceDocument("default", self.partition)}
        for node in self.nodes:
            documents[f"nodes/{node.name}"] = NodeDocument(node.name, "s", 1, node.address, 1)
        starts: list[Any] = (
            [2**64 * number // shards for number in range(shards)]
            if self.partition == "hash"
            else [b"", *(b"%c" % (97 + number) for number in range(1, shards))]
        )
        for number, (start, stop) in enumerate(zip(starts, [*starts[1:], None], strict=True)):
            owner = (owners or {}).get(number + 1, self.nodes[number % len(self.nodes)].name)
            documents[f"shards/{number + 1}"] = ShardDocument(number + 1, "default", start, stop, epoch, owner)
        self.put(documents)

    def view(self) -> KeyspaceView:
        """The keyspace as it is now."""
        return self.topology.keyspace("default")

    def replace(self, parents: list[int], children: dict[int, tuple[TopologyBound, TopologyBound | None, str]]) -> None:
        """Shards were split or merged: (start, stop, owner) of each child, by id."""
        epoch = 1 + max(self.topology.shards[parent].epoch for parent in parents)
        documents: dict[str, msgspec.Struct | None] = {f"shards/{parent}": None for parent in parents}
        for child, (start, stop, owner) in children.items():
            shard = ShardDocument(child, "default", start, stop, epoch, owner, parents=parents)
            documents[f"shards/{child}"] = shard
        self.put(documents)

    def put(self, documents: Mapping[str, msgspec.Struct | None]) -> None:
        """A newer topology, in which these documents are others; None: gone."""
        entries = [
            (key, None if document is None else encode_document(document)) for key, document in documents.items()
        ]
        self.topology = self.topology.with_entries(self.topology.revision + 1, entries)
        self.links.update(self.topology)
        self.forwarder.update(self.topology)

    async def connected(self) -> None:
        await async_until(lambda: all(self.links.usable(node.name) for node in self.nodes))

    async def stopped(self, node: Node) -> None:
        """Stop a node, and wait until the router knows."""
        await node.stop()
        await async_until(lambda: not self.links.usable(node.name))

    def unanswered(self, node: Node) -> int:
        """Requests that the router waits for an answer to."""
        peer = self.links.usable(node.name)
        assert peer is not None and peer._wire is not None
        return len(peer._wire.pending)

    def send(self, *requests: Rows, timeout_s: float | None = 5, bulk_caller: int = 0) -> list[Caller]:
        """Requests of as many clients, which came in one tick."""
        now, found, legs = self.loop.time(), [], []
        for rows in requests:
            self._ids += 1
            rows.id, rows.deadline_ms = self._ids, None if timeout_s is None else int(timeout_s * 1000)
            caller = Caller(rows, self.limits)
            deadline = None if timeout_s is None else now + timeout_s
            request = ClientRequest(caller, rows, deadline, "default", now, bulk_caller)  # type: ignore[arg-type]
            found.append(caller)
            legs.append((request, None))
        self.forwarder.place(legs)
        return found

    async def page(
        self,
        *,
        reverse: bool = False,
        start: bytes = b"",
        stop: bytes | None = None,
        timeout_s: float | None = 5,
        limit: int = 100,
        partial: bool = False,
    ) -> Page:
        scan = ScanRequest(start, stop, reverse, False, limit, 1 << 20, None, partial)
        deadline = None if timeout_s is None else self.loop.time() + timeout_s
        return await self.scanner.page(lambda: self.topology, "default", scan, deadline)


@contextlib.asynccontextmanager
async def router_world(
    *nodes: Node,
    partition: Partition = "range",
    shards: int = 2,
    through: int | None = None,
    limits: Limits = DEFAULT_LIMITS,
    **options: int,
) -> AsyncIterator[RouterWorld]:
    """`through`: the port of a proxy by which the router reaches the first node, which runs already. `limits`: of the
    router's connections."""
    for node in nodes[through is not None :]:
        await node.start()
    nodes[0].advertised = through
    world = RouterWorld(list(nodes), RouterSection(**options), partition, limits)
    world.follow(shards=shards)
    await world.connected()
    try:
        yield world
    finally:
        await world.links.close()
        for node in nodes:
            await node.stop()
