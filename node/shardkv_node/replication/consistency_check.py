"""`ConsistencyChecker`: compares the live rows of a shard's replicas while it is served.

The primary holds the shard's requests for one round trip, in which every member of the ISR takes a snapshot at the same
position (COMPARE_STEP). Each then hashes the rows that are live at the latest of their clocks: deleted and expired rows
differ between healthy replicas, since each compacts by itself.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import compress
from time import monotonic

import xxhash
from msgspec.structs import replace

from shardkv.control.status.comparison import Compare, Comparison, ReplicaDigest, compared
from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server import Handler, reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call, Message
from shardkv.wire.messages import Name, Op
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.rows.columns import pack_u64
from shardkv_node.engine.store import Store
from shardkv_node.reads.long_calls import STEP_BYTES, STEP_ROWS
from shardkv_node.replication.core.state import WAIT_S, Leader
from shardkv_node.replication.host import NodeHost
from shardkv_node.replication.links import peer_name
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Position

STEP_S = 0.25
"""Time after which a request is answered with its progress."""
STEP_TIMEOUT_S = 10.0
ABANDONED_S = 30.0
"""Time without a request after which a snapshot or a result is dropped."""
POLL_INTERVAL_S = 0.002


class CompareStep(Message):
    run: Name
    shard: int
    position: Position | None
    """Take the snapshot at this position. Nil: continue to hash it."""
    time_ms: int = 0


class CompareProgress(Message):
    time_ms: int
    """The clock when the snapshot was taken."""
    rows: int = 0
    digest: str = ""
    """Empty until all rows are hashed."""
    bytes_done: int = 0
    """Size of the keys and values that are hashed."""


class _Hashing:
    """The hash of one snapshot. Each column has its own, so that the ends of pages do not matter."""

    def __init__(self, store: Store, disk: DiskReads, tablet: int) -> None:
        self._disk = disk
        self.snapshot, self._tablets = store.snapshot([tablet]), [tablet]
        self.used_at = monotonic()
        self._columns = [xxhash.xxh3_128() for _ in range(5)]
        self._rows = 0
        self._bytes = 0
        self._next: bytes | None = b""

    async def advance(self, time_ms: int) -> CompareProgress:
        self.used_at = monotonic()
        while self._next is not None and monotonic() < self.used_at + STEP_S:
            if self.snapshot.ready_to_scan(self._tablets):
                await self._disk.run(partial(self._add_page, time_ms))
            await asyncio.sleep(0)
        digest = xxhash.xxh3_128_hexdigest(b"".join(column.digest() for column in self._columns))
        return CompareProgress(self.snapshot.time_ms(), self._rows, digest if self._next is None else "", self._bytes)

    def _add_page(self, time_ms: int) -> None:
        if (start := self._next) is None:  # a repeated request has finished it during a wait for the disk
            return
        page = self.snapshot.scan_page(
            self._tablets, start, None, limit=STEP_ROWS, bytes_max=STEP_BYTES, with_expiries=True
        )
        expiries = page.expiries or [0] * len(page.keys)
        live = [not expiry or expiry > time_ms for expiry in expiries]
        keys, values = list(compress(page.keys, live)), list(compress(page.values, live))
        numbers = map(pack_u64, (map(len, keys), map(len, values), compress(expiries, live)))
        key_data, value_data = b"".join(keys), b"".join(values)
        for column, data in zip(self._columns, (key_data, value_data, *numbers), strict=True):
            column.update(data)
        self._bytes += len(key_data) + len(value_data)
        self._rows, self._next = self._rows + len(keys), page.frontier


class ConsistencyChecker:
    """The comparisons of one node. `apply_through`: as in `Replication`."""

    def __init__(
        self,
        store: Store,
        disk: DiskReads,
        host: NodeHost,
        apply_through: Callable[[Mapping[Chain, Position]], Awaitable[None]],
    ) -> None:
        self._store, self._host, self._node = store, host, host.core.node
        self._disk = disk
        self._apply_through = apply_through
        self._runs: dict[str, tuple[asyncio.Task[Comparison], float]] = {}
        """The comparisons that this node leads, each with the time of the last request."""
        self._bytes_done: dict[str, dict[str, int]] = {}
        """For each of them, by node: how far it is."""
        self._hashings: dict[str, _Hashing] = {}
        self._answering = Tasks()
        self.handlers: dict[Op, Handler] = {Op.COMPARE: self._on_compare, Op.COMPARE_STEP: self._on_step}

    @property
    def is_idle(self) -> bool:
        return not (self._runs or self._hashings)

    def drop_abandoned(self) -> None:
        oldest = monotonic() - ABANDONED_S
        for run in [run for run, (_, used_at) in self._runs.items() if used_at < oldest]:
            self._runs.pop(run)[0].cancel()
            self._bytes_done.pop(run, None)
        for run in [run for run, hashing in self._hashings.items() if hashing.used_at < oldest]:
            self._hashings.pop(run).snapshot.close()

    # The primary

    def _on_compare(self, opened: OpenRequest, call: Call) -> None:
        self._answering.start(reply_with(opened, self._progress_of(Compare.decode(call.payload))))

    async def _progress_of(self, request: Compare) -> Comparison:
        task = self._runs[request.run][0] if request.run in self._runs else asyncio.create_task(self._compare(request))
        self._runs[request.run] = task, monotonic()
        await asyncio.wait([task], timeout=STEP_S)
        comparison = task.result() if task.done() else Comparison(request.shard, "running")
        return replace(comparison, bytes_done=min(self._bytes_done.get(request.run, {}).values(), default=0))

    async def _compare(self, request: Compare) -> Comparison:
        leader = self._node.leaders.get(request.shard)
        if leader is None:
            return Comparison(
                request.shard, "incomplete", problem=f"{self._node.name} is not its primary at the moment."
            )
        self._host.core.primary.hold(leader, request.run, held=True)
        try:
            async with asyncio.timeout(WAIT_S):
                clocks = await self._take_snapshots(leader, request)
        except TimeoutError:
            return Comparison(request.shard, "incomplete", problem="Its replicas did not answer in time.")
        except ShardKVError as error:
            return Comparison(request.shard, "incomplete", problem=error.message)
        finally:
            self._host.core.primary.hold(leader, request.run, held=False)
        step = CompareStep(request.run, request.shard, None, max(clocks.values()))
        learners = [node for node in leader.replica.document.holders if node not in clocks]
        digests = await asyncio.gather(*(self._digest_of(node, step) for node in clocks))
        return compared(request.shard, [*digests, *(ReplicaDigest(node, problem="Not in sync.") for node in learners)])

    async def _take_snapshots(self, leader: Leader, request: Compare) -> dict[str, int]:
        """Returns the clock of each member."""
        while leader.chain.pending:
            await asyncio.sleep(POLL_INTERVAL_S)
        members, step = leader.replica.document.isr, CompareStep(request.run, request.shard, leader.chain.applied)
        answers = await asyncio.gather(*(self._ask(node, step) for node in members))
        return {node: answer.time_ms for node, answer in zip(members, answers, strict=True)}

    async def _digest_of(self, node: str, step: CompareStep) -> ReplicaDigest:
        bytes_done = self._bytes_done.setdefault(step.run, {})
        progress = CompareProgress(0)
        try:
            while not progress.digest:
                progress = await self._ask(node, step)
                bytes_done[node] = progress.bytes_done
        except ShardKVError as error:
            bytes_done.pop(node, None)
            return ReplicaDigest(node, problem=error.message)
        return ReplicaDigest(node, progress.rows, progress.digest)

    async def _ask(self, node: str, step: CompareStep) -> CompareProgress:
        if node == self._node.name:
            return await self._take_step(step)
        link = self._host.link_to(node)
        if link is None or not link.channel.connected:
            raise ShardUnavailable(f"Node {node} does not answer.")
        return CompareProgress.decode(await link.channel.call(Op.COMPARE_STEP, step, timeout_s=STEP_TIMEOUT_S))

    # Each member

    def _on_step(self, opened: OpenRequest, call: Call) -> None:
        peer_name(opened.connection)
        self._answering.start(reply_with(opened, self._take_step(CompareStep.decode(call.payload))))

    async def _take_step(self, step: CompareStep) -> CompareProgress:
        if step.position is not None and step.run not in self._hashings:
            self._hashings[step.run] = _Hashing(
                self._store, self._disk, await self._tablet_at(step.shard, step.position)
            )
            return CompareProgress(self._store.time_ms())
        if step.position is not None or step.run not in self._hashings:
            raise ShardUnavailable("The comparison was interrupted.")
        try:
            progress = await self._hashings[step.run].advance(step.time_ms)
        except ShardKVError as error:
            self._store.scrub.report(error)
            raise
        if progress.digest:
            self._hashings.pop(step.run).snapshot.close()
        return progress

    async def _tablet_at(self, shard: int, position: Position) -> int:
        chain = self._node.replicas[shard].chain if shard in self._node.replicas else None
        if chain is not None and chain.count_through(position) is not None:
            await self._apply_through({chain: position})
        if chain is None or chain.applied != position:
            raise ShardUnavailable(f"The replica on {self._node.name} is at another position.")
        return chain.tablet
