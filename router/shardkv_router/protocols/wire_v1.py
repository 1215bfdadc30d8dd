"""Version 1 of the wire protocol, for clients of the first release. Each request is translated to a current frame.

    body     = [clock, [request*]] | [clock, [reply*]]           behind a length of 4 bytes, as today
    request  = [id, op, ctx, shard, epoch, deadline_ms, payload]
    reply    = [id, 0, payload] | [id, 1, [code, message, detail, hint]]

    op       payload                                             reply
    0 HELLO  see _Hello                                          the same
    10 READ  see _Read                                           [values, versions, places not read, [problem*]]
    11 WRITE see _Write                                          [a result byte for each row, version, [problem*], sum]
    problem  = [shard, code, message, detail, hint]

Other operations have today's numbers and payloads. Nodes do not speak version 1, so routes are sent without their
addresses, and clients stay with the router.
"""

from collections import deque
from time import time_ns
from typing import Annotated, Any

import msgspec

from shardkv.errors import (
    BatchTooLarge,
    InvalidArgument,
    OutcomeUnknown,
    ProtocolError,
    RemoteProtocolError,
    ShardKVError,
    VersionMismatch,
)
from shardkv.hybrid_clock import COUNTER_BITS
from shardkv.transport.admission import ConnectionLoad
from shardkv.transport.frame_connection import FrameConnection
from shardkv.transport.open_request import OpenRequest
from shardkv.transport.server import Server
from shardkv.wire.checks import CHECK, INCR
from shardkv.wire.frames import (
    KEEP_TTL,
    UNDECODABLE,
    WANT_EXISTED,
    WANT_VERSIONS,
    Call,
    Column,
    Message,
    Numbers,
    Problem,
    Read,
    Refused,
    Request,
    Rows,
    Values,
    Write,
    Written,
    encode,
    malformed,
    refused,
)
from shardkv.wire.messages import PROTOCOL_VERSION, Hello, Op, RoutesReply, ShardProblem, raw
from shardkv_router.protocols.backend import ProtocolBackend

READ, WRITE = 10, 11
OK, ERROR = 0, 1
REFUSED, UNKNOWN = 2, 3
"""Results of a row of a write. 0: applied; 1: applied, and the key existed."""
FRAME_REQUESTS_MAX = 16_384
TRANSLATED_BYTES_MAX = 64 * 1024
"""Size of waiting translations at which the other requests stay encoded. Decoded, they take up to 20 times as much."""


class _Request(Message):
    id: int
    op: int
    ctx: int
    shard: int | None
    epoch: int | None
    deadline_ms: int | None
    payload: msgspec.Raw


class _Hello(Message):
    magic: str
    protocol: int
    role: str
    name: str
    cluster_id: str | None
    incarnation: int
    credentials: bytes | None
    ordered: bool


class _Read(Message):
    keys: Column
    want_versions: bool = False
    partial: bool = False


class _WriteId(Message):
    session: bytes
    number: int
    again: bool = False


class _Write(Message):
    write_id: _WriteId | None
    conditions: tuple[Column, Numbers] | None
    """Keys, and the versions that they must have."""
    kinds: Annotated[int, msgspec.Meta(ge=0, le=255)] | bytes
    keys: Column
    values: Column
    want_existed: bool
    ttl_ms: Annotated[int, msgspec.Meta(ge=1)] | None = None


_decode_requests = msgspec.msgpack.Decoder(
    tuple[int, Annotated[list[_Request], msgspec.Meta(max_length=FRAME_REQUESTS_MAX)]]
).decode


