"""A channel: an outgoing connection that reconnects automatically. Replies are matched to requests by id.

Invariants: the callback of a request runs once, or, for rows `apart`, until it expects no more replies; it does not run
after `forget`. A late or unknown reply is ignored. A request that was sent but not answered ends in OutcomeUnknown.
Once a connection is lost, requests are rejected until the next one is open. Callers decide about retries. If the peer
owes a reply and is silent for `silence_timeout_ms` (its process is stopped, or the link is dead), the connection is
closed and opened again.
"""

import asyncio
import contextlib
import copy
import itertools
import logging
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic_ns
from typing import Any, cast

import msgspec

from shardkv.base.hybrid_clock import COUNTER_BITS, with_lead
from shardkv.base.system import EPOCH_NS
from shardkv.errors import (
    AuthError,
    BatchTooLarge,
    ClientClosed,
    ClusterMismatch,
    DeadlineExceeded,
    OutcomeUnknown,
    ProtocolError,
    RemoteProtocolError,
    ShardKVError,
    UnavailableError,
    VersionMismatch,
)
from shardkv.limits import DEFAULT_LIMITS, Limits, adopt_limits
from shardkv.transport.address import (
    Address,
    end_of,
    format_address,
    is_socket,
    is_tcp,
    link_to,
    parse_address,
    problem_of,
)
from shardkv.transport.dial import dial
from shardkv.transport.loop import PAUSE_MAX_S, Backoff
from shardkv.transport.outbox import set_socket_options, write_frame
from shardkv.transport.refusal_log import TEXT_LENGTH_MAX
from shardkv.transport.staggered_connect import ATTEMPT_TIMEOUT_S, overlap_after_s
from shardkv.wire.frames import (
    HEADER_BYTES,
    LARGE_BYTES,
    UNDECODABLE,
    Call,
    FrameDecoder,
    Refused,
    Reply,
    Request,
    Values,
    decode_reply,
    encode,
    head_fields,
    malformed,
    payload_of,
    refused,
    reply_too_large,
)
from shardkv.wire.hello import (
    Exchange,
    Identity,
    LinkInfo,
    OnHello,
    TlsError,
    authenticate,
    check_hello,
    greet,
)
from shardkv.wire.messages import NOTHING, Hello, Op, raw

log = logging.getLogger(__name__)

STABLE_AFTER_S = 1.0
"""After a connection that lasted longer than this, the first pause is short again."""
SOCKET_RETRY_MAX_S = 0.1
"""Maximum pause before reconnecting to a Unix socket. It is shorter, because such an attempt costs almost nothing."""
SOCKET_TIMEOUT_S = 1.0
"""Time allowed for the handshake on a Unix socket, after the one over TCP succeeded."""
PINGS_PER_IDLE_TIMEOUT = 3
"""Number of pings on an idle connection within `idle_timeout_ms`, after which the server would close it."""
CHECKS_PER_SILENCE_TIMEOUT = 4
"""Number of checks within `silence_timeout_ms`. After half of them without progress, the peer is pinged."""
SLOW_FOR_CHECKS = 4 * CHECKS_PER_SILENCE_TIMEOUT
"""A peer counts as slow for this many checks after it has kept one request waiting while it answered others."""

OnReply = Callable[[Reply | ShardKVError], object]
"""Handles the reply to a request, or the error if there will be none. Returns True if it expects more replies, which
only rows `apart` have.

If it has a method `takes_reply`, that gets the size of a large reply first. If it returns False, the reply is skipped,
and the request is forgotten."""

_FINAL_PROBLEMS = (AuthError, ClientClosed, ClusterMismatch, VersionMismatch)
_Greeted = tuple[Address, "_ChannelProtocol", Hello]


def sender_clock() -> int:
    """Return the clock that a request would get if it were sent now."""
    return (monotonic_ns() + EPOCH_NS) // 1_000_000 << COUNTER_BITS


