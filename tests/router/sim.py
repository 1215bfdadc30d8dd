"""A router between misbehaving nodes, in made-up time: the real forwarder, real node services over a real engine in
memory, and in between a network that delays, loses and cuts, while shards are moved, split and merged.

Time passes only when nothing is left to do, so a run takes no longer than its work, and a seed always gives one run.

All nodes share one store and one committer: a shard that moves takes its tablet, with what it remembers of writes, as
it does between real nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import selectors
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import msgspec

from shardkv.errors import (
    Draining,
    OutcomeUnknown,
    Overloaded,
    ShardFenced,
    ShardKVError,
    UnavailableError,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.server.config import RouterSection
from shardkv.topology.documents import KeyspaceDocument, NodeDocument, ShardDocument, encode_document
from shardkv.topology.view import Topology
from shardkv.transport.channel import OnReply
from shardkv.wire.frames import (
    WANT_VERSIONS,
    Read,
    Request,
    Rows,
    Values,
    Write,
    Written,
    decode_reply,
    decode_request,
    encode,
    refused,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Kind
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from shardkv_router.client_request import ClientRequest
from shardkv_router.forwarding import Forwarder
from shardkv_router.node_calls import NodeLinks
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, open_store

NODES = ("n1", "n2", "n3")
KEYS = [b"%02d" % number for number in range(40)]
ENGINE = replace(
    TINY, memtable_bytes_max=1 << 20, block_bytes=4096, table_bytes_max=1 << 20, manifest_bytes_max=1 << 20
)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock goes on when it would wait, at once to when it would wake."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_Leaping(self))

    def time(self) -> float:
        return self.now


class _Leaping(selectors.DefaultSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> Any:
        assert timeout is not None, "everything waits, and nothing is to come"
        self._loop.now += timeout
        return super().select(0)


def run_virtually(story: Coroutine[Any, Any, None]) -> None:
    """As `asyncio.run`, in made-up time."""
    loop, errors = VirtualLoop(), list[Any]()
    loop.set_exception_handler(lambda _, context: errors.append(context.get("exception", context["message"])))
    try:
        loop.run_until_complete(story)
        assert not errors, errors[0]
    finally:
        for task in asyncio.all_tasks(loop):
            task.cancel()
        loop.call_later(0, loop.stop)
        loop.run_forever()
        loop.close()


@dataclass
class Faults:
    """How often each of these comes about, of 1."""

    cut: float = 0.02
    """The connection breaks when a frame is sent: it arrives nonetheless, late, or never."""
    cut_after: float = 0.01
    """It breaks when a reply is sent."""
    refused: float = 0.03
    """The node refuses a frame as a whole."""
    slow: float = 0.02
    """A frame, and what follows it, takes a quarter of a second to arrive."""
    lost: float = 0.005
    """A frame is never answered."""
    change_every_s: float = 0.06
    """A shard is moved, split or merged about so often."""


QUIET = Faults(0, 0, 0, 0, 0)


class SimConnection:
    """A node's end of a connection."""

    limits = DEFAULT_LIMITS
    writable = True
    is_bulk = False
    peer = Identity("router", "router-1").hello()
    handshake = SimpleNamespace(rights=None)

    def __init__(self, peer: SimPeer) -> None:
        self._peer = peer
        self.closed = False

    def answer(self, reply: Any) -> None:
        reply.clock = 1
        self._peer.reply(self, encode(reply))

    def fail(self, request_id: int, error: ShardKVError) -> None:
        self.answer(refused(request_id, 0, error))

    def put_off(self, request: Request, deadline: float | None) -> bool:
        return False