class WireV1Connection(FrameConnection):
    """A connection of a version 1 client. Translated frames wait and are limited like those of any other client."""

    def __init__(self, server: Server, backend: ProtocolBackend) -> None:
        super().__init__(server)
        self._decoder.gate = None  # a frame has many requests, so only `Admission` limits it
        self._backend = backend
        self._unanswered: dict[int, Request] = {}
        self._untranslated: deque[tuple[_Request, int]] = deque()
        """Requests with the clock of their frame. It is empty whenever `_bodies` is."""

    def data_received(self, data: bytes) -> None:
        self._received_at = self._server.loop.time()
        try:
            for body in self._decoder.feed(data):
                clock, requests = _decode_requests(body)
                self._untranslated += [(request, clock) for request in requests]
        except (ProtocolError, *UNDECODABLE) as error:
            self._reject_peer(error if isinstance(error, ProtocolError) else malformed(error))
            return
        if self._bodies or self._translate_some():
            self.resume()
            return
        if not self._server.load_check_scheduled:
            self._server.schedule_load_check()
        self._adjust_reading()

    def collect(self, batch: list[OpenRequest], now: float, wall: int) -> int:
        rows = super().collect(batch, now, wall)
        if self._untranslated and not self._bodies:
            self.is_queued = self._translate_some()
            self._adjust_reading()
        return rows

    def load(self) -> ConnectionLoad:
        requests, held, unread = super().load()
        encoded = sum(len(request.payload) for request, _ in self._untranslated)
        return ConnectionLoad(requests + len(self._untranslated), held + encoded, unread)

    def _translate_some(self) -> bool:
        """Translate the next requests, and return whether there are any to process."""
        size = 0
        try:
            while self._untranslated and size < TRANSLATED_BYTES_MAX and not self.closed:
                size += self._add(*self._untranslated.popleft())
        except (ProtocolError, *UNDECODABLE) as error:
            self._untranslated.clear()
            self._reject_peer(error if isinstance(error, ProtocolError) else malformed(error))
        return bool(self._bodies)

    def _add(self, old: _Request, clock: int) -> int:
        """Translate or refuse a request, and return the size of its frame."""
        if old.id in self._unanswered:
            raise RemoteProtocolError(f"Request id {old.id} is used twice at once.")
        try:
            request = _translate(old, clock)
        except InvalidArgument as error:
            if self.peer is None:
                raise RemoteProtocolError(error.message) from error
            self._send(refused(old.id, 0, error))
            return 0
        self._unanswered[old.id] = request
        self._bodies.append(encode(request))
        return len(self._bodies[-1])

    def answer(self, reply: Any) -> None:
        body = self._encode(reply) if reply.id in self._requests.by_id else b""
        self.memory.release(reply.id)
        if self._requests.finish(reply, len(body)):
            self._send_body(reply, body)
            self.resume()

    def _send(self, reply: Any) -> None:
        self._send_body(reply, self._encode(reply))

    def _send_body(self, reply: Any, body: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._send_large(self._transport, reply, body)

    def _encode(self, reply: Any) -> bytes:
        """Return the body of the frame with this reply."""
        clock = time_ns() // 1_000_000 << COUNTER_BITS
        try:
            body = encode((clock, [(reply.id, OK, self._payload(self._unanswered.pop(reply.id, None), reply))]))
            if len(body) > self.limits.frame_bytes_max:
                raise BatchTooLarge("The reply does not fit in a frame.", hint="Request fewer keys at once.")
        except ShardKVError as error:
            return encode((clock, [(reply.id, ERROR, (error.code, error.message, error.detail, error.hint))]))
        return body

    def _payload(self, request: Request | None, reply: Any) -> Any:
        """Return the version 1 payload of a reply, or raise its error."""
        if isinstance(reply, Refused):
            raise reply.error()
        if isinstance(request, Read):
            return self._read_payload(request, reply)
        if isinstance(request, Write):
            return self._write_payload(request, reply)
        payload = reply.payload
        if isinstance(me := payload, Hello):
            return _Hello(me.magic, 1, me.role, me.name, me.cluster_id, me.incarnation, None, me.ordered)
        if request is not None and request.op == Op.ROUTES:
            payload = RoutesReply.decode(raw(payload))
            payload.nodes = [(name, "") for name, _ in payload.nodes]
        return payload

    def _read_payload(self, read: Read, reply: Values) -> Any:
        for one in reply.problems:
            if not read.partial or one.code == BatchTooLarge.code:
                raise one.error()
        if not read.partial:
            return (reply.values,) if reply.versions is None else (reply.values, reply.versions)
        missing = sorted(place for one in reply.problems for place in one.places)
        return reply.values, reply.versions, missing, self._by_shard(read, reply.problems)

    def _write_payload(self, write: Write, reply: Written) -> Any:
        count = len(write.keys) if write.expected is None or write.kinds == INCR else write.expected.count(None)
        results = bytearray(reply.existed or len(write.keys))
        problems = self._by_shard(write, reply.problems)
        for one in reply.problems:
            if len(one.places) == len(write.keys) and (len(problems) == 1 or write.expected is not None):
                raise one.error()
            for place in one.places:
                results[place] = UNKNOWN if one.code == OutcomeUnknown.code else REFUSED
        in_one_shard = write.expected is not None or len(self._shards(write, write.keys)) == 1
        version = max(reply.versions) if isinstance(reply.versions, list) else reply.versions
        return results[:count], version if in_one_shard else None, problems, reply.sums[0] if reply.sums else None

    def _by_shard(self, rows: Rows, problems: list[Problem]) -> list[ShardProblem]:
        return [
            ShardProblem(shard, one.code, one.message, one.detail, one.hint)
            for one in problems
            for shard in self._shards(rows, [rows.keys[place] for place in one.places])
        ]

    def _shards(self, rows: Rows, keys: list[bytes]) -> list[int]:
        """Return the shards of some keys of a request. Raises UnknownKeyspace."""
        context = self.contexts.get(rows.ctx)
        view = self._backend.topology.keyspace("default" if context is None else context.keyspace)
        return [view.shards[position].id for position in sorted(set(view.positions(keys)))]


def _translate(old: _Request, clock: int) -> Request:
    """Return the current frame for a request. Raises InvalidArgument, VersionMismatch."""
    head = old.id, clock, old.ctx, old.deadline_ms
    if old.op == READ:
        read = _Read.decode(old.payload)
        return Read(*head, read.keys, want=WANT_VERSIONS if read.want_versions else 0, partial=read.partial)
    if old.op == WRITE:
        return _translate_write(head, _Write.decode(old.payload))
    if old.op != Op.HELLO:
        return Call(*head, old.op, old.payload.copy())
    peer = _Hello.decode(old.payload)
    if peer.protocol != 1:
        raise VersionMismatch(f"The hello names protocol version {peer.protocol}, in a frame of version 1.")
    hello = Hello(peer.magic, PROTOCOL_VERSION, peer.role, peer.name, peer.cluster_id, peer.incarnation, peer.ordered)
    return Call(*head, old.op, raw(hello))


def _translate_write(head: tuple[int, int, int, int | None], old: _Write) -> Write:
    is_incr = old.kinds in (INCR, bytes((INCR,)))
    want = WANT_VERSIONS | (WANT_EXISTED if old.want_existed or is_incr else 0)
    ttl_ms = old.ttl_ms or (KEEP_TTL if is_incr else 0)
    write = Write(*head, None, 0, INCR if is_incr else old.kinds, old.keys, old.values, want=want, ttl_ms=ttl_ms)
    if old.write_id is not None:
        write.sessions, write.numbers, write.again = msgspec.structs.astuple(old.write_id)
    if old.conditions is None or not any(old.conditions):
        return write
    (keys, versions), count = old.conditions, len(old.keys)
    if is_incr and keys == old.keys:  # an increment must be the only row
        write.expected = [*versions]
        return write
    kinds = bytes((old.kinds,)) * count if isinstance(old.kinds, int) else old.kinds
    write.kinds = kinds + bytes((CHECK,)) * len(keys)
    write.keys, write.values = old.keys + keys, old.values + [b""] * len(keys)
    write.expected = [*[None] * count, *versions]
    write.ttl_ms = ttl_ms and [ttl_ms] * count + [0] * len(keys)
    return write
