"""The connections that carry REPLICATE between nodes.

A request can exceed the size of a frame, so it travels as checksummed pieces, each a call. The last piece is answered
with `Replicated`, the others at once with nil. Requests with groups stay in order; those without may pass between the
pieces, so that a large group does not look like silence.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO

import google_crc32c
import msgspec

from shardkv.base.spill import SpillFile
from shardkv.errors import InvalidArgument, ShardKVError, UnknownOperation
from shardkv.limits import MIB, Limits
from shardkv.topology.documents import NodeDocument
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Call, Message, Refused, Reply, encode, payload_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, raw
from shardkv_node.engine.log.format import PAYLOAD_BYTES_MAX
from shardkv_node.replication.core.messages import Replicate, Replicated
from shardkv_node.replication.log.records import head_before
from shardkv_node.replication.spilled_groups import SpilledGroups

log = logging.getLogger(__name__)

PIECE_BYTES = MIB
PIECES_IN_FLIGHT = 4
SILENCE_MS = 3_000
RECONNECT_S = 0.1
"""`RECONNECT_S` and `SILENCE_MS` are short, because a shard with too few replicas waits for the new connection."""

_Done = Callable[[Replicated | None], None]


class Piece(Message):
    data: bytes
    crc32c: int
    index: int = 0
    count: int = 1

    @classmethod
    def of(cls, data: bytes, index: int = 0, count: int = 1) -> Piece:
        return cls(data, google_crc32c.value(data), index, count)

    def verified(self) -> bytes:
        """Return the data. Raises InvalidArgument if it does not match its checksum."""
        if google_crc32c.value(self.data) != self.crc32c:
            raise InvalidArgument(f"A piece of {len(self.data)} bytes was damaged in transfer between two nodes.")
        return self.data


def piece_bytes(limits: Limits) -> int:
    """Return the size of a piece that fits in a frame."""
    return min(PIECE_BYTES, limits.frame_bytes_max // 2)


def encode_around_rows(request: Replicate) -> list[bytes]:
    """Encode a request with one group in three parts. The second is its rows, which all followers then share."""
    (group,) = request.groups
    hollow = msgspec.structs.replace(group, rows=b"")
    data = encode(msgspec.structs.replace(request, groups=[hollow]))
    end = len(encode([request.clock_ms, request.shards, [hollow]]))  # its first fields, which end with the rows
    return [head_before(group.rows, data[:end]), bytes(group.rows), data[end:]]


def peer_name(connection: ServerConnection) -> str:
    """Return the node on the other end. Raises UnknownOperation if it is no node."""
    if connection.peer is None or connection.peer.role != "node":
        raise UnknownOperation("Only nodes can exchange shard data.")
    return connection.peer.name


class PeerLink:
    """The connection to one start of another node."""

    def __init__(self, node: NodeDocument, me: Callable[[], Identity], limits: Limits, on_up: Callable[[], None]):
        self.node = node
        self._loop = asyncio.get_running_loop()
        self._piece_bytes = piece_bytes(limits)
        self._unsent: deque[tuple[memoryview, int, int, _Done | None]] = deque()
        """Data, index and count of each piece. It is copied only when it is sent."""
        self._refusal = ""
        self._in_flight = 0
        """Unanswered pieces, other than last ones."""
        limits = replace(limits, silence_timeout_ms=min(limits.silence_timeout_ms, SILENCE_MS))
        expected = Identity("node", node.name)
        self.channel = Channel(
            [node.address], me=me, expected=expected, limits=limits, retry_max_s=RECONNECT_S, on_up=on_up
        )
        self.channel.start()

    @property
    def refuses(self) -> bool:
        """Whether nothing listens at the node's address."""
        cause = None if self.channel.connected else self.channel.last_problem.__cause__
        return isinstance(cause, ConnectionRefusedError | FileNotFoundError)

    def send(self, request: Replicate, done: _Done) -> None:
        """Send a request. `done` is called once, later: with the answer, or with None if there will be none."""
        size, groups = self._piece_bytes, request.groups
        if len(groups) == 1 and len(groups[0].rows) > size:
            parts = encode_around_rows(request)
        else:
            parts = [encode(request)]
            if len(parts[0]) <= size and not (groups and self._unsent):
                self._send_piece(Piece.of(parts[0]), done)
                return
        views = [memoryview(part)[start : start + size] for part in parts for start in range(0, len(part), size)]
        for index, view in enumerate(views):
            self._unsent.append((view, index, len(views), done if view is views[-1] else None))
        self._send_more()

    def _send_more(self) -> None:
        while self._unsent and self._in_flight < PIECES_IN_FLIGHT:
            view, index, count, done = self._unsent.popleft()
            self._in_flight += done is None
            self._send_piece(Piece.of(bytes(view), index, count), done)

    def _send_piece(self, piece: Piece, done: _Done | None) -> None:
        try:
            self.channel.send(Call(0, 0, 0, None, Op.REPLICATE, raw(piece)), partial(self._on_reply, done))
        except ShardKVError as error:
            # Its traceback would keep the copies of this piece, and through the caller those of all earlier ones.
            self._loop.call_soon(self._on_reply, done, error.with_traceback(None))

    def _on_reply(self, done: _Done | None, reply: Reply | ShardKVError) -> None:
        if isinstance(reply, Refused) and reply.message != self._refusal:
            self._refusal = reply.message
            log.warning("replication_refused node=%s reason=%r", self.node.name, reply.message)
        if done is None:  # if it has failed, so will the last piece
            self._in_flight -= 1
            self._send_more()
        else:
            done(None if isinstance(reply, Refused | ShardKVError) else Replicated.decode(payload_of(reply)))


@dataclass(slots=True)
class _PartialRequest:
    count: int
    data: BytesIO
    """The system gets one large buffer back when it is freed, but not many small ones."""
    spill: SpillFile | None
    """If it has one: the pieces after the first."""


class Assembler:
    """Joins the pieces that arrive on each connection."""

    def __init__(self, spilled: SpilledGroups, count_peers: Callable[[], int]) -> None:
        self._spilled = spilled
        self._count_peers = count_peers
        self._pieces: dict[ServerConnection, _PartialRequest] = {}

    def add(self, connection: ServerConnection, call: Call) -> Replicate | None:
        """Return the request that this piece completes, if any. Raises InvalidArgument and StorageError."""
        piece = Piece.decode(call.payload)
        if piece.count == 1:
            return Replicate.decode(piece.verified())
        held = self._pieces.pop(connection, None)
        if held is None or not piece.index:
            middle_bytes = (piece.count - 2) * piece_bytes(connection.limits)
            held = _PartialRequest(0, BytesIO(), self._spilled.spill_for(middle_bytes, self._count_peers()))
        if held.count != piece.index or held.data.tell() + len(held.spill or b"") > PAYLOAD_BYTES_MAX:
            raise InvalidArgument(f"Got piece {piece.index} of a request after {held.count} others.")
        held.count += 1
        is_last = held.count == piece.count
        if held.spill is None or not piece.index:
            held.data.write(piece.verified())
        elif is_last:
            return self._spilled.decode(held.data.getvalue(), held.spill, piece.verified())
        else:
            held.spill.append(piece.verified())
        if is_last:
            return Replicate.decode(held.data.getvalue())
        self._pieces[connection] = held
        return None

    def forget(self, connection: ServerConnection) -> None:
        self._pieces.pop(connection, None)