class Channel:
    """A connection to one process, which may have several addresses.

    `expected`: the process that must answer. `on_up` runs when the connection is usable, `on_room` when a peer that had
    stopped reading accepts requests again. `slow_patience`: a peer that was just slow may be silent this many times
    as long.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        me: Callable[[], Identity],
        expected: Identity | None = None,
        limits: Limits = DEFAULT_LIMITS,
        retry_max_s: float | None = None,
        slow_patience: int = 1,
        on_up: Callable[[], None] | None = None,
        on_room: Callable[[], None] | None = None,
    ) -> None:
        self.addresses = [parse_address(address) for address in addresses]
        self.me = me
        self.expected = expected
        self.limits = limits
        self.slow_patience = slow_patience
        self.remote: Hello | None = None
        self.writable = False
        """Whether it is connected and the peer reads its requests. If not, new requests would only be buffered here."""
        self.last_problem: ShardKVError = UnavailableError(f"{self.label} has not answered yet.")
        self.problems: dict[Address, ShardKVError] = {}
        """The last failure of each address since the last connection."""
        self.down_since = inf
        """Without a connection: when it was lost, or when the channel was started, on the clock of the event loop."""
        self.peer_frame_bytes_max: float = inf
        """Maximum size of a frame that the peer accepts, if it has refused a longer one."""
        self.receiving_s = 0.0
        """The total time in which a reply had started to arrive, and was not complete."""
        self._retry_max_s = retry_max_s
        """Maximum pause before reconnecting. None: a second, or SOCKET_RETRY_MAX_S for a Unix socket."""
        self._on_up = on_up or _do_nothing
        self.on_room = on_room or _do_nothing
        self.ids = itertools.count(1)
        """Request ids. They are never reused, not even on a later connection."""
        self._wire: _ChannelProtocol | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._unverified: set[Address] = set()
        """Addresses whose TLS handshake failed since the last connection."""
        self._answers: dict[Address, str | None] = dict.fromkeys(self.addresses)
        """For a client's bond: the cluster that has answered at each address since the last connection."""

    @property
    def label(self) -> str:
        """Description of the peer for messages."""
        where = ", ".join(format_address(*address) for address in self.addresses)
        return f"{self.expected.role} {self.expected.name}".strip() + f" at {where}" if self.expected else where

    @property
    def started(self) -> bool:
        """Whether `start` was called."""
        return self._keeper is not None

    @property
    def connected(self) -> bool:
        return self._wire is not None

    @property
    def awaits_replies(self) -> bool:
        return self._wire is not None and bool(self._wire.pending)

    def is_on(self, wire: _ChannelProtocol) -> bool:
        """Return whether `wire` is the connection in use."""
        return self._wire is wire

    def start(self) -> None:
        """Connect, and reconnect whenever the connection is lost, until `close`."""
        loop = asyncio.get_running_loop()
        self.down_since = loop.time()
        self._keeper = loop.create_task(self._stay_connected())

    async def close(self, reason: ClientClosed | None = None) -> None:
        """Stop reconnecting and close the connection. Requests in flight end in an error.

        With a `reason`, waits for a connection raise it at once. Otherwise they use up their timeouts, which paces the
        retry loops of servers.
        """
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
        if self._wire is not None:
            self._wire.abort()
            await asyncio.sleep(0)
        if reason is not None:
            self.last_problem = reason
            self._changed.set()

    def reconnect(self, reason: str) -> None:
        """Drop the connection, so that no further request uses it."""
        if (wire := self._wire) is not None:
            self.on_lost(wire, reason)
            wire.abort()

    async def wait_connected(self, timeout_s: float) -> None:
        """Wait for a connection. Raises the last connection error if there is none within `timeout_s`.

        Raises it immediately if the peer belongs to another cluster, or has another version or secret.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._wire is None and not isinstance(self.last_problem, _FINAL_PROBLEMS):
                    self._changed.clear()
                    await self._changed.wait()
                if self._wire is not None:
                    return
        # A copy, since one shared error would collect the tracebacks of all callers.
        raise copy.copy(self.last_problem) from self.last_problem.__cause__

    def send(self, request: Request, on_reply: OnReply, caller_clock: int = 0) -> int:
        """Set the id and clock of a request, send it, and return the id, for `forget`. `on_reply` gets the outcome.

        `caller_clock`: the latest clock of the requests for which a router sends this one.
        Check `writable` before sending a lot. Raises UnavailableError if there is no connection, and BatchTooLarge if
        the request does not fit in a frame.
        """
        wire = self._wire
        if wire is None:
            raise UnavailableError(f"There is no connection to {self.label}: {self.last_problem.message}")
        return wire.send(next(self.ids), request, on_reply, caller_clock)

    def forget(self, request_id: int) -> None:
        """Ignore the reply to this request."""
        if self._wire is not None:
            self._wire.pending.pop(request_id, None)

    async def call(self, op: Op, message: Any, *, timeout_s: float, ctx: int = 0, is_bulk: bool = False) -> msgspec.Raw:
        """Send a request and return the payload of its reply. Raises the peer's error, or DeadlineExceeded.

        `is_bulk`: the timeout pauses while replies are arriving, since a slow link may need any time for large ones.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        await self.wait_connected(timeout_s)
        reply_future: asyncio.Future[Reply | ShardKVError] = loop.create_future()
        payload = message if isinstance(message, msgspec.Raw) else raw(message)
        left_ms = max(1, int((deadline - loop.time()) * 1000))
        request_id = self.send(Call(0, 0, ctx, left_ms, op, payload), reply_into(reply_future))
        try:
            counted_s = self.receiving_s
            while is_bulk and not (await asyncio.wait([reply_future], timeout=deadline - loop.time()))[0]:
                if self.receiving_s == counted_s:
                    raise TimeoutError
                deadline, counted_s = deadline + self.receiving_s - counted_s, self.receiving_s
            async with asyncio.timeout_at(deadline):
                reply = await reply_future
        except TimeoutError:
            raise DeadlineExceeded(f"{self.label} did not answer within {timeout_s:g} s.") from None
        finally:
            self.forget(request_id)
        return payload_of(reply)

    # Keeping the connection

    async def _stay_connected(self) -> None:
        loop = asyncio.get_running_loop()
        backoff = Backoff()
        addresses = self._addresses_in_turn()
        while True:
            wire = await self._log_in(*await self._first_to_answer(addresses, backoff))
            if wire is not None:
                since = loop.time()
                self._on_connected(wire)
                try:
                    await self._keep_alive(wire)
                except asyncio.CancelledError:  # close it now: the loop may be about to end
                    wire.abort()
                    raise
                if loop.time() - since > STABLE_AFTER_S:
                    backoff.reset()
            await backoff.pause(self._pause_max_s)

    def _addresses_in_turn(self) -> Iterator[Address]:
        order = random.sample(self.addresses, len(self.addresses))
        while True:
            if (bond := self._bond()) is not None and bond.folder is not None:
                order = self.addresses = bond.folder.addresses(order)
            yield from order

    @property
    def _pause_max_s(self) -> float:
        return self._retry_max_s or (SOCKET_RETRY_MAX_S if is_socket(self.addresses[0][0]) else PAUSE_MAX_S)

    @property
    def _has_alternatives(self) -> bool:
        """Whether another attempt may reach another process. Routers may share a port, or a load balancer."""
        return len(self.addresses) > 1 or (self.expected is None and not is_socket(self.addresses[0][0]))

    async def _first_to_answer(self, addresses: Iterator[Address], backoff: Backoff) -> _Greeted:
        """Send hellos until one is answered. Attempts overlap if they may reach different processes."""
        loop = asyncio.get_running_loop()
        started, attempts = loop.time(), list[asyncio.Task[None]]()
        first: asyncio.Future[_Greeted] = loop.create_future()

        async def attempt(address: Address) -> None:
            with self._noting_failure(address):
                wire, hello = await self._greet_first(address)
                if first.done():
                    wire.abort()
                else:
                    first.set_result((address, wire, hello))

        try:
            while not first.done():
                newest = loop.create_task(attempt(next(addresses)))
                attempts = [*(each for each in attempts if not each.done()), newest]
                alone_s = overlap_after_s(loop.time() - started) if self._has_alternatives else None
                either: list[asyncio.Future[Any]] = [first, newest]
                await asyncio.wait(either, timeout=alone_s, return_when=asyncio.FIRST_COMPLETED)
                if newest.done() and not first.done():
                    await asyncio.wait([first], timeout=backoff.next_pause_s(self._pause_max_s))
            return first.result()
        except asyncio.CancelledError:
            if not first.cancel():
                first.result()[1].abort()
            raise
        finally:
            for each in attempts:
                each.cancel()

    async def _keep_alive(self, wire: _ChannelProtocol) -> None:
        """Wait until the connection is lost, and close it if the peer is silent.

        Regular pings keep the peer from closing it as idle, which could hit a request in flight.
        """
        idle_s = self.limits.idle_timeout_ms / 1000 / PINGS_PER_IDLE_TIMEOUT
        check_interval_s = self.limits.silence_timeout_ms / 1000 / CHECKS_PER_SILENCE_TIMEOUT
        since_ping_s = 0.0
        while not wire.closed.is_set():
            try:
                async with asyncio.timeout(min(idle_s, check_interval_s)):
                    await wire.closed.wait()
            except TimeoutError:
                since_ping_s += min(idle_s, check_interval_s)
                if wire.check_silence() >= CHECKS_PER_SILENCE_TIMEOUT // 2 or since_ping_s >= idle_s:
                    since_ping_s = 0.0
                    with contextlib.suppress(UnavailableError):  # it is closing
                        wire.send(next(self.ids), Call(0, 0, 0, None, Op.PING, NOTHING), _do_nothing)

    async def _log_in(self, address: Address, wire: _ChannelProtocol, hello: Hello) -> _ChannelProtocol | None:
        """Finish the handshake. If the process announces a Unix socket that we can use, return a connection to that."""
        with self._noting_failure(address), contextlib.ExitStack() as on_failure:
            on_failure.callback(lambda: wire.abort())
            if hello.socket is not None:
                wire, hello = await self._switch(wire, hello, SOCKET_TIMEOUT_S)
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                self.remote = await wire.run(authenticate(self.me(), hello, wire.link), self.ids)
            if (bond := self._bond()) is not None:
                bond.enter(address, hello, self._answers)
                self._answers = dict.fromkeys(self.addresses)
            if self.me().role == "client":
                adopt_limits(self.limits, hello.limits)
                wire.skip_oversized_replies()
            on_failure.pop_all()
            self._unverified.clear()
            self.problems.clear()
            return wire
        return None

    @contextlib.contextmanager
    def _noting_failure(self, address: Address) -> Iterator[None]:
        """Record and suppress the error of a step of connecting."""
        where = format_address(*address)
        try:
            yield
        except TimeoutError:
            self.last_problem = UnavailableError(f"{where} did not answer within {ATTEMPT_TIMEOUT_S:g} s.")
        except (OSError, UnicodeError) as error:
            self.last_problem = UnavailableError(f"Cannot connect to {where}: {problem_of(error)}.")
            self.last_problem.__cause__ = error
        except ShardKVError as error:
            self._on_refused(address, error)
        else:
            return
        self.problems[address] = self.last_problem

    def _bond(self) -> Any:
        """Return the bond that chooses among the addresses, if they are those of a client's routers."""
        return self.me().bond if self.expected is None else None

    async def _greet_first(self, address: Address) -> tuple[_ChannelProtocol, Hello]:
        has_answered = False

        def check(hello: Hello) -> None:
            nonlocal has_answered
            has_answered = True
            if (bond := self._bond()) is not None:
                bond.check(address, hello, self._answers)

        try:
            return await self._greet(address, ATTEMPT_TIMEOUT_S, check)
        except Exception:
            if not has_answered:
                self._answers[address] = None
            raise

    async def _greet(self, address: Address, timeout_s: float, check: OnHello) -> tuple[_ChannelProtocol, Hello]:
        wire, me = _ChannelProtocol(self), self.me()
        try:
            async with asyncio.timeout(timeout_s):
                await dial(address, wire, me.tls and me.tls.connect(address[0], is_entry=self.expected is None))
                return wire, await wire.run(greet(me, self.expected, wire.end, check), itertools.count())
        except BaseException:
            wire.abort()
            raise

    async def _switch(self, wire: _ChannelProtocol, hello: Hello, timeout_s: float) -> tuple[_ChannelProtocol, Hello]:
        """Continue on the Unix socket of the hello, if possible."""
        # Outside the container of the process, the path may belong to another cluster.
        check = partial(check_hello, replace(self.me(), cluster_id=hello.cluster_id))
        try:
            switched = await self._greet((hello.socket or "", 0), timeout_s, check)
        except (OSError, ShardKVError) as error:
            if hello.needs and isinstance(error, TimeoutError | ShardKVError):
                raise  # a slow answer must be retried, not reported as a denial over TCP
            return wire, hello
        wire.abort()
        return switched

    def _on_refused(self, address: Address, error: ShardKVError) -> None:
        """Record why a handshake failed. Servers wait for a certificate to be replaced; clients try all addresses."""
        if isinstance(error, ProtocolError | AuthError):
            if error.message != self.last_problem.message:
                log.warning("peer_refused peer=%r reason=%r", self.label, error.message[:TEXT_LENGTH_MAX])
            self._changed.set()
        if isinstance(error, TlsError):
            self._unverified.add(address)
            if self.me().role != "client" or not self._unverified.issuperset(self.addresses):
                error = UnavailableError(error.message)
        self.last_problem = error

    def _on_connected(self, wire: _ChannelProtocol) -> None:
        if wire.open:
            self._wire = wire
            self.down_since = inf
            self.writable = wire.writable
            self._changed.set()
            self._on_up()

    def on_lost(self, wire: _ChannelProtocol, reason: str) -> None:
        """Handle the loss of a connection. It calls this before the callbacks of its requests."""
        if self._wire is wire:
            self._wire = None
            self.down_since = inf if self._keeper is None else self._keeper.get_loop().time()
            self.writable = False
            self.last_problem = UnavailableError(f"The connection to {self.label} broke: {reason}.")
            limit = None if wire.problem is None else wire.problem.detail.get("limit")
            self.peer_frame_bytes_max = limit if isinstance(limit, int) else inf


