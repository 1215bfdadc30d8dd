"""A blocking connection to a router or node. Replies are matched to requests by id.

Invariants: one thread uses it at a time; after any failure `usable` is False and the connection must be closed, so a
late reply can never answer another request. An outcome reports reliably whether its request may have arrived: a frame
that the kernel did not take completely was not received.
"""

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate
from typing import Any, cast

import msgspec

from shardkv.base import system
from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.client.blocking.sockets import ReceiveBuffer, open_socket
from shardkv.client.core.connecting import CTX, deadline_to_send_ms
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.errors import BatchTooLarge, FrameTooLarge, RouterUnavailable, ShardKVError
from shardkv.limits import KIB, Limits, adopt_limits
from shardkv.transport.address import (
    Address,
    end_of,
    format_address,
    is_tcp,
    link_to,
)
from shardkv.wire.frames import (
    HEADER_BYTES,
    UNDECODABLE,
    Call,
    RawAnswer,
    Refused,
    Reply,
    Request,
    decode_reply,
    encode,
    encode_frame,
    malformed,
    payload_of,
    reply_too_large,
)
from shardkv.wire.hello import Exchange, Identity, LinkInfo, OnHello, authenticate, greet
from shardkv.wire.messages import NOTHING, Context, Hello, Op, raw
lazy from shardkv.client.blocking.tls_socket import TlsSocket

SILENCE_BEFORE_PING_S = 0.4
"""Silence of a replaceable peer before it is pinged, and then again before the connection is closed."""
SLOW_FOR_S = 3.0
"""A peer counts as slow for this long after it has answered a ping, but not the request."""
SOCKET_TIMEOUT_S = 1.0
"""Time allowed for the handshake on a Unix socket, after the one over TCP succeeded."""
TIMEOUT_SHARE = 0.01
"""The socket timeout is updated only if it is off by more than this share: each update costs a system call."""
KERNEL_WAIT_S = 0.01
"""Maximum timeout of a send or receive in the kernel. It starts again whenever the process gets a signal, or is stopped
and continued. So `poll`, which keeps its deadline, does the rest of a longer wait."""
POLL_S_MAX = 24 * 3600
"""`poll` takes milliseconds in 31 bits, and timeouts may be longer."""
TIMERS_CHECK_INTERVAL_S = 1.0
"""How often to check whether the process has interval timers, whose signals interrupt system calls."""
JOINED_BYTES_MAX = 64 * KIB
"""Maximum part of a body that is copied behind the header, so that a small frame takes one system call."""
PING_ID = 1
"""Request id of pings. Only the handshake used it before, so no other request can take the reply."""