class SimPeer:
    """The router's link to one node, as `Peer` is."""

    limits = DEFAULT_LIMITS

    def __init__(self, sim: Sim, node: SimNode) -> None:
        self._sim = sim
        self._node = node
        self._ids = itertools.count(1)
        self._pending: dict[int, OnReply] = {}
        self._connection = SimConnection(self)
        self._arrived_at = 0.0
        self.writable = True

    def send(self, request: Request, on_reply: OnReply) -> int:
        if not self.writable:
            raise UnavailableError("There is no connection.")
        request.id = next(self._ids)
        self._pending[request.id] = on_reply
        sim, chance, faults = self._sim, self._sim.chance, self._sim.faults
        sim.frames += 1
        takes_s = 0.25 if chance.random() < faults.slow else chance.uniform(0.0005, 0.005)
        self._arrived_at = max(self._arrived_at + 1e-6, sim.loop.time() + takes_s)
        body = encode(request)
        if chance.random() < faults.cut:
            if chance.random() < 0.5:  # it was on its way
                sim.loop.call_at(self._arrived_at + chance.random() / 2, self._arrive, self._connection, body)
            sim.loop.call_soon(self.cut)
        else:
            sim.loop.call_at(self._arrived_at, self._arrive, self._connection, body)
        return request.id

    def forget(self, request_id: int) -> None:
        self._pending.pop(request_id, None)

    def _arrive(self, connection: SimConnection, body: bytes) -> None:
        sim, request = self._sim, decode_request(body)
        if self._node.stopped or sim.chance.random() < sim.faults.lost:
            return
        if sim.chance.random() < sim.faults.refused:
            why = sim.chance.choice([Draining("Going."), Overloaded("Busy."), ShardFenced("Not now.")])
            connection.fail(request.id, why)
            return
        deadline = None if request.deadline_ms is None else sim.loop.time() + request.deadline_ms / 1000
        self._node.service.handle([(connection, request, deadline)])  # type: ignore[list-item]

    def reply(self, connection: SimConnection, body: bytes) -> None:
        """A node's reply sets out."""
        sim = self._sim
        if connection is not self._connection:
            return
        if sim.chance.random() < sim.faults.cut_after:
            sim.loop.call_soon(self.cut)
            return
        sim.loop.call_later(sim.chance.uniform(0.0005, 0.02), self._deliver, connection, body)

    def _deliver(self, connection: SimConnection, body: bytes) -> None:
        reply = decode_reply(body)
        on_reply = self._pending.pop(reply.id, None) if connection is self._connection else None
        if on_reply is not None:
            on_reply(reply)

    def cut(self) -> None:
        """The connection breaks; there is another one soon."""
        if not self.writable:
            return
        self.writable = False
        self._connection.closed = True
        self._connection = SimConnection(self)
        self._arrived_at = 0.0
        pending, self._pending = self._pending, {}
        self._sim.loop.call_later(self._sim.chance.uniform(0.001, 0.2), self._connect)
        for on_reply in pending.values():
            on_reply(OutcomeUnknown("The connection broke."))

    def _connect(self) -> None:
        self.writable = True
        self._sim.forwarder.retry_parked()


class SimNode:
    def __init__(self, name: str, store: Store, committer: Committer) -> None:
        self.name = name
        self.ownership = Ownership(name)
        self.service = NodeService(store, self.ownership, committer, DEFAULT_LIMITS)
        self.stopped = False
        """It hears nothing and says nothing."""


class SimLinks:
    """As `NodeLinks` is."""

    unavailable = NodeLinks.unavailable
    note_refusal = NodeLinks.note_refusal
    _reason = NodeLinks._reason

    def __init__(self, peers: dict[str, SimPeer]) -> None:
        self.peers = peers
        self._disks: dict[int, str] = {}

    def usable(self, node: str) -> SimPeer | None:
        return self.peers[node] if self.peers[node].writable else None

    def problem(self, node: str) -> str:
        return f"Node {node} is away."


class Client:
    """In the place of a client's connection to the router, for one request; checks that every row ends once."""

    limits = DEFAULT_LIMITS

    def __init__(self, rows: Rows, loop: asyncio.AbstractEventLoop) -> None:
        self.id = rows.id
        self.reads = isinstance(rows, Read)
        self.errors: list[ShardKVError | None] = [None] * len(rows.keys)
        self.values: list[Any] = [None] * len(rows.keys)
        """Of a read the values, of a write what increments came to."""
        self.open = set(range(len(rows.keys)))
        self.took_s = [0.0] * len(rows.keys)
        """Until each row was answered."""
        self._loop, self._began = loop, loop.time()
        self.done: asyncio.Future[None] = loop.create_future()

    def answer_some(self, reply: Values | Written) -> None:
        reply = self._as_received(reply)
        assert reply.places is not None
        assert not self.done.done()
        self._take(reply, reply.places)

    def answer(self, reply: Values | Written) -> None:
        reply = self._as_received(reply)
        self._take(reply, range(len(self.errors)) if reply.places is None else reply.places)
        assert not self.open, "rows were left without an answer"
        self.done.set_result(None)

    def fail(self, request_id: int, error: ShardKVError) -> None:
        assert request_id == self.id
        self.errors = [error] * len(self.errors)
        self.done.set_result(None)

    def _as_received(self, reply: Values | Written) -> Any:
        assert reply.id == self.id
        received = decode_reply(encode(reply))
        assert isinstance(received, Values if self.reads else Written)
        return received

    def _take(self, reply: Any, places: Any) -> None:
        column = reply.values if self.reads else reply.sums
        named = set(places)
        for problem in reply.problems:
            for place in problem.places:
                self.errors[place] = problem.error()
                named.add(place)
        for index, place in enumerate(places):
            if column is not None:
                self.values[place] = column[index]
        assert named <= self.open, "a row was answered twice"
        self.open -= named
        for place in named:
            self.took_s[place] = self._loop.time() - self._began