class _ChannelProtocol(asyncio.Protocol):
    """A single connection of a channel."""

    def __init__(self, peer: Channel) -> None:
        self._peer = peer
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder(peer.limits.frame_bytes_max, self._takes_reply)
        self._transport: asyncio.Transport | None = None
        self.pending: dict[int, OnReply] = {}
        self.closed = asyncio.Event()
        self.writable = True
        self.problem: ShardKVError | None = None
        self._awaits_reply = False
        """Whether the peer owes a reply."""
        self._silent_checks = 0
        self._slow_checks = 0
        self._oldest_id: int | None = None
        """The id of the oldest unanswered request at the last check."""
        self._has_received = False
        """Whether data came since the last check."""
        self._unsent_bytes = 0
        self._piece_at = 0.0
        """When the last piece of an incomplete reply came."""
        self.end: str | None = None
        self.link = LinkInfo()

    @property
    def open(self) -> bool:
        """Whether requests can still be sent."""
        return self._transport is not None and not self._transport.is_closing()

    async def run(self, exchange: Exchange, ids: Iterator[int]) -> Hello:
        """Run a part of the handshake. Raises the error of either side."""
        answer: Any = None
        try:
            while True:
                op, message = exchange.send(answer)
                reply: asyncio.Future[Reply | ShardKVError] = self._loop.create_future()
                self.send(next(ids), Call(0, 0, 0, None, op, raw(message)), reply_into(reply))
                answer = payload_of(await reply)
        except StopIteration as end:
            return cast(Hello, end.value)
        except OutcomeUnknown:
            raise UnavailableError(f"{self._peer.label} closed the connection during the hello.") from None

    def send(self, request_id: int, request: Request, on_reply: OnReply, caller_clock: int = 0) -> int:
        request.id, request.clock = request_id, (monotonic_ns() + EPOCH_NS) // 1_000_000 << COUNTER_BITS
        if caller_clock > request.clock:
            request.clock = with_lead(request.clock, caller_clock)
        body = encode(request)
        size, transport, peer = len(body), self._transport, self._peer
        if size > peer.limits.frame_bytes_max or size > peer.peer_frame_bytes_max:  # it would close the connection
            limit = min(peer.limits.frame_bytes_max, peer.peer_frame_bytes_max)
            message = f"The request is {size} bytes long; a frame holds {limit}."
            raise BatchTooLarge(message, hint="Request less at once.")
        if transport is None or transport.is_closing():
            raise UnavailableError(f"The connection to {self._peer.label} is closing.")
        self._awaits_reply = True
        self.pending[request_id] = on_reply
        write_frame(transport, body)
        return request_id

    def check_silence(self) -> int:
        """Return for how many consecutive checks a peer that owes a reply has neither sent nor read anything.

        Call this at regular intervals. After more than CHECKS_PER_SILENCE_TIMEOUT such checks, the connection is
        closed. It counts checks instead of time, because after a pause of this process, received data is still unread.
        """
        unsent_bytes = self._transport.get_write_buffer_size() if self._transport is not None else 0
        silent = self._awaits_reply and unsent_bytes >= self._unsent_bytes
        self._unsent_bytes = unsent_bytes
        self._silent_checks = self._silent_checks + 1 if silent else 0
        self._check_slowness()
        patience = self._peer.slow_patience if self._slow_checks else 1
        if self._silent_checks > CHECKS_PER_SILENCE_TIMEOUT * patience:
            self._break_off(UnavailableError("it was silent for too long"))
        return self._silent_checks

    def _check_slowness(self) -> None:
        oldest_id = next(iter(self.pending), None)
        if self._has_received and oldest_id is not None and oldest_id == self._oldest_id:
            self._slow_checks = SLOW_FOR_CHECKS
        elif self._slow_checks:
            self._slow_checks -= 1
        self._oldest_id = oldest_id
        self._has_received = False

    def skip_oversized_replies(self) -> None:
        """Let such a reply fail only its own request, instead of the connection. `_takes_reply` then has the limit."""
        self._decoder.body_bytes_max = 1 << 8 * HEADER_BYTES

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=self._peer.limits.output_bytes_max // 4)
        set_socket_options(transport)
        info = transport.get_extra_info
        if (sock := info("socket")) is None or is_tcp(sock):
            self.end, self.link = end_of(info("sockname")), link_to(info("peername"), info("fingerprint"))

    def pause_writing(self) -> None:
        self._set_writable(writable=False)

    def resume_writing(self) -> None:
        self._set_writable(writable=True)
        self._peer.on_room()

    def _set_writable(self, *, writable: bool) -> None:
        self.writable = writable
        if self._peer.is_on(self):
            self._peer.writable = writable

    def data_received(self, data: bytes) -> None:
        decoder, length = self._decoder, len(data) - HEADER_BYTES
        if decoder.held_bytes:
            self._peer.receiving_s += self._loop.time() - self._piece_at
        single_frame = not decoder.held_bytes and int.from_bytes(data[:HEADER_BYTES], "big") == length
        try:
            for body in (data[HEADER_BYTES:],) if single_frame and length <= LARGE_BYTES else decoder.feed(data):
                reply = decode_reply(body)
                on_reply = self.pending.pop(reply.id, None)
                if on_reply is not None:
                    if on_reply(reply):
                        self.pending[reply.id] = on_reply
                elif reply.id == 0 and isinstance(reply, Refused):  # the peer closes the connection with this error
                    raise RemoteProtocolError(f"The peer closed the connection: {reply.message}", detail=reply.detail)
        except (RemoteProtocolError, *UNDECODABLE) as error:
            self._break_off(error if isinstance(error, RemoteProtocolError) else malformed(error))
        if decoder.held_bytes:
            self._piece_at = self._loop.time()
        self._silent_checks = 0
        self._has_received = True
        self._awaits_reply = bool(self.pending)

    def _takes_reply(self, head: bytes, size: int) -> bool:
        fields, _ = head_fields(head, 2)
        if size > self._peer.limits.frame_bytes_max:
            error: ShardKVError = reply_too_large(size, self._peer.limits.frame_bytes_max)
            if len(fields) < 2 or not fields[1]:
                raise error
            if fields[0] == Values.__struct_config__.tag:  # a read can be divided
                error = BatchTooLarge(error.message, hint=error.hint)
            if (on_reply := self.pending.pop(fields[1], None)) is not None:
                on_reply(refused(fields[1], 0, error))
            return False
        if len(fields) < 2 or not (request_id := fields[1]):
            return True
        takes_reply = getattr(self.pending.get(request_id), "takes_reply", None)
        if takes_reply is not None and not takes_reply(size):
            self.pending.pop(request_id, None)
        return request_id in self.pending

    def _break_off(self, error: ShardKVError) -> None:
        self.problem = error
        log.warning("connection_broken_off peer=%r reason=%r", self._peer.label, error.message[:TEXT_LENGTH_MAX])
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._decoder = FrameDecoder(0)  # its gate forms a cycle, which would keep an incomplete frame
        self.closed.set()
        reason = self.problem.message.rstrip(".") if self.problem else "it was closed"
        detail = self.problem.detail if self.problem else None
        self._peer.on_lost(self, reason)
        pending, self.pending = self.pending, {}
        message = f"The connection to {self._peer.label} broke before the answer came: {reason}."
        for on_reply in pending.values():
            on_reply(OutcomeUnknown(message, detail=detail))


def reply_into(reply_future: asyncio.Future[Reply | ShardKVError]) -> OnReply:
    """Return a handler that completes the future with the reply, or with the error in its place."""

    def deliver(reply: Reply | ShardKVError) -> None:
        if not reply_future.done():
            reply_future.set_result(reply)

    return deliver


def _do_nothing(*_: object) -> None:
    """Default callback, also for the reply to a ping."""
