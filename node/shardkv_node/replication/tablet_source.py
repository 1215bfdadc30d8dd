"""`TabletSource`: sends the tablet of a shard to a learner, at the exact position that the engine has applied.

    SNAPSHOT_BEGIN   pin the files and memtables
    SNAPSHOT_DUMP, SNAPSHOT_FILE     return them, piece by piece
    SNAPSHOT_CLOCK   return the expiry clock; also a sign of progress while the learner verifies its files

Invariants: a connection has at most one pin, which ends with it. Only a replica that the shard lists has one.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from time import monotonic
from typing import Annotated, Any

import msgspec

from shardkv.errors import ShardUnavailable
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server import Handler, reply_with
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import Call, Message, encode
from shardkv.wire.messages import PIECE_BYTES_MAX, Name, Natural, Op
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.transfer.outgoing import TabletPin
from shardkv_node.replication.core.state import NodeState
from shardkv_node.replication.links import Piece, peer_name, piece_bytes
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Position
from shardkv_node.replication.log_holds import LogHold, LogHolds, tablet_disk_bytes
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext

log = logging.getLogger(__name__)

VIEW_WAIT_S = 0.5
"""Time for which a request waits for the view that lists its replica: the learner may have seen that first."""


class SnapshotBegin(Message):
    shard: int
    since: int
    """The `since` of the learner's replica in the topology."""


class SnapshotBegun(Message):
    manifest: bytes
    """A `PinManifest`."""
    position: Position
    size: int = 0
    """Bytes of its tables and memtables. 0: unknown."""


class SnapshotDump(Message):
    """Requests the next `Piece` of a `DumpSlice`, in order from 0. After the last slice, the piece is empty.

    Repeat the request until all `count` pieces of the slice have arrived.
    """

    index: Natural


class SnapshotFile(Message):
    """Requests a `Piece` of a file in the manifest."""

    name: Name
    offset: Natural
    size: Annotated[int, msgspec.Meta(ge=1, le=PIECE_BYTES_MAX)]


class TabletSource:
    """The outgoing snapshots of one node. `handlers` are for its server."""

    def __init__(self, context: NodeContext, node: NodeState) -> None:
        self._context = context
        self._node = node
        self._pins: dict[ServerConnection, tuple[TabletPin, LogHold, SnapshotBegin]] = {}
        """Each with its hold on the log, and its request."""
        self.holds = LogHolds(context, node)
        self._unsent: dict[ServerConnection, deque[Piece]] = {}
        """The remaining pieces of the current slice of each pin."""
        self._new_view = asyncio.Event()
        self._answering = Tasks()
        self.handlers: dict[Op, Handler] = {
            Op.SNAPSHOT_BEGIN: partial(self._on_request, self._begin),
            Op.SNAPSHOT_DUMP: partial(self._on_request, self._dump),
            Op.SNAPSHOT_FILE: partial(self._on_request, self._file),
            Op.SNAPSHOT_CLOCK: partial(self._on_request, self._clock),
        }

    def _on_request(
        self,
        answer: Callable[[ServerConnection, Call], Awaitable[Any]],
        opened: OpenRequest,
        call: Call,
    ) -> None:
        peer_name(opened.connection)
        if opened.connection in self._pins:
            self._pins[opened.connection][1].advanced_at = monotonic()
        self._answering.start(reply_with(opened, answer(opened.connection, call)))

    def on_view(self) -> None:
        """Follow the view that the node has just carried out. A learner that hangs would never end its pin."""
        for connection, (_, _, request) in list(self._pins.items()):
            if self._chain_for(connection, request) is None:
                self.release(connection)
        self._new_view.set()
        self._new_view = asyncio.Event()

    def _chain_for(self, connection: ServerConnection, request: SnapshotBegin) -> Chain | None:
        replica = self._node.replicas.get(request.shard)
        if replica is None or replica.lost or self._context.store.health.poisoned:  # it may lack an applied batch
            return None
        entry = replica.document.replica_on(peer_name(connection))
        return replica.chain if entry is not None and entry.since == request.since else None

    def release(self, connection: ServerConnection) -> None:
        """End the pin of a connection, if it has one."""
        if connection in self._pins:
            pin, hold, _ = self._pins.pop(connection)
            self._unsent.pop(connection, None)
            pin.close()
            hold.is_fetching = False

    def review_holds(self) -> None:
        """End useless holds on the log, and their pins: without the log, a learner needs a newer snapshot anyway."""
        ended = self.holds.review()
        for connection, (_, hold, _) in list(self._pins.items()):
            if hold in ended:
                self.release(connection)

    async def close(self) -> None:
        self._answering.cancel()
        await self._answering.wait()

    async def _begin(self, connection: ServerConnection, call: Call) -> SnapshotBegun:
        request = SnapshotBegin.decode(call.payload)
        with suppress(TimeoutError):
            async with asyncio.timeout(VIEW_WAIT_S):
                while self._chain_for(connection, request) is None:
                    await self._new_view.wait()
        pin = partial(self._pin, connection, request)
        begun = await self._context.between_groups(pin, unless=lambda: connection.closed)
        failpoint("source.begin")
        return begun

    def _pin(self, connection: ServerConnection, request: SnapshotBegin) -> SnapshotBegun:
        self.release(connection)
        learner, chain = peer_name(connection), self._chain_for(connection, request)
        if chain is None:
            raise ShardUnavailable(f"Node {self._node.name} has no snapshot of shard {request.shard} for {learner}.")
        pin = self._context.store.outgoing.pin_tablet(chain.tablet)
        files = len(pin.manifest.files)
        change = self._node.replicas[request.shard].document.change
        self._pins[connection] = pin, self.holds.take(request.shard, learner, request.since), request
        if change is not None and change.target == learner:
            log.info("move_round_started change=%s shard=%d files=%d", change.id, request.shard, files)
        else:
            log.info("snapshot_started shard=%d node=%s files=%d", request.shard, learner, files)
        return SnapshotBegun(encode(pin.manifest), chain.applied, tablet_disk_bytes(self._context.store, chain.tablet))

    def _pinned(self, connection: ServerConnection) -> TabletPin:
        if connection not in self._pins:
            raise ShardUnavailable("The snapshot has ended.")
        return self._pins[connection][0]

    async def _dump(self, connection: ServerConnection, call: Call) -> Piece:
        found = self._pinned(connection).dump_slice(SnapshotDump.decode(call.payload).index)
        if found is None:
            return Piece.of(b"")
        unsent = self._unsent.setdefault(connection, deque())
        if not unsent:
            data, size = encode(found), piece_bytes(self._context.limits)
            starts = range(0, len(data), size)
            unsent += (Piece.of(data[start : start + size], index, len(starts)) for index, start in enumerate(starts))
        return unsent.popleft()

    async def _file(self, connection: ServerConnection, call: Call) -> Piece:
        pin, request = self._pinned(connection), SnapshotFile.decode(call.payload)
        if request.name not in pin.manifest.files:
            raise ShardUnavailable(f"File {request.name!r} is not part of this snapshot.")
        read = partial(_read, self._context.vfs, pin.path(request.name), request.offset, request.size)
        return await self._context.in_thread(read)

    async def _clock(self, connection: ServerConnection, call: Call) -> int:
        return self._context.store.time_ms()


def _read(vfs: Vfs, path: str, offset: int, size: int) -> Piece:
    with closing(vfs.open_read(path)) as file:
        return Piece.of(file.pread(offset, size))