class Sim:
    """One run. `applied` counts, by write id and key, how often an operation was applied."""

    def __init__(self, seed: int, faults: Faults) -> None:
        self.chance = random.Random(seed)
        self.faults = faults
        self.loop = asyncio.get_running_loop()
        self.store = open_store(CrashVfs(), ENGINE)
        self.applied: Counter[tuple[bytes, int, bytes]] = Counter()
        self.changes: Counter[str] = Counter()
        self.frames = 0
        self.requests = 0
        apply_group = self.store.writer.apply_group

        def count_and_apply(group: WriteGroup) -> None:
            self._count(group)
            apply_group(group)

        self.store.writer.apply_group = count_and_apply  # type: ignore[method-assign]
        self.committer = Committer(self.store, on_fatal=_fail)
        self.nodes = {name: SimNode(name, self.store, self.committer) for name in NODES}
        self.peers = {name: SimPeer(self, node) for name, node in self.nodes.items()}
        self.forwarder = Forwarder(SimLinks(self.peers), RouterSection())  # type: ignore[arg-type]
        self.topology = Topology()
        self._batch: list[ClientRequest] = []
        self._ids = itertools.count(1)
        self._shard_ids = itertools.count(1)
        self.shards: dict[int, tuple[ShardDocument, int]] = {}
        """With their tablets."""
        starts = [b"", b"10", b"20", b"30"]
        documents: dict[str, msgspec.Struct | None] = {"keyspaces/default": KeyspaceDocument("default", "range")}
        for name in NODES:
            documents[f"nodes/{name}"] = NodeDocument(name, "s", 1, "127.0.0.1:1", 1)
        for start, stop in itertools.pairwise([*starts, None]):
            documents |= self._own(start, stop, self.chance.choice(NODES), 1, self.store.tablets.create(b"t"))
        self._publish(documents)

    def _count(self, group: WriteGroup) -> None:
        """Note the rows that are made, by their write ids."""
        for writes in group.writes:
            if isinstance(writes, PlainWrites) and writes.sessions is not None:
                sizes, start = writes.sizes or [1] * len(writes.keys), 0
                for session, number, size in zip(writes.sessions, writes.numbers, sizes, strict=True):
                    self.applied.update((session, number, key) for key in writes.keys[start : start + size])
                    start += size
        for write in group.accepted:
            if write.token is not None:
                self.applied.update((*write.token, key) for key in write.keys)

    # Requests

    async def ask(self, rows: Rows, timeout_s: float = 1.0) -> Client:
        """What comes of a request. What is asked for in one tick is placed together."""
        rows.id, rows.deadline_ms = next(self._ids), int(timeout_s * 1000)
        now = self.loop.time()
        client = Client(rows, self.loop)
        request = ClientRequest(client, rows, now + timeout_s, "default", now)  # type: ignore[arg-type]
        if not self._batch:
            self.loop.call_soon(self._place)
        self._batch.append(request)
        self.requests += 1
        await client.done
        assert self.loop.time() <= now + timeout_s, "a request was answered after its deadline"
        return client

    def _place(self) -> None:
        batch, self._batch = self._batch, []
        self.forwarder.place([(request, None) for request in batch])

    # Changes of shards

    def _own(self, start: Any, stop: Any, node: str, epoch: int, tablet: int, **more: Any) -> dict[str, Any]:
        """Have a node serve a new shard; returns its document by its key."""
        shard = ShardDocument(next(self._shard_ids), "default", start, stop, epoch, node, **more)
        self.shards[shard.id] = shard, tablet
        self.nodes[node].ownership.serve(shard.id, epoch, tablet)
        return {f"shards/{shard.id}": shard}

    def _publish(self, documents: dict[str, Any]) -> None:
        entries = [(key, None if one is None else encode_document(one)) for key, one in documents.items()]
        self.topology = self.topology.with_entries(self.topology.revision + 1, entries)
        self.forwarder.update(self.topology)

    async def change_shards(self) -> None:
        """Move, split and merge, one after the other, for as long as this runs."""
        while True:
            await asyncio.sleep(self.chance.expovariate(1 / self.faults.change_every_s))
            change = self.chance.choice([self._move, self._move, self._split, self._merge])
            shard = self.chance.choice(sorted(self.shards))
            documents = await change(shard)
            if documents:
                self.changes[change.__name__[1:]] += 1
                await self._a_moment()
                self._publish(documents)

    async def _a_moment(self) -> None:
        await asyncio.sleep(self.chance.choice([0, 0.002, 0.05]))

    async def _fence(self, shard_id: int) -> tuple[ShardDocument, int]:
        """Have a shard's node take no more for it, and wait until all it took is written."""
        shard, tablet = self.shards[shard_id]
        self.nodes[shard.node].ownership.fence(shard_id, shard.epoch + 1)
        reached = self.loop.create_future()
        self.committer.barrier(lambda: reached.set_result(None))
        await reached
        await self._a_moment()
        return shard, tablet

    async def _move(self, shard_id: int) -> dict[str, Any]:
        shard, tablet = await self._fence(shard_id)
        target = self.chance.choice([name for name in NODES if name != shard.node])
        moved = msgspec.structs.replace(shard, node=target, epoch=shard.epoch + 1)
        self.nodes[shard.node].ownership.stop(shard_id)
        self.shards[shard_id] = moved, tablet
        if self.chance.random() < 0.5:  # the router may hear of it first
            self._publish({f"shards/{shard_id}": moved})
            await self._a_moment()
        self.nodes[target].ownership.serve(shard_id, moved.epoch, tablet)
        return {f"shards/{shard_id}": moved}

    async def _split(self, shard_id: int) -> dict[str, Any]:
        shard = self.shards[shard_id][0]
        inside = [key for key in KEYS if key > shard.start and (shard.stop is None or key < shard.stop)]  # type: ignore[operator]
        if not inside:
            return {}
        shard, tablet = await self._fence(shard_id)
        self.store.tablets.fence(tablet)
        self.store.freezer.flush()
        middle = self.chance.choice(inside)
        left, right = self.store.splitter.split_at_key(tablet, middle, (b"l", b"r"))
        return {
            **self._end([shard]),
            **self._own(shard.start, middle, shard.node, shard.epoch + 1, left, parents=[shard_id]),
            **self._own(middle, shard.stop, shard.node, shard.epoch + 1, right, parents=[shard_id]),
        }

    async def _merge(self, shard_id: int) -> dict[str, Any]:
        shard = self.shards[shard_id][0]
        next_id = next((one.id for one, _ in self.shards.values() if one.start == shard.stop), None)
        if next_id is None:
            return {}
        if self.shards[next_id][0].node != shard.node:
            moved = msgspec.structs.replace(shard, node=self.shards[next_id][0].node, epoch=shard.epoch + 1)
            _, tablet = await self._fence(shard_id)
            self.nodes[shard.node].ownership.stop(shard_id)
            self.nodes[moved.node].ownership.serve(shard_id, moved.epoch, tablet)
            self.shards[shard_id] = moved, tablet
            self._publish({f"shards/{shard_id}": moved})
        (low, left), (high, right) = await self._fence(shard_id), await self._fence(next_id)
        merge = self.store.splitter.merge(left, right, high.start, b"m")
        assert isinstance(merge.outcome, tuple), merge.outcome
        self.store.tablets.drop(left)
        self.store.tablets.drop(right)
        epoch = max(low.epoch, high.epoch) + 1
        return {
            **self._end([low, high]),
            **self._own(low.start, high.stop, low.node, epoch, merge.outcome[0], parents=[shard_id, next_id]),
        }

    def _end(self, shards: list[ShardDocument]) -> dict[str, Any]:
        for shard in shards:
            self.nodes[shard.node].ownership.stop(shard.id)
            del self.shards[shard.id]
        return {f"shards/{shard.id}": None for shard in shards}


