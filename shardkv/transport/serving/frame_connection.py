"""An accepted connection that speaks the wire protocol: decodes its frames and sends the replies.

Invariants: the first request must be a hello; frames wait, and no more are read, while the limits on open requests and
unread replies are reached.
"""

import asyncio
from math import ceil, inf
from time import monotonic, time_ns
from typing import Any

from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.base.spill import SpillSpace
from shardkv.base.system import EPOCH_MS
from shardkv.errors import (
    AuthError,
    BatchTooLarge,
    Overloaded,
    ProtocolError,
    RemoteProtocolError,
    ShardKVError,
    VersionMismatch,
)
from shardkv.transport.outbox import write_frame
from shardkv.transport.port_states import answer_dial
from shardkv.transport.serving.admission.frame_gate import FrameGate
from shardkv.transport.serving.admission.load_limits import USUAL_MS, StaleFrameCheck
from shardkv.transport.serving.admission.memory_budget import MemoryGrant
from shardkv.transport.serving.admission.open_request import CALL_ROWS, FRAME_ROWS
from shardkv.transport.serving.admission.open_requests import STALL_S
from shardkv.transport.serving.admission.wait_queue import HURRIED_BELOW_S
from shardkv.transport.serving.probe import is_probe
from shardkv.transport.serving.server_connection import (
    DEADLINE_MS_MAX,
    ROWS_PER_TURN,
    OpenRequest,
    ServerConnection,
)
from shardkv.transport.serving.server_view import ServerView
from shardkv.wire.clients import WEB_CALLER
from shardkv.wire.frames import (
    HEADER_BYTES,
    LARGE_BYTES,
    UNDECODABLE,
    Answer,
    Call,
    Extended,
    FrameDecoder,
    Read,
    Request,
    Values,
    Written,
    decode_request,
    encode,
    malformed,
    refused,
)
from shardkv.wire.hello import WEB_PROCESS
from shardkv.wire.messages import AccessState, Context, Dial, Hello, Login, Op
from shardkv.wire.operations import changes_data, work_of

CONTEXTS_MAX = 1024
"""Maximum number of contexts per connection."""
CONTEXTS_BEFORE_LOGIN_MAX = 8
ANSWER_MARGIN_S = 0.15
ANSWER_MARGIN_SHARE = 0.2
"""A node ends each wait this long before the deadline, or by this share of a short timeout. A later refusal would not
reach a router before that gives up, and the outcome would be unknown."""
SMALL_REPLY_BYTES = 16 * 1024
"""Maximum size of a reply that is sent without checking how much the peer has left unread."""
DECODED_ROW_BYTES = 100
"""Memory of the objects for a row, in addition to its key and value."""
READ_START_BYTES = HEADER_BYTES + 2
_READ_MARK = encode(Read(0, 0, 0, None, []))[:2]
READ_STARTS = {HEADER_BYTES + length: length.to_bytes(HEADER_BYTES) + _READ_MARK for length in range(512)}
"""By the size of received data: how it starts if it is exactly one READ. A longer one is not worth decoding twice."""

HELLO, CONTEXT, AUTH, ACCESS_STATE = int(Op.HELLO), int(Op.CONTEXT), int(Op.AUTH), int(Op.ACCESS_STATE)
"""Operations of the connection itself. Plain integers: comparing with an enum member takes 15 times as long."""
DIAL, OWN_SLOW = int(Op.DIAL), int(Op.OWN_SLOW)
VERSION_1_START = b"\x92"
"""A body of protocol version 1 is an array of two elements, unlike any later one."""


class _Version1Refused(VersionMismatch):
    """The refusal of a peer of version 1. It is sent in a frame of that version, so that the peer can read it."""


