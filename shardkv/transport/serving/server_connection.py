"""An accepted connection, whatever its protocol: what services see of it, and the limits and timeouts of its peer.

Invariants: a peer that violates the protocol gets one error, then the connection is closed; while there are too many
unanswered requests or unread replies, no more requests are started, so memory is bounded.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from operator import attrgetter
from time import monotonic
from typing import Any, cast

from xxhash import xxh3_64_intdigest

from shardkv.base.spill import PIECE_BYTES, SpillSpace
from shardkv.errors import (
    DeadlineExceeded,
    Draining,
    Overloaded,
    RemoteProtocolError,
    ShardKVError,
)
from shardkv.limits import Limits, for_redis_transactions
from shardkv.transport.outbox import LINGERING_MAX, LingeringClose, set_socket_options, undelivered_bytes
from shardkv.transport.serving.admission.connection_memory import ConnectionMemory
from shardkv.transport.serving.admission.load_limits import ConnectionLoad, StallDetector
from shardkv.transport.serving.admission.memory_budget import MemoryGrant
from shardkv.transport.serving.admission.open_request import OpenRequestOf
from shardkv.transport.serving.admission.open_requests import OpenRequests
from shardkv.transport.serving.admission.reply_queue import ReplyQueue
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.client_list import ClientList
from shardkv.transport.serving.meter import operation_name
from shardkv.transport.serving.probe import probe_response
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.transport.serving.server_view import ServerView
from shardkv.wire.clients import WEB_CALLER, ClientLabel, ClientPart, OpenCall, shown_range
from shardkv.wire.frames import (
    Answer,
    Call,
    Request,
    Values,
    Written,
    encode,
    refused,
)
from shardkv.wire.messages import Context, Hello
from shardkv.wire.operations import range_of, work_of

ROWS_PER_TURN = 1024
"""Number of rows after which a connection's frames wait until the other connections had their turn."""
HEAVY_REQUESTS = 16
"""Number of unanswered requests above which a caller is heavy."""
DEADLINE_MS_MAX = 24 * 3600 * 1000
"""Maximum deadline. A longer one is reduced to this."""