def _fail(error: Exception) -> None:
    raise AssertionError(error)


class Writer:
    """One caller's writes, one after the other, in a session of its own; checks what came of each."""

    def __init__(self, sim: Sim, name: int) -> None:
        self._sim = sim
        self.session = b"%016d" % name
        self._number = 0
        self.told: list[tuple[int, bytes, ShardKVError | None]] = []
        """Number, key and error of each row."""
        self._mine = KEYS[name % 4 :: 4]
        """Keys that nobody else puts."""
        self._held: dict[bytes, set[bytes | None]] = {key: {None} for key in self._mine}
        """What each may hold."""
        self.sums: list[tuple[bytes, int]] = []

    async def go_on(self, rounds: int) -> None:
        chance = self._sim.chance
        for _ in range(rounds):
            await chance.choice([self.put, self.put, self.add, self.put_if, self.read])()
            if chance.random() < 0.3:
                await asyncio.sleep(chance.uniform(0, 0.02))

    async def _write(self, keys: list[bytes], values: list[bytes], kinds: int = Kind.PUT, **more: Any) -> Client:
        self._number += 1
        number = self._number
        write = Write(0, 0, 0, None, self.session, number, int(kinds), keys, values, **more)
        came = await self._sim.ask(write, self._sim.chance.choice([0.4, 1.0, 2.0]))
        self.told += [(number, key, error) for key, error in zip(keys, came.errors, strict=True)]
        return came

    async def put(self) -> None:
        """Of up to six keys, some perhaps the same."""
        keys = self._sim.chance.choices(self._mine, k=self._sim.chance.choice([1, 2, 6]))
        values = [b"%d.%d" % (self._number + 1, place) for place in range(len(keys))]
        came = await self._write(keys, values)
        for key, (value, error) in dict(zip(keys, zip(values, came.errors, strict=True), strict=True)).items():
            if error is None:
                self._held[key] = {value}
            elif isinstance(error, OutcomeUnknown):
                self._held[key].add(value)

    async def read(self) -> None:
        """What was written is there, and nothing that was refused or written over."""
        keys = self._sim.chance.sample(self._mine, k=3)
        came = await self._sim.ask(Read(0, 0, 0, None, keys))
        for key, value, error in zip(keys, came.values, came.errors, strict=True):
            assert error is not None or value in self._held[key], (key, value, self._held[key])

    async def add(self) -> None:
        """To a number that all add to."""
        key = b"%02d+" % self._sim.chance.randrange(40)
        came = await self._write([key], [b"1"], Kind.INCR)
        if came.errors[0] is None:
            self.sums.append((key, came.values[0]))

    async def put_if(self) -> None:
        """If it does not exist; or delete it, so that others can."""
        key = b"%02d-" % self._sim.chance.randrange(0, 40, 10)
        if self._sim.chance.random() < 0.5:
            await self._write([key], [b""], Kind.DELETE)
        else:
            await self._write([key], [self.session], expected=[0], want=WANT_VERSIONS)