class FrameConnection(ServerConnection):
    """A connection of the wire protocol. `peer` is None until its hello was accepted."""

    def __init__(self, server: ServerView) -> None:
        super().__init__(server)
        self._gate = FrameGate(self, server.memory)
        self._decoder = FrameDecoder(self.limits.hello_bytes_max, self._gate)
        self._decoder.on_skipped = self._gate.on_skipped
        self._stale_frames = StaleFrameCheck(self._connected_at)

    @property
    def unfinished_bytes(self) -> int:
        """Number of bytes received of an incomplete frame."""
        return self._decoder.held_bytes

    @property
    def in_flight(self) -> int:
        return super().in_flight + len(self._gate.skipped)

    @property
    def _waits_for_memory(self) -> bool:
        return self._gate.paused is not None

    @property
    def is_owed_much(self) -> bool:
        """See `OpenRequests.is_owed_much`."""
        return self._requests.is_owed_much

    @property
    def replies_max(self) -> float:
        """See `OpenRequests.replies_max`."""
        return self._requests.replies_max

    def set_aside(self, request_id: int) -> None:
        """Free the slot of a request that waits for a slow node."""
        if (opened := self._requests.by_id.get(request_id)) is not None:
            self._requests.set_aside(opened)
            self._server.loop.call_soon(self.resume)

    def extend(self, request_id: int, added_s: float) -> bool:
        """Move the deadline of an open request, if the peer can be told to wait as long. Returns whether it did."""
        opened = self._requests.by_id.get(request_id)
        if opened is None or opened.deadline is None or self.peer is None or not self.peer.takes_extensions:
            return False
        opened.deadline += added_s
        self._send(Extended(request_id, 0, ceil(1000 * added_s)))
        return True

    def continue_frame(self) -> None:
        """Ask the gate again about the frame at which reading has paused."""
        self._stale_frames.held_at = self._server.loop.time()
        self.data_received(b"")

    def spill_arriving(self, grant: MemoryGrant, space: SpillSpace) -> None:
        if not self._bodies and self._gate.spill_arriving(grant, space):  # otherwise it may be complete
            for piece in self._decoder.skip_rest():
                self._gate.on_skipped(piece)

    def note_frame_spilled(self) -> None:
        self._frames_taken += 1

    def add_spilled(self, body: bytes) -> None:
        """Continue with a frame that has waited in a file."""
        self._bodies.append(body)
        self.resume()

    def refuse_skipped(self, request_id: int, error: ShardKVError) -> None:
        self._frames_taken += 1
        if self._transport is not None and not self._transport.is_closing():
            self._send(refused(request_id, 0, error))

    def connection_lost(self, exc: Exception | None) -> None:
        self._gate.close()
        self._decoder = FrameDecoder(0)  # frees an incomplete frame now: the connection is part of cycles
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        server, decoder = self._server, self._decoder
        is_one_read = data[:READ_START_BYTES] == READ_STARTS.get(len(data)) and not decoder.held_bytes
        if is_one_read and server.read_at_once is not None and self._answers_at_once(data[HEADER_BYTES:]):
            return
        self._received_at = server.loop.time()
        length = len(data) - HEADER_BYTES
        is_small = not decoder.held_bytes and length <= LARGE_BYTES
        if is_small and int.from_bytes(data[:HEADER_BYTES], "big") == length <= decoder.body_bytes_max:
            self._bodies.append(data[HEADER_BYTES:])  # the common case: exactly one frame
        else:
            if decoder.body_bytes_max != self.limits.frame_bytes_max:
                self._allow_large_frames()
            try:
                bodies = decoder.feed(data)
            except ProtocolError as error:
                if self.peer is None and is_probe(data):
                    self._answer_probe()
                else:
                    self._reject_peer((self.peer and server.guard.refusal_of(self.handshake)) or error)
                return
            if not bodies:
                if not server.load_check_scheduled:
                    server.schedule_load_check()
                self._adjust_reading()
                return
            self._bodies += bodies
            del bodies  # otherwise a large one would stay until its request has been handled
            if self._gate.paused is not None:
                self._adjust_reading()
        if not self.is_queued:
            self.is_queued = True
            server.add_ready(self)

    def _answers_at_once(self, body: bytes) -> bool:
        """Answer a read without a turn and without opening it, if that changes nothing but the cost.

        Returns False, without any effect, if the connection, the server or the request is in any unusual state.
        """
        server = self._server
        requests = self._requests
        read_at_once = server.read_at_once
        transport = self._transport
        if read_at_once is None or transport is None or self.peer is None or server.busy:
            return False
        if self._bodies or requests.by_id or requests.late or not self.writable:
            return False
        if server.ready and server.has_bulk_ready():  # bulk callers get fewer turns only while they meet others
            return False
        try:
            read: Any = decode_request(body)
            if read.want:  # such as the get of a transaction: it needs a turn, which checks its rights
                return False
            if server.guard.checks_all:
                server.guard.check(self, read)
        except (ShardKVError, *UNDECODABLE):
            return False
        now = monotonic()
        wall = int(now * 1000.0 + EPOCH_MS)
        stale_frames = self._stale_frames
        if not (read.deadline_ms and 0 <= wall - (read.clock >> COUNTER_BITS) - stale_frames.lag_ms <= USUAL_MS):
            return False
        if read.id in requests.waiting or (reply := read_at_once(read)) is None:
            return False
        reply.clock = wall << COUNTER_BITS
        request_bytes, body = len(body), encode(reply)
        size = len(body)
        if size > LARGE_BYTES and server.memory.replies.is_short:
            return False
        self._received_at = stale_frames.on_time_at = now
        self._frames_taken += 1
        server.meter.record(self, read, request_bytes, reply, now, 0.0)
        if size > SMALL_REPLY_BYTES:
            self._send_large(transport, reply, body)
        else:
            server.answered += 1
            self._sent_bytes += size + HEADER_BYTES
            transport.write(size.to_bytes(HEADER_BYTES) + body)
        return True

    def _allow_large_frames(self) -> None:
        """Lift the limit of the hello, once the peer has rights."""
        if self.peer is not None and self._server.guard.rights_of(self.handshake) is not None:
            self._decoder.body_bytes_max = self.limits.frame_bytes_max

    # Requests

    def collect(self, batch: list[OpenRequest], now: float, wall: int) -> int:
        bodies, open_now, rows = self._bodies, self._requests.by_id, 0
        waiting = self._requests.waiting
        self.is_queued = True  # prevents `answer` from queueing this connection during the loop
        rows_max: float = ROWS_PER_TURN
        while bodies and rows < rows_max and self.writable and not (open_now and self._requests.at_limit(1)):
            body = bodies.popleft()
            try:
                request = decode_request(body)
                if self.peer is None:
                    self._accept_hello(request)
                    if request.clock:
                        self._stale_frames.late_ms(request.clock >> COUNTER_BITS, wall, now)
                    continue
                if request.id in open_now or request.id in self._requests.late or request.id in waiting:
                    raise RemoteProtocolError(f"Request id {request.id} is used twice at once.")
            except (RemoteProtocolError, AuthError, Overloaded, *UNDECODABLE) as error:
                self._reject_frame(body, error)
                self.is_queued = False
                return rows
            deadline, late_s = None, 0.0
            if request.deadline_ms is not None:
                allowed_s = min(request.deadline_ms, DEADLINE_MS_MAX) / 1000
                deadline = self._received_at + allowed_s
                sent_ms, stale_frames = request.clock >> COUNTER_BITS, self._stale_frames
                if 0 <= wall - sent_ms - stale_frames.lag_ms <= USUAL_MS:
                    stale_frames.on_time_at = now
                elif sent_ms:
                    late_s = stale_frames.late_ms(sent_ms, wall, now) / 1000
                    deadline = min(deadline, now + allowed_s - late_s)
                if allowed_s < HURRIED_BELOW_S:
                    self._server.waiting_room.note_short_timeout(self, request, now)
            opened = self._requests.start(self, request, len(body), deadline, late_s)
            self._frames_taken += 1
            if self.memory.frames:
                self._count_decoded(request)
                first_deadline = self._gate.deadlines.pop(request.id, None)
                if first_deadline is not None and deadline is not None:
                    opened.deadline = deadline = min(deadline, first_deadline)
            if type(request) is Call:
                rows += CALL_ROWS
                if request.op not in self._server.guard.open_operations and self._answers_call(opened, request, now):
                    continue
            else:
                rows += FRAME_ROWS + len(request.keys)  # type: ignore[union-attr]
            if rows >= rows_max and self.peer.role == "router" and (late_s or self._server.waiting_room.is_hurried):
                rows_max = inf  # other callers are behind this backlog, and can pass it only in the waiting room
            if self._server.busy or (deadline is not None and deadline <= now):
                refusal = self._refusal_reason(deadline, now)
                if refusal is not None:
                    self.fail(request.id, refusal)
                    continue
            if deadline is not None and self._server.keeps_margin:
                margin_s = allowed_s * ANSWER_MARGIN_SHARE
                opened.margin_s = margin_s = margin_s if margin_s < ANSWER_MARGIN_S else ANSWER_MARGIN_S
                opened.deadline = deadline - margin_s
            batch.append(opened)
        if self._postponed and self.writable:
            self._add_postponed(batch, now)
        self.is_bulk = self._requests.bytes > self._requests.bulk_bytes
        self.is_queued = rows >= rows_max and bool(bodies)
        if bodies or not self._reading or (len(open_now) > 1 and self._at_limit(1)):
            self._stale_frames.held_at = now
            self._adjust_reading()
        return rows if rows_max == ROWS_PER_TURN else ROWS_PER_TURN

    def _add_postponed(self, batch: list[OpenRequest], now: float) -> None:
        """Add them after the new requests, most of which are small. Those that have used a third of their time go
        first, or a steady flow of large requests would keep them waiting until their deadlines."""
        urgent, read_by = [], monotonic()
        for opened in self._take_postponed():
            if opened.deadline is not None and 2 * (read_by - opened.read_at) > opened.deadline - now:
                urgent.append(opened)
            else:
                batch.append(opened)
        batch[:0] = sorted(urgent, key=lambda each: -each.read_at)  # in an overload, the oldest would be late anyway

    def _count_decoded(self, request: Request) -> None:
        if (grant := self.memory.frames.get(request.id)) is None:
            return
        if grant is self.memory.arriving:
            self.memory.arriving = None
        if not isinstance(request, Call):
            grant.pool.resize(grant, grant.size + DECODED_ROW_BYTES * len(request.keys))

    def _adjust_reading(self) -> None:
        super()._adjust_reading()
        requests = self._requests
        if not (self._reading or requests.checks_for_stall or self.has_priority) and requests.at_limit(2):
            requests.start_stall_check()
            self._server.loop.call_later(STALL_S, self._check_for_stall)

    def _check_for_stall(self) -> None:
        self._requests.set_aside_if_stalled()
        if not self.closed:
            self.resume()

    def _reject_frame(self, body: bytes, error: Exception) -> None:
        if self.peer is None and body.startswith(VERSION_1_START):
            error = _Version1Refused(
                f"This {self._server.me().role} does not speak protocol version 1.",
                hint="Upgrade the client. To upgrade a cluster, run `shardkv cluster down`, then `up`.",
            )
        self._reject_peer(error if isinstance(error, ProtocolError | AuthError | Overloaded) else malformed(error))

    def _accept_hello(self, request: Request) -> None:
        hello, answer = self.handshake.accept(request)
        if not self._server.admit(self, hello):
            raise self._no_room()
        self.peer = hello
        if hello.name == WEB_PROCESS:
            self.number = WEB_CALLER
        self._allow_large_frames()
        self._requests.set_limits(client=hello.role == "client", ordered=hello.ordered)
        if self._server.reserves_replies:
            self._requests.ignore_reply_sizes()
        self._requests.are_forwarded = self._server.me().role == "router"
        can_wait = hello.has_other_routers and not hello.is_hurried
        if can_wait and self._server.hello_delay_s and self.handshake.link.host:
            self._server.loop.call_later(self._server.hello_delay_s, self._send, Answer(request.id, 0, answer))
        else:  # on a Unix socket, the client has waited for the hello over TCP already
            self._send(Answer(request.id, 0, answer))

    def _answers_call(self, opened: OpenRequest, call: Call, now: float) -> bool:
        """Answer an operation of the connection itself, or a forbidden one. Returns False if it is for the service."""
        server = self._server
        try:
            if not HELLO <= call.op <= AUTH:
                server.guard.check(self, call)
                if call.op == DIAL:
                    server.reply_later(opened, answer_dial(server.me(), Dial.decode(call.payload)))
                    return True
                if call.op == OWN_SLOW:
                    self.reply(call.id, [*server.meter.slow_log.requests])
                    return True
                if call.op != ACCESS_STATE:
                    return False
                server.reply_later(opened, server.guard.state(AccessState.decode(call.payload).revision))
            elif call.op == AUTH:
                server.reply_later(opened, server.guard.log_in(self.handshake, Login.decode(call.payload)))
            elif call.op == HELLO:
                self._continue_hello(call)
            elif call.op == CONTEXT:  # never refused, because the next requests on this connection need it
                self._register(Context.decode(call.payload))
                self.reply(call.id, None)
            elif server.guard.checks_all and (denial := server.guard.refusal_of(self.handshake)):
                raise denial
            elif (refusal := self._refusal_reason(opened.deadline, now)) is not None:
                raise refusal
            else:  # PING. That of a metadata process is for the status of the cluster.
                is_meta = self.peer is not None and self.peer.role == "meta" and self.handshake.trusted
                self.reply(call.id, server.meter.pressure() if is_meta else None)
        except ShardKVError as error:
            self.fail(call.id, error)
        return True

    def _continue_hello(self, call: Call) -> None:
        hello = Hello.decode(call.payload)
        if hello.challenge is None and hello.proof is None:
            self._reject_peer(RemoteProtocolError("A connection may send only one hello."))
        else:
            self.reply(call.id, self.handshake.check_secret(hello))
            self._server.admit(self, self.peer or hello)

    def _register(self, context: Context) -> None:
        limit = CONTEXTS_MAX if self._server.guard.rights_of(self.handshake) else CONTEXTS_BEFORE_LOGIN_MAX
        if len(self.contexts) >= limit and context.ctx not in self.contexts:
            raise Overloaded(f"A connection may register {limit} contexts.")
        self.contexts[context.ctx] = context

    # Replies

    def answer(self, reply: Any) -> None:
        """Set the clock of a reply, and send it if the request with its id is still open.

        If the reply cannot be encoded, this raises the exception of msgspec, and the request stays open.
        """
        reply.clock = time_ns() // 1_000_000 << COUNTER_BITS
        body = encode(reply)
        size, transport = len(body), self._transport
        if not self.writable and self._drops_for_now(reply, size):
            return
        if self.memory.frames or self.memory.replies:
            self.memory.release(reply.id)
        if not self._requests.finish(reply, size) or transport is None:
            return
        if size > SMALL_REPLY_BYTES or not self.writable:
            self._send_large(transport, reply, body)
        else:
            self._server.answered += 1
            self._sent_bytes += size + HEADER_BYTES
            data = size.to_bytes(HEADER_BYTES, "big") + body
            if self._requests.by_id:
                if not self._outbox:
                    self._server.tick.defer(self._flush)
                self._outbox.append(data)
            elif self._outbox:
                self._outbox.append(data)
                self._flush()
            else:
                transport.write(data)
        if (self._bodies or not self._reading) and not self.is_queued:
            self.is_queued = True
            self._server.add_ready(self)

    def _drops_for_now(self, reply: Any, size: int) -> bool:
        """Let a forwarded read run again later, if its reply would be too much for the peer. Returns whether it does.

        A router learns the size of a reply only when a node has sent it.
        """
        opened, transport = self._requests.by_id.get(reply.id), self._transport
        if opened is None or transport is None or not self._requests.are_forwarded or size <= LARGE_BYTES:
            return False
        if transport.get_write_buffer_size() <= self.limits.output_bytes_max:
            return False
        if type(request := opened.request) is Read:
            may_repeat = not (request.apart and type(reply) is Values and reply.places is not None)  # some were sent
        else:
            may_repeat = work_of(request) == "scans" and not changes_data(request)
        if may_repeat:
            self._requests.count_partial_reply(size)
        return may_repeat and opened.wait_for_reader()

    def answer_some(self, reply: Values | Written) -> None:
        if reply.id in self._requests.by_id:
            sent_before = self._sent_bytes
            self._send(reply)
            self._requests.count_partial_reply(self._sent_bytes - sent_before)
            if reply.problems:
                self._server.meter.count_errors(reply, self.limits.operations_max)

    def _send_last_error(self, error: ShardKVError) -> None:
        if isinstance(error, _Version1Refused) and self._transport is not None:
            write_frame(self._transport, encode([0, [[0, 1, [error.code, error.message, {}, error.hint]]]]))
        else:
            self._send(refused(0, 0, error))

    def _send(self, reply: Any) -> None:
        if self._transport is not None:
            reply.clock = time_ns() // 1_000_000 << COUNTER_BITS
            self._send_large(self._transport, reply, encode(reply))

    def _send_large(self, transport: asyncio.Transport, reply: Any, body: bytes) -> None:
        """Send a reply of any size. Abort the connection if the peer leaves too much unread."""
        if len(body) > self.limits.frame_bytes_max and isinstance(reply, Written):
            for one in reply.problems:  # the outcome must be reported; the details only repeat data of the request
                one.detail = {}
            body = encode(reply)
        size = len(body)
        if size > self.limits.frame_bytes_max:
            message = f"The reply is {size} bytes long; a frame holds {self.limits.frame_bytes_max}."
            hint = "Request fewer keys at once. If one value is this large, start the servers with higher [limits]."
            body = encode(refused(reply.id, reply.clock, BatchTooLarge(message, hint=hint)))
        self._server.answered += 1
        self._sent_bytes += len(body) + HEADER_BYTES
        if size > LARGE_BYTES:
            transport = self._transport_for_large(transport, size)
        write_frame(transport, body)
        if size > LARGE_BYTES:
            self.memory.count_sent(len(body))
        unread_max = self.limits.output_bytes_max + self.limits.frame_bytes_max
        if not self.writable and transport.get_write_buffer_size() > unread_max:
            self.abort("slow_reader_closed")