class BlockingConnection:
    """A connection from `open`: connected, with its keyspace registered."""

    address: Address
    """The address passed to `open`."""
    hello: Hello
    """The hello of the peer."""

    def __init__(self, sock: socket.socket, label: str, limits: Limits, tls: TlsSocket | None = None) -> None:
        self.label = label
        self.usable = True
        self.counted = True
        """Whether it counts towards the size of its pool, which then takes it back. False for extra connections."""
        self.replaceable = False
        """Whether another process could answer instead of the peer. A silent peer is then not waited for."""
        self.slow_patience = 1
        """A peer that was just slow may be silent this many times as long."""
        self._slow_until = 0.0
        self._silent_since = 0.0
        self.shares_port = False
        """Whether other processes listen on the same port as the peer."""
        self.silent = False
        """Whether the connection was closed because the peer was silent."""
        self.has_missed_socket = False
        """Whether it uses TCP only because the peer was too slow on its Unix socket. It lacks an owner's rights."""
        self._pinged = False
        """Whether nothing was received since the last ping, or since a send was blocked for as long."""
        self._sock = sock
        self._tls = tls
        sock.settimeout(None)  # the kernel enforces timeouts: any other way takes more system calls
        self._kernel_timeouts = system.has_kernel_timeouts(sock)
        """Whether the kernel times out the calls of the socket. If not, the socket object does."""
        self._timeout_s = 0.0
        self._polls = False
        """Whether to wait with `poll`: signals may interrupt system calls, which then restart their timeout."""
        self._check_timers_at = 0.0
        self._steady_until = 0.0
        """Until this time (monotonic), `request_small` needs no new timeout and no check of the timers."""
        self._limits = limits
        self._inbox = ReceiveBuffer(limits.frame_bytes_max)
        self._next_id = 1
        self.used_at = time.monotonic()
        """Time (monotonic) of the last received data."""
        self._peer_error: ShardKVError | None = None
        self._first_id, self._sent_bytes = 0, 0
        self._frame_ends: list[int] = []
        self._failure: OSError | ShardKVError | None = None
        """State of the current exchange: first request id, bytes sent, end offset of each request, and error."""

    @classmethod
    def open(
        cls,
        address: Address,
        *,
        me: Identity,
        keyspace: str,
        limits: Limits,
        deadline: float,
        expected: Identity | None = None,
        on_hello: OnHello | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> BlockingConnection:
        """Connect and complete the handshake before `deadline` (monotonic). Raises OSError, ShardKVError.

        `expected`: the node that must answer; default: any router. If a process of the same user on this machine
        announces a Unix socket, the connection uses that. `on_hello` runs when the process has first answered.
        `is_wanted`: see `TlsSocket.shake`.
        """
        who = f"{expected.role} {expected.name}" if expected is not None else "router"
        label = f"{who} at {format_address(*address)}"
        connection, hello = cls._greet(address, label, limits, me, expected, deadline, is_wanted, on_hello)
        try:
            if hello.socket is not None:
                # Outside its container, the path may be another's. A new node has no cluster yet.
                me = replace(me, cluster_id=hello.cluster_id or me.cluster_id)
                over_tcp, started = connection, time.monotonic()
                socket_deadline = min(deadline, started + SOCKET_TIMEOUT_S)
                # Without rights over TCP, a slow answer on the socket must be retried, not reported as a denial.
                with suppress(OSError, OSError if hello.needs else ShardKVError):
                    connection, hello = cls._greet((hello.socket, 0), label, limits, me, expected, socket_deadline)
                    over_tcp.close()
                over_tcp.has_missed_socket = time.monotonic() >= (started + socket_deadline) / 2
            connection._run(authenticate(me, hello, connection.link), deadline)
            connection.call(Op.CONTEXT, Context(CTX, keyspace, None, None), deadline)
        except BaseException:
            connection.close()
            raise
        adopt_limits(limits, hello.limits)
        connection._inbox.body_bytes_max = limits.frame_bytes_max
        connection.address = address
        connection.hello = hello
        connection.shares_port = hello.shares_port
        return connection

    @classmethod
    def _greet(
        cls,
        address: Address,
        label: str,
        limits: Limits,
        me: Identity,
        expected: Identity | None,
        deadline: float,
        is_wanted: Callable[[], bool] = lambda: True,
        on_hello: OnHello | None = None,
    ) -> tuple[BlockingConnection, Hello]:
        """Connect and exchange hellos. Returns the connection and the peer's hello. Raises OSError, ShardKVError."""
        stream = me.tls and me.tls.connect(address[0], is_entry=expected is None)
        sock, tls = open_socket(address, stream, deadline, is_wanted)
        try:
            connection = cls(sock, label, limits, tls)
            connection._next_id = 0
            return connection, connection._run(greet(me, expected, end_of(sock.getsockname()), on_hello), deadline)
        except BaseException:
            sock.close()
            raise

    def _run(self, exchange: Exchange, deadline: float) -> Hello:
        """Run a part of the handshake."""
        answer: Any = None
        try:
            while True:
                answer = self.call(*exchange.send(answer), deadline)
        except StopIteration as end:
            return cast(Hello, end.value)

    @property
    def link(self) -> LinkInfo:
        if not is_tcp(self._sock):
            return LinkInfo()
        return link_to(self._sock.getpeername(), self._tls.fingerprint if self._tls else None)

    @property
    def socket_path(self) -> str:
        """The path of the peer's Unix socket; empty over TCP."""
        with suppress(OSError):
            return "" if is_tcp(self._sock) else str(self._sock.getpeername())
        return ""

    def close(self) -> None:
        self.usable = False
        self._sock.close()

    @property
    def closed(self) -> bool:
        return self._sock.fileno() < 0

    def quiet(self) -> bool:
        """Return whether nothing was received while idle. Any data would be an error or the end of the connection."""
        try:
            return self.usable and not system.wait_ready([self._sock.fileno()], 0)
        except OSError:
            return False

    def request(self, request: Request, deadline: float) -> Outcome:
        """Send a request and wait for its outcome. Failures of the peer or connection are outcomes, not exceptions."""
        handed_over, size = False, 0
        try:
            body, request_id = self._encode(request, deadline)
            size = HEADER_BYTES + len(body)
            start = len(body).to_bytes(HEADER_BYTES, "big") + body[:JOINED_BYTES_MAX]
            try:
                sent = 0 if self._polls else (self._tls or self._sock).send(start)
            except BlockingIOError, TimeoutError:  # the kernel took nothing until the timeout
                sent = 0
            while sent < size:
                sent += self._send(_unsent(start, body, size - sent), deadline)
            handed_over = True
            outcomes: dict[int, Reply] = {}
            while not outcomes:
                self._receive(request_id, outcomes, deadline)
        except (OSError, ShardKVError) as error:
            self.usable = False
            return self._without_answer(error, size, handed_over=handed_over)
        except BaseException:
            self.usable = False
            raise
        return outcomes[request_id]

    def request_small(self, request: Request, deadline: float) -> Outcome:
        """Like `request`, but in one step while nothing about the socket has to change. It copies the frame."""
        now = time.monotonic()
        if now >= self._steady_until or deadline - now <= SILENCE_BEFORE_PING_S:
            outcome = self.request(request, deadline)
            if self.replaceable and self._tls is None and not self._polls and _is_set_to_ping(self._timeout_s):
                self._steady_until = self._check_timers_at
            return outcome
        request.id = request_id = self._next_id
        self._next_id = request_id + 1
        request.ctx = CTX
        request.clock = int(now * 1000.0 + system.EPOCH_MS) << COUNTER_BITS
        request.deadline_ms = deadline_to_send_ms(deadline - now)
        body = encode(request)
        frame = len(body).to_bytes(HEADER_BYTES) + body
        self.usable = False
        sent, count, failure = 0, None, None
        try:
            sent = self._sock.send(frame)
            if sent == len(frame):
                count = self._sock.recv_into(self._inbox.room())
                whole = self._inbox.whole(count)
                if whole is not None and (reply := decode_reply(whole)).id == request_id:
                    self.usable = True
                    self.used_at = time.monotonic()
                    return reply
        except OSError as error:
            failure = error
        except UNDECODABLE:
            pass  # it is decoded again, and reported
        return self._continue_small(frame, sent, count, failure, deadline)

    def _continue_small(
        self, frame: bytes, sent: int, count: int | None, failure: OSError | None, deadline: float
    ) -> Outcome:
        """Continue as `request` would. `count`: the bytes that were received and not taken yet."""
        request_id, outcomes, self._pinged = self._next_id - 1, dict[int, Reply](), False
        try:
            if failure is not None and not isinstance(failure, BlockingIOError | TimeoutError):
                raise failure
            if failure is not None and sent == len(frame):
                self._on_socket_timeout(deadline, sending=False)
            while sent < len(frame):
                sent += self._send(frame[sent:], deadline)
            while not outcomes:
                self._receive(request_id, outcomes, deadline, count)
                count = None
        except (OSError, ShardKVError) as error:
            return self._without_answer(error, len(frame), handed_over=sent == len(frame))
        self.usable = True
        return outcomes[request_id]

    def call(self, op: Op, message: Any, deadline: float) -> msgspec.Raw:
        """Run one operation and return its result, which must be decoded before the next request.

        Raises the error that the peer reported, or RouterUnavailable if there is no answer.
        """
        payload = message if isinstance(message, msgspec.Raw) else raw(message)
        outcome = self.request(Call(0, 0, 0, None, op, payload), deadline)
        if isinstance(outcome, ConnectionLost):
            raise self._peer_error or RouterUnavailable(outcome.reason)
        return payload_of(outcome)

    def exchange(self, requests: Sequence[Request], deadline: float) -> list[Outcome]:
        """Send requests, wait for all answers, and return their outcomes in the same order. See `request`."""
        self.send(requests, deadline)
        return self.receive(deadline)

    def send(self, requests: Sequence[Request], deadline: float) -> bool:
        """Send the requests of an exchange. The connection is not `usable` until `receive` returns all answers.

        Returns False if that failed; `receive` then returns the reason for each request.
        """
        self.usable = False
        self._first_id, self._frame_ends, self._sent_bytes, self._failure = self._next_id, [0] * len(requests), 0, None
        try:
            bodies = [self._encode(request, deadline)[0] for request in requests]
            self._frame_ends = list(accumulate([HEADER_BYTES + len(body) for body in bodies]))
            size, last = self._frame_ends[-1], bodies.pop()
            header = len(last).to_bytes(HEADER_BYTES, "big")
            start = b"".join([*map(encode_frame, bodies), header, last[:JOINED_BYTES_MAX]])
            with suppress(BlockingIOError, TimeoutError):  # as in `request`, which is spared a call
                self._sent_bytes = 0 if self._polls else (self._tls or self._sock).send(start)
            while self._sent_bytes < size:
                self._sent_bytes += self._send(_unsent(start, last, size - self._sent_bytes), deadline)
        except (OSError, ShardKVError) as error:
            self._failure = error
        return self._failure is None

    def receive(self, deadline: float) -> list[Outcome]:
        """Wait for the outcomes of the requests sent last. The result of a single call is valid until the next one."""
        first, count = self._first_id, len(self._frame_ends)
        outcomes: dict[int, Reply] = {}
        try:
            if self._failure is not None:
                raise self._failure
            while len(outcomes) < count:
                held = len(outcomes)
                self._receive(first, outcomes, deadline)
                for reply in [*outcomes.values()][held:] if count > 1 else ():
                    if type(reply) is RawAnswer:  # its payload is in the receive buffer, which is about to be reused
                        reply.payload = reply.payload.copy()
        except (OSError, ShardKVError) as error:
            starts = [0, *self._frame_ends]
            return [
                outcomes.get(first + index)
                or self._without_answer(error, end - starts[index], handed_over=0 < end <= self._sent_bytes)
                for index, end in enumerate(self._frame_ends)
            ]
        self.usable = True
        return [outcomes[first + index] for index in range(count)]

    def post(self, op: Op, message: Any, timeout_s: float) -> int:
        """Send a call whose answer `collect` will return, and return its id. Raises OSError, ShardKVError."""
        if not self.send([Call(0, 0, 0, None, op, message)], time.monotonic() + timeout_s):
            raise self._failure or ConnectionResetError("it was closed")
        return self._first_id

    def wait_for_data(self, wait_s: float) -> bool:
        """Wait until `collect` has something to read. Another thread may `post` in the meantime."""
        return bool(self._tls and self._tls.unread) or system.wait_ready([self._sock.fileno()], wait_s)

    def collect(self, wait_s: float) -> list[Reply]:
        """Return the answers to `post` that arrive first. They are valid until the next call. Raises like `post`."""
        replies: dict[int, Reply] = {}
        if self.wait_for_data(wait_s):
            self._receive(PING_ID + 1, replies, time.monotonic() + self._limits.silence_timeout_ms / 1000)
        return list(replies.values())

    def interrupt(self) -> None:
        """End a `collect` in another thread. The connection is then broken."""
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def _encode(self, request: Request, deadline: float) -> tuple[bytes, int]:
        """Encode the request and set the socket timeout. Returns the body of its frame, and its id.

        Raises TimeoutError if the deadline has passed.
        """
        now = time.monotonic()
        remaining_s = deadline - now
        self._pinged = False
        if now >= self._check_timers_at:
            self._check_timers_at = now + TIMERS_CHECK_INTERVAL_S
            self._polls = self._kernel_timeouts and system.has_interval_timers()
        wait_s = SILENCE_BEFORE_PING_S if self.replaceable and remaining_s > SILENCE_BEFORE_PING_S else remaining_s
        if not 0 <= self._timeout_s - wait_s <= wait_s * TIMEOUT_SHARE:
            self._set_timeout(wait_s)
        request.id = request_id = self._next_id
        self._next_id = request_id + 1
        request.ctx = CTX
        request.clock = int(now * 1000.0 + system.EPOCH_MS) << COUNTER_BITS
        request.deadline_ms = deadline_to_send_ms(remaining_s)
        return encode(request), request_id

    def _send(self, data: bytes | memoryview, deadline: float) -> int:
        """Send data and return how many bytes the kernel took: 0 after a timeout. Raises the errors of
        `_on_silence`."""
        self._set_timeout(self._wait_s(deadline))
        if self._polls and not system.wait_ready([self._sock.fileno()], self._timeout_s, writing=True):
            self._on_silence(deadline, sending=True)
            return 0
        try:
            sent = (self._tls or self._sock).send(data)
        except BlockingIOError, TimeoutError:
            self._on_socket_timeout(deadline, sending=True)
            return 0
        self._pinged = False
        return sent

    def _on_socket_timeout(self, deadline: float, *, sending: bool) -> None:
        """Finish a wait that the kernel has ended after KERNEL_WAIT_S. Raises the errors of `_on_silence`."""
        wait_s = min(self._wait_s(deadline), POLL_S_MAX)
        if self._kernel_timeouts and system.wait_ready([self._sock.fileno()], wait_s, writing=sending):
            return
        self._on_silence(deadline, sending=sending)

    def _wait_s(self, deadline: float) -> float:
        """Return how long to wait for the peer now: until the deadline, or until it must be pinged."""
        remaining_s = deadline - time.monotonic()
        return min(remaining_s, SILENCE_BEFORE_PING_S) if self.replaceable else remaining_s

    def _on_silence(self, deadline: float, *, sending: bool) -> None:
        """Handle a wait in which the peer neither sent nor took data: ping it if it is replaceable.

        Raises TimeoutError at the deadline, and ConnectionResetError if a replaceable peer does not answer a ping.
        """
        now = time.monotonic()
        if now >= deadline:
            raise TimeoutError("timed out")
        if not self._pinged:
            self._silent_since = now - SILENCE_BEFORE_PING_S
        elif self.replaceable and not self._may_be_busy(now):
            self.silent = True
            raise ConnectionResetError("it fell silent")
        if self.replaceable and not (sending or self._pinged):  # a ping must not interrupt a half-sent frame
            ping = encode_frame(encode(Call(PING_ID, 0, 0, None, Op.PING, NOTHING)))
            if (self._tls or self._sock).send(ping) < len(ping):
                raise ConnectionResetError("it fell silent")
        self._pinged = True
        self._set_timeout(self._wait_s(deadline))

    def _may_be_busy(self, now: float) -> bool:
        """Return whether to keep waiting for a peer that has not answered a ping."""
        is_slow = self.slow_patience > 1 and self._silent_since < self._slow_until
        return is_slow and now - self._silent_since < 2 * SILENCE_BEFORE_PING_S * self.slow_patience

    def _set_timeout(self, remaining_s: float) -> None:
        """Make socket calls time out after `remaining_s`, or slightly later. Raises TimeoutError if no time is left."""
        if remaining_s <= 0:
            raise TimeoutError("timed out")
        self._steady_until = 0.0
        self._timeout_s = remaining_s * (1 + TIMEOUT_SHARE / 2)
        if self._kernel_timeouts:
            system.set_kernel_timeouts(self._sock, min(self._timeout_s, KERNEL_WAIT_S))
        else:
            self._sock.settimeout(self._timeout_s)

    def _receive(self, first: int, outcomes: dict[int, Reply], deadline: float, count: int | None = None) -> None:
        """Receive once, and add replies with an id of at least `first` to `outcomes`.

        `count`: this many bytes were received into the buffer already.

        Raises the errors of `_on_silence`, and ConnectionResetError if the peer closed the connection.
        """
        tls = self._tls
        must_poll = self._polls and not (tls and tls.unread)
        if must_poll and not system.wait_ready([self._sock.fileno()], self._wait_s(deadline)):
            self._on_silence(deadline, sending=False)
            return
        try:
            if count is None:
                count = (tls or self._sock).recv_into(self._inbox.room())
        except BlockingIOError, TimeoutError:
            self._on_socket_timeout(deadline, sending=False)
            return
        if not count and tls is None:
            raise ConnectionResetError("it was closed")
        for body in self._inbox.add(count):
            try:
                reply = decode_reply(body)
            except UNDECODABLE as error:
                raise malformed(error) from error
            if reply.id >= first:
                outcomes[reply.id] = reply
            elif reply.id == 0 and isinstance(reply, Refused):
                self._peer_error = reply.error()
                raise self._peer_error
        self.used_at = time.monotonic()
        if not outcomes:
            if self._pinged:
                self._slow_until = self.used_at + SLOW_FOR_S
            self._pinged = False
            wait_s = self._wait_s(deadline)
            if not 0 <= self._timeout_s - wait_s <= wait_s * TIMEOUT_SHARE:
                self._set_timeout(wait_s)

    def _without_answer(self, error: OSError | ShardKVError, frame_bytes: int, *, handed_over: bool) -> Outcome:
        """Return the outcome of a request in a frame of this size that got no answer because of this error."""
        refused = error if isinstance(error, FrameTooLarge) and error is self._peer_error else None
        if refused is not None and refused.detail.get("length") == frame_bytes - HEADER_BYTES:
            return BatchTooLarge(refused.message, hint="Request less at once.")
        if isinstance(error, FrameTooLarge) and refused is None and handed_over and hasattr(self, "hello"):
            return reply_too_large(error.detail["length"], error.detail["limit"])
        if isinstance(error, TimeoutError | BlockingIOError):
            return ConnectionLost(f"The {self.label} did not answer in time.", sent=handed_over, timed_out=True)
        if isinstance(error, ShardKVError):
            return ConnectionLost(f"The {self.label} broke off the connection: {error.message}", sent=handed_over)
        return ConnectionLost(f"The connection to the {self.label} broke: {reason_of(error)}.", sent=handed_over)


def _is_set_to_ping(timeout_s: float) -> bool:
    return 0 <= timeout_s - SILENCE_BEFORE_PING_S <= SILENCE_BEFORE_PING_S * TIMEOUT_SHARE


def _unsent(start: bytes, body: bytes, count: int) -> memoryview:
    """Return what to send next if `count` bytes are left. `start` ends with the first JOINED_BYTES_MAX of `body`."""
    behind_start = max(0, len(body) - JOINED_BYTES_MAX)
    return memoryview(start)[behind_start - count :] if count > behind_start else memoryview(body)[-count:]


def reason_of(error: OSError) -> str:
    return (error.strerror or str(error)).lower()