async def simulate(seed: int, *, writers: int = 8, rounds: int = 40, faults: Faults | None = None) -> Sim:
    """Have callers write and read while everything happens; then check that each row was applied as often as told."""
    sim = Sim(seed, faults or Faults())
    changing = asyncio.ensure_future(sim.change_shards())
    callers: list[Any] = [Writer(sim, name) for name in range(min(4, writers))]
    adders = [Adders(sim, name) for name in range(100, 100 + writers - len(callers))]
    await asyncio.gather(*(one.go_on(rounds) for one in [*callers, *adders]))
    changing.cancel()
    await asyncio.sleep(3)  # what is still on its way arrives
    sums = [one for caller in [*callers, *adders] for one in caller.sums]
    assert len(set(sums)) == len(sums), "two increments came to one sum"
    for caller in callers:
        check_told(sim, [(caller.session, *row) for row in caller.told])
    for adder in adders:
        check_told(sim, adder.told)
    assert not sim.forwarder.in_flight
    assert not sim.forwarder.parked
    return sim


def check_told(sim: Sim, told: list[tuple[bytes, int, bytes, ShardKVError | None]]) -> None:
    asked = Counter((session, number, key) for session, number, key, _ in told)
    for session, number, key, error in told:
        times, of = sim.applied[session, number, key], asked[session, number, key]
        if error is None:
            assert times == of, f"{key!r} was applied {times} times, and {of} times told so"
        elif isinstance(error, OutcomeUnknown):
            assert times in (0, of), f"{key!r} was applied {times} times"
        else:
            assert times == 0, f"{key!r} was applied and refused: {error!r}"


class Adders:
    """Several callers whose increments come in one frame of rows `apart`."""

    def __init__(self, sim: Sim, name: int) -> None:
        self._sim = sim
        self._name = name
        self._number = 0
        self.told: list[tuple[bytes, int, bytes, ShardKVError | None]] = []
        self.sums: list[tuple[bytes, int]] = []

    async def go_on(self, rounds: int) -> None:
        for _ in range(rounds):
            self._number += 1
            count = self._sim.chance.randrange(1, 8)
            keys = [b"%02d+" % self._sim.chance.randrange(40) for _ in range(count)]
            sessions = [b"%08d%08d" % (self._name, place) for place in range(count)]
            kinds, values = int(Kind.INCR), [b"1"] * count
            write = Write(0, 0, 0, None, sessions, [self._number] * count, kinds, keys, values, apart=True)
            came = await self._sim.ask(write)
            for session, key, total, error in zip(sessions, keys, came.values, came.errors, strict=True):
                self.told.append((session, self._number, key, error))
                if error is None:
                    self.sums.append((key, total))