class ServerConnection(asyncio.Protocol, ABC):
    """An accepted connection. A subclass for each protocol turns received bytes into requests, and replies into bytes.

    `peer` is None until the peer has introduced itself.

    CPython gives an instance with more than 29 attributes a separate dict, which makes each access slower.
    """

    handshake: ServerHandshake
    has_priority = False
    """Whether it goes first in a turn, and is exempt from overload and draining. A node sets it for the connections
    that replicate its writes: otherwise waiting clients would block what they are waiting for."""
    peer_retries = True
    """Whether its peer repeats what is refused or lost, with the same write id."""
    has_watched = False
    """Whether it has sent a WATCH to a router. One that cannot be served is answered at once, so it is rarely open."""

    def __init__(self, server: ServerView) -> None:
        self._server = server
        self.limits = limits = server.limits
        self.number = next(server.connection_numbers)
        """Identifies the caller to the nodes of a router."""
        self._transport: asyncio.Transport | None = None
        self._bodies: deque[bytes] = deque()
        """Received data that is not processed yet, such as the bodies of frames."""
        self.is_queued = False
        """Whether it is in the server's ready queue, or will be added if frames are left."""
        self.is_bulk = False
        """Whether it is a client that had more than BULK_BYTES of unanswered requests after its last turn."""
        self._requests: OpenRequests[ServerConnection] = OpenRequests(limits, server.meter.record)
        self.memory: ConnectionMemory = ConnectionMemory(self, server.memory, server.title, server.meter.refused)
        self._postponed: list[OpenRequest] = []
        """Open requests that are passed to the service again once the peer has read its replies."""
        self._outbox: list[bytes] = []
        """Small replies that are sent together: when no request is open any more, or at the end of the tick."""
        self._reading = True
        self.writable = True
        """Whether the peer reads its replies. While it does not, requests with large replies `wait_for_reader`."""
        self._frames_taken = 0
        self._sent_bytes = 0
        self.contexts: dict[int, Context] = {}
        """Contexts that the peer registered, by number."""
        self._received_at = self._connected_at = now = server.loop.time()
        self._stall_detector = StallDetector(now)
        self.peer: Hello | None = None

    # Defined by each protocol

    @abstractmethod
    def collect(self, batch: list[OpenRequest], now: float, wall: int) -> int:
        """Add received requests to `batch`, up to the limits and ROWS_PER_TURN. Returns their cost in rows.

        Leaves `is_queued` set if it needs another turn. `wall`: the clock of frames, in milliseconds.
        """

    @abstractmethod
    def answer(self, reply: Any) -> None:
        """Send a reply if the request with its id is still open."""

    @abstractmethod
    def answer_some(self, reply: Values | Written) -> None:
        """Answer some rows of a request. The others are answered later."""

    @abstractmethod
    def _send_last_error(self, error: ShardKVError) -> None:
        """Tell the peer why the connection is about to be closed."""

    @property
    @abstractmethod
    def unfinished_bytes(self) -> int:
        """Number of bytes received of an incomplete request."""

    # Used by services

    @property
    def in_flight(self) -> int:
        """Number of unanswered requests, plus 1 if there are unsent replies."""
        unsent = self._transport is not None and self._transport.get_write_buffer_size() > 0
        return len(self._bodies) + len(self._requests.by_id) + unsent

    @property
    def closed(self) -> bool:
        return self._transport is None

    @property
    def socket(self) -> Any:
        """The socket of the connection. None: it is closed."""
        return None if self._transport is None else self._transport.get_extra_info("socket")

    @property
    def clients(self) -> ClientList:
        return self._server.clients

    @property
    def is_heavy(self) -> bool:
        """Whether it has so much unanswered that other callers must not share its turns."""
        return self.is_bulk or len(self._requests.by_id) > HEAVY_REQUESTS

    def reply(self, request_id: int, payload: Any) -> None:
        """Answer a call. `payload`: a message, a Raw, or any value that msgpack can encode."""
        self.answer(Answer(request_id, 0, payload))

    def fail(self, request_id: int, error: ShardKVError) -> None:
        """Answer a request with an error."""
        error.__traceback__ = None  # it is often in a cycle, which would keep the request until the next collection
        self.answer(refused(request_id, 0, error))

    def postpone(self, opened: OpenRequest) -> None:
        """Pass a request that has had no effect to the service again, as soon as the peer has read its replies."""
        opened.wait(lambda: opened.fail(DeadlineExceeded("The deadline passed while earlier replies were unread.")))
        self._postponed.append(opened)
        if self.writable:
            self.resume()

    def _take_postponed(self) -> list[OpenRequest]:
        postponed, self._postponed = self._postponed, []
        return [opened for opened in postponed if opened.resume()]

    def may_stall(self, request_id: int) -> bool:
        """Set the memory of a request aside that waits for a stalled shard or node, or for a lock.

        False: too much waits like that. Refuse it if possible, since it would take the memory of other calls.
        """
        grant = self.memory.frames.get(request_id) or self.memory.replies.get(request_id)
        return grant is None or grant.pool.may_stall(grant)

    def make_way(self, opened: OpenRequest) -> None:
        """Free the slot of a request that waits, and the memory for its reply. There may be pings behind it."""
        self.memory.empty_reply(opened.request.id)  # it keeps its invitation, or the pool would invite all that wait
        was_at_limit = not self._reading and self._requests.at_limit(2)
        self._requests.set_aside(opened)
        if was_at_limit and not self._requests.at_limit(2):
            self._server.loop.call_soon(self.resume)

    def return_to_slot(self, opened: OpenRequest) -> None:
        self._requests.return_to_slot(opened)

    def return_to_waiting_room(self, opened: OpenRequest, stage: Stage) -> None:
        self._server.waiting_room.take_back(opened, stage)

    def renew_deadline(self, request: Request, timeout_s: float) -> float | None:
        """Restart the timeout of a request that has only waited for its turn, if that timeout is ours.

        Returns its new deadline. None: it keeps the old one.
        """
        if self.peer_retries or self.closed or self._server.draining or request.id not in self._requests.by_id:
            return None
        deadline = self._server.loop.time() + timeout_s
        self.set_deadline(request, deadline)
        return deadline

    def is_unanswered(self, request_id: int) -> bool:
        return request_id in self._requests.by_id or request_id in self._requests.waiting

    def set_deadline(self, request: Request, deadline: float | None) -> None:
        """Change the time at which an open request is answered with a timeout."""
        if (opened := self._requests.by_id.get(request.id)) is not None:
            opened.deadline = deadline

    def let_wait(self, request_id: int) -> None:
        """Exempt a call from its deadline and from the limits on requests in flight. See `WaitingCalls`."""
        self._requests.let_wait(request_id)
        self.resume()

    def _flush(self) -> None:
        """Send the small replies collected in this tick."""
        if self._outbox and self._transport is not None:
            self._transport.write(b"".join(self._outbox))
        self._outbox.clear()

    def close(self) -> None:
        """Send the remaining replies and close the connection."""
        self._flush()
        if self._transport is not None:
            self._transport.close()

    def send_away(self, reason: ShardKVError) -> None:
        """Close the connection, so that its peer continues on another one. Its open requests report the reason."""
        transport = self._transport
        if transport is not None and not transport.is_closing():
            self._flush()
            # A client drops a reply that it reads together with this error, and a refusal would become unknown.
            if self._requests.by_id or self._requests.waiting:
                self._send_last_error(reason)
            self._close_after_reply(transport)

    def is_stuck(self, waited_s: float, left_s: float) -> bool:
        """Return whether a request has been open for `waited_s`, and has `left_s` until its deadline for a retry."""
        started_by, ends_after = monotonic() - waited_s, self._server.loop.time() + left_s
        return any(
            each.deadline is not None and each.deadline >= ends_after and each.read_at <= started_by
            for each in self._requests.by_id.values()
        )

    @property
    def age_s(self) -> float:
        return self._server.loop.time() - self._connected_at

    def hand_over(self, successor: ServerConnection, first: bytes | ShardKVError) -> None:
        """Let `successor` serve the peer from now on. `first`: the data received so far, or why to refuse the peer."""
        transport, self._transport = self._transport, None
        if transport is None:
            return
        self._server.forget(self)
        if not self._reading:
            transport.resume_reading()
        transport.set_protocol(successor)
        successor.handshake = self.handshake
        successor._attach(transport)
        if not isinstance(first, bytes):
            successor._reject_peer(first)
        elif successor.peer is None or self._server.admit(successor, successor.peer):  # text protocols have no hello
            successor.data_received(first)
        else:
            successor._reject_peer(self._no_room())

    # For the list of clients, and the slow log

    @property
    def client(self) -> ClientLabel | None:
        """Who its peer is. None: a process of the cluster, or it has not said yet."""
        is_client = self.peer is not None and (self.peer.role == "client" or self.handshake.user)
        return self.handshake.label() if is_client else None

    def describe(self, label: ClientLabel) -> ClientPart:
        """Return its part of its client."""
        part, now = ClientPart.of(label), self._server.loop.time()
        status = part.status
        status.age_s, status.connections, status.oldest_call = now - self._connected_at, 1, self._oldest_call()
        status.calls_s, status.rows_s, status.bytes_s = self.handshake.usage.rates(now, self._sent_bytes)
        part.watched = {xxh3_64_intdigest(encode(each)) for each in self._watched()}
        return part

    def _oldest_call(self) -> OpenCall | None:
        calls = (each for each in self._requests.by_id.values() if work_of(each.request) is not None)
        if (opened := min(calls, key=attrgetter("read_at"), default=None)) is None:
            return None
        return OpenCall(operation_name(opened.request), monotonic() - opened.read_at, *self.keys_of(opened.request))

    def _watched(self) -> Iterator[object]:
        return map(self.keys_of, self._requests.waiting.values())

    @property
    def transaction_limits(self) -> Limits:
        """The limits for the commits and claims of its peer. A router passes on those of Redis clients."""
        is_router = self.peer is not None and self.peer.role == "router"
        return for_redis_transactions(self.limits) if is_router else self.limits

    def keys_of(self, request: Request) -> tuple[str, bytes | None, bytes | None]:
        """Return the keyspace and the range of a client's request, as far as they are valid."""
        try:
            keyspace, keys = self._server.guard.keyspace_of(self, request), range_of(request, self.limits)
        except ShardKVError:
            return "", None, None
        return (keyspace, *shown_range(*keys)) if keyspace and keys else (keyspace, None, None)

    def sender_of(self, request: Request) -> tuple[ServerConnection, Request]:
        """Return a connection that waits for an open request, and its part of that request."""
        return self, request

    def is_for_status_page(self, request: Request) -> bool:
        """Return whether a request is from the web process, directly or through a router."""
        if self.peer is not None and self.peer.role == "router":
            return type(request) is Call and request.ctx == WEB_CALLER and self.handshake.trusted
        return self.number == WEB_CALLER and self.handshake.trusted

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.handshake = ServerHandshake(self._server, transport)
        has_room = self._server.make_room()
        self._attach(transport)
        if not has_room:
            self._reject_peer(self._no_room())

    def _no_room(self) -> Overloaded:
        return Overloaded(f"This process already has {self.limits.connections_max} connections, its limit.")

    def _attach(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        set_socket_options(transport)
        self._transport.set_write_buffer_limits(high=self._high_bytes)
        self._server.connections.add(self)
        self._server.newcomers[self] = None

    @property
    def _high_bytes(self) -> int:
        """Size of the unread replies at which it stops being `writable`."""
        return min(self.limits.output_bytes_max, self.memory.reply_pool.limit) // 4

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._server.forget(self)
        self._bodies.clear()
        self._requests.clear()
        self._take_postponed()
        self._requests.waiting.clear()
        self.memory.close()
        self._server.on_closed(self)

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self.resume()

    # Slow peers

    def _transport_for_large(self, transport: asyncio.Transport, size: int) -> asyncio.Transport:
        """Return the transport for a large reply: a `ReplyQueue`, if it may have to be spilled."""
        if self.memory.reply_pool.spill_space is None or self.has_priority or isinstance(transport, ReplyQueue):
            return transport
        if transport.is_closing() or size + transport.get_write_buffer_size() <= 2 * PIECE_BYTES:
            return transport
        self._transport = ReplyQueue(
            transport, self, self._on_queue_ended, high_bytes=self._high_bytes, is_paused=not self.writable
        )
        return self._transport

    def _on_queue_ended(self, transport: asyncio.Transport) -> None:
        self._transport = transport

    def spill_unread(self, space: SpillSpace) -> bool:
        """Move the unread replies to a file. Returns whether it did."""
        return isinstance(self._transport, ReplyQueue) and self._transport.spill(space)

    def spill_arriving(self, grant: MemoryGrant, space: SpillSpace) -> None:
        """Receive the rest of a request into a file and release its grant, if its protocol can."""

    # Limits and timeouts

    def _refusal_reason(self, deadline: float | None, now: float) -> ShardKVError | None:
        """Return the reason for refusing a request; None: it is accepted."""
        if self.has_priority:
            return None
        server = self._server
        if server.admission.is_overloaded and self is not server.finishing:
            refusal = server.admission.refusal_of(self.load())
            if refusal is not None:
                return refusal
        if deadline is not None and deadline <= now:
            return DeadlineExceeded("The deadline passed before the request was started.")
        if server.draining:
            return Draining("This process is shutting down.", hint="Retry; another one takes over.")
        return None

    def _reject_peer(self, error: ShardKVError) -> None:
        """Send an error to a peer that violates the protocol or a limit, and close the connection."""
        self._server.refusals.add(f"peer_refused code={error.code}", self.handshake.link.host, reason=error.message)
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        self._flush()
        self._send_last_error(error)
        self._close_after_reply(transport)

    def _answer_probe(self) -> None:
        transport = self._transport
        if transport is not None and not transport.is_closing():
            transport.write(probe_response(self._server.unready()))
            self._close_after_reply(transport)

    def _close_after_reply(self, transport: asyncio.Transport) -> None:
        lingering = self._server.lingering
        if len(lingering) >= LINGERING_MAX or transport.is_closing():
            transport.close()
            return
        if not self._reading:
            transport.resume_reading()
        LingeringClose(transport, lingering)
        self.connection_lost(None)

    def _at_limit(self, scale: int) -> bool:
        """Return whether a limit on open requests or replies is reached. With `scale` 2: half of a limit."""
        return not self.writable or self._requests.at_limit(scale)

    def _adjust_reading(self) -> None:
        """Stop reading from a peer that is at a limit; resume when it is below half of all limits."""
        if self._transport is None or self._transport.is_closing():
            return
        busy = self._bodies or (self._server.admission.is_overloaded and not self.has_priority and self._over_budget())
        busy = busy or self._waits_for_memory
        if self._reading and (busy or self._at_limit(1)):
            self._reading = False
            self._transport.pause_reading()
        elif not self._reading and not busy and not self._at_limit(2):
            self._reading = True
            self._transport.resume_reading()

    def _over_budget(self) -> bool:
        """Return whether the rest of an incomplete frame must wait because the peer is over its fair share."""
        server = self._server
        if self.memory.arriving is not None and not server.admission.is_over_bytes_limit:
            return False
        return self.unfinished_bytes > 0 and self is not server.finishing and server.admission.over_share(self.load())

    @property
    def _waits_for_memory(self) -> bool:
        """Whether it reads nothing until there is memory for the request that its peer is sending."""
        return False

    @property
    def can_finish_frame(self) -> bool:
        return self.unfinished_bytes > 0 and not self._waits_for_memory

    @property
    def arrived_bytes(self) -> int | None:
        """A number that grows as its peer sends a request. None: the rest does not depend on the peer."""
        return self.unfinished_bytes if self._reading or not self.writable else None

    @property
    def unread_bytes(self) -> int:
        """Size of the unread replies in memory."""
        transport = self._transport
        if transport is None:
            return 0
        return transport.get_write_buffer_size() - (transport.spilled_bytes if type(transport) is ReplyQueue else 0)

    @property
    def read_bytes(self) -> int:
        """How much of all replies has reached the peer."""
        if self._transport is None:
            return self._sent_bytes
        return self._sent_bytes - self._transport.get_write_buffer_size() - undelivered_bytes(self._transport)

    def resume(self) -> None:
        """Continue after the process was overloaded, or after the peer has read its replies."""
        if (self._bodies or self._postponed) and not self.is_queued:
            self.is_queued = True
            self._server.add_ready(self)
        elif not self._reading:
            self._adjust_reading()

    def load(self) -> ConnectionLoad:
        """Return the current load of this connection."""
        unread = self.unread_bytes
        held = self._requests.bytes + self.unfinished_bytes + unread + sum(map(len, self._bodies))
        return ConnectionLoad(
            len(self._requests.by_id) + len(self._bodies), max(0, held - self.memory.spilled_bytes), unread
        )

    def abort(self, event: str) -> None:
        """Close the connection immediately; unsent replies are lost. `event`: the name to log."""
        self._server.refusals.add(event, self.handshake.link.host, peer=self.peer.name if self.peer else "")
        self.drop()

    def drop(self) -> None:
        """Like `abort`, without a line in the log."""
        if self._transport is not None:
            self._transport.abort()

    @property
    def _may_stay_idle(self) -> bool:
        """Whether `idle_timeout_ms` does not apply."""
        return bool(self._requests.waiting)

    def _is_hello_late(self, now: float) -> bool:
        """The pauses of this process do not count, since the hello may be waiting in the socket."""
        waited_s = now - self._connected_at
        late_s = waited_s - self.limits.hello_timeout_ms / 1000
        return late_s > 0 and late_s > self._server.meter.paused_s(waited_s)

    def sweep(self, now: float) -> None:
        """Close the connection if its peer stalls or is idle, and answer requests past their deadline.

        The server calls this about once per second.
        """
        if self._transport is None:
            return
        self.memory.measure_unread()
        self.handshake.usage.advance(now, self._sent_bytes)
        limits, stalls = self.limits, self._stall_detector
        unread = self._transport.get_write_buffer_size()
        unfinished = self.unfinished_bytes > 0 and self._reading
        stalls.update(now, self._frames_taken, self._sent_bytes - unread, unfinished=unfinished, unread=unread > 0)
        if (now - stalls.read_progress_at) * 1000 > limits.output_timeout_ms:
            self.abort("stuck_reader_closed")
        elif self._transport.is_closing():
            return
        elif self.peer is None and self._is_hello_late(now):
            self._reject_peer(RemoteProtocolError(f"No hello came within {limits.hello_timeout_ms} ms."))
        elif (now - stalls.send_progress_at) * 1000 > limits.frame_timeout_ms:
            self._reject_peer(RemoteProtocolError(f"A frame was not complete within {limits.frame_timeout_ms} ms."))
        elif (
            not self._requests.by_id
            and (now - self._received_at) * 1000 > limits.idle_timeout_ms
            and not self._may_stay_idle
        ):
            self.close()
        elif not self._requests.by_id:
            self._requests.clear()  # a dict never shrinks, and there may be thousands of idle connections
        for request_id, error in self._requests.expired(now):
            self.fail(request_id, error)
            self._requests.late.add(request_id)


OpenRequest = OpenRequestOf[ServerConnection]
"""What a service gets for each request."""
