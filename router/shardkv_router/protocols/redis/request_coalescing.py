"""Request coalescing: the lone GETs and plain SETs of many connections, as one frame for each node and tick.

A site has many processes that each send one command at a time. A `Coalescer` stands for all connections with the same
rights and database, and passes their commands to the service as rows `apart`. So rights, limits, sizes and metrics are
handled where they always are, but once for each frame.

Invariants: a connection runs nothing else while its command is coalesced. A command that was refused, perhaps because
of another one, goes back to its connection, and runs as if it had just arrived.
"""

from collections.abc import Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, cast

from shardkv.errors import AuthError, KeyspaceFull, ReadOnly, RequestError, ShardKVError, is_behind
from shardkv.limits import Limits, for_redis_transactions
from shardkv.transport.security.access import Rights
from shardkv.transport.serving.admission.load_limits import ConnectionLoad
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.transport.serving.server_view import ServerView
from shardkv.transport.serving.usage import Usage
from shardkv.wire.checks import PUT
from shardkv.wire.clients import ClientLabel, OpenCall
from shardkv.wire.frames import Read, Refused, Request, Values, Write, Written
from shardkv.wire.hello import Identity
from shardkv_router.client_liveness import ClientLiveness, LivenessSource
from shardkv_router.protocols.redis.database import CONTEXTS
from shardkv_router.protocols.redis.parser import lone_command
from shardkv_router.protocols.redis.pipeline_batches import GET, SET, expiring_set
from shardkv_router.protocols.redis.replies import encode_values
from shardkv_router.protocols.redis.server import RedisServer
from shardkv_router.protocols.redis.session import RedisSession
from shardkv_router.protocols.steps import done
from shardkv_router.protocols.text_connection import SMALL_REPLY_BYTES, TextConnection

CALLS_MAX = 200
"""The most calls of one kind and tick. With commands under 2 KiB, a router joins frames of that size anyway."""

_Call = tuple[Any, ...]
"""A connection, its command as received, and the key. A SET also has the value and TTL."""
_COALESCED = done(b"")
"""Stands for the command of a connection. It is never run."""


class Coalescer(ServerConnection, LivenessSource):
    """The connection that the service sees in place of its members. The server does not list it."""

    peer_retries = False

    def __init__(self, server: ServerView, redis: RedisServer, rights: Rights, number: int, protocol: int) -> None:
        super().__init__(server)
        self.rights = rights
        self.handshake = cast(ServerHandshake, SimpleNamespace(rights=rights, usage=Usage(0.0)))
        self.peer = Identity("client", "redis").hello()
        self.contexts = CONTEXTS
        self.gets: list[_Call] = []
        self.sets: list[_Call] = []
        self._redis = redis
        self._number = number
        self._protocol = protocol
        self._open: dict[int, tuple[list[_Call | None], list[bytes]]] = {}
        """By frame: its calls, with None for those that have ended, and the sessions of its write ids."""

    @property
    def closed(self) -> bool:
        return False

    @property
    def unfinished_bytes(self) -> int:
        return 0

    @property
    def client(self) -> ClientLabel | None:
        return None

    def sender_of(self, request: Request) -> tuple[ServerConnection, Request]:
        call = next(filter(None, self._open[request.id][0]), None)
        return (self, request) if call is None else (call[0], Read(0, 0, self._number, None, [call[2]]))

    def _send_last_error(self, error: ShardKVError) -> None:
        """Do nothing: it has no peer."""

    def collect(self, batch: list[OpenRequest], now: float, wall: int) -> int:
        gets, sets, backend = self.gets, self.sets, self._redis.backend
        self.gets, self.sets, self.is_queued = [], [], False
        timeout_ms = backend.options.command_timeout_ms
        deadline = now + timeout_ms / 1000
        for calls in (*self._by_node(gets), *self._by_node(sets)):
            self._frames_taken = frame_id = self._frames_taken + 1
            _, _, keys, *rest = map(list, zip(*calls, strict=True))
            frame: Read | Write
            is_apart = len(keys) > 1
            if rest:
                values, ttls = rest
                frame = Write(frame_id, 0, self._number, timeout_ms, None, 0, PUT, keys, values, apart=is_apart)
                frame.ttl_ms = ttls[0] if ttls.count(ttls[0]) == len(ttls) else ttls
                sessions = backend.write_ids.lend_to_rows(frame) if is_apart else [backend.write_ids.lend(frame)]
            else:
                frame, sessions = Read(frame_id, 0, self._number, timeout_ms, keys, apart=is_apart), []
            self._open[frame_id] = cast("list[_Call | None]", calls), sessions
            batch.append(self._requests.start(self, frame, 0, deadline))
        return len(gets) + len(sets)

    def _by_node(self, calls: list[_Call]) -> Sequence[list[_Call]]:
        """Group calls, so that none waits for a node that it does not need."""
        if len(calls) < 2:
            return [calls] if calls else ()
        view = self._redis.backend.topology.keyspaces.get(CONTEXTS[self._number].keyspace)
        if view is None or len(view.nodes) < 2:
            return [calls]
        _, parts = view.by_owner([call[2] for call in calls])
        return [[*map(calls.__getitem__, places)] for _, places in parts.values()]

    def liveness_of(self, request_id: int, places: Sequence[int]) -> list[tuple[ClientLiveness, Sequence[int]]]:
        calls = self._open[request_id][0] if request_id in self._open else []
        return [(call[0].liveness, [place]) for place in places if calls and (call := calls[place]) is not None]

    def renew_deadline(self, request: Request, timeout_s: float) -> float | None:
        calls = self._open[request.id][0] if request.id in self._open else []
        if any(call[0].may_have_left for call in calls if call is not None):
            return None  # the others go back to their connections
        return super().renew_deadline(request, timeout_s)

    def answer(self, reply: Any) -> None:
        if self.memory.replies:
            self.memory.release(reply.id)
        if self._requests.finish(reply, 0):
            self.answer_some(reply)
            self._redis.backend.write_ids.take_back_all(self._open.pop(reply.id)[1])

    def answer_some(self, reply: Values | Written | Refused) -> None:
        if reply.id not in self._open:
            return
        answered = calls = self._open[reply.id][0]
        if isinstance(reply, Refused):
            self._give_back(calls, range(len(calls)), reply.error())
            return
        for problem in reply.problems:
            self._give_back(calls, problem.places, problem.error())
        if reply.places is not None:
            answered = [calls[place] for place in reply.places]
            for place in reply.places:
                calls[place] = None
        self._server.answered += len(answered)
        self._redis.totals.commands += len(answered)
        if isinstance(reply, Values):
            self._redis.count_hits(reply.values)
            replies = encode_values(reply.values, self._protocol)
        else:
            replies = [b"+OK\r\n"] * len(answered)
        for call, data in zip(answered, replies, strict=True):
            if call is not None:
                call[0].leave_with(data)

    def _give_back(self, calls: list[_Call | None], places: Iterable[int], error: ShardKVError) -> None:
        for place in places:
            call, calls[place] = calls[place], None
            if call is not None:
                call[0].leave_after(error, call[1])


class RedisConnection(TextConnection):
    """A Redis connection, whose lone commands are coalesced while it is idle."""

    _session: RedisSession

    def __init__(self, server: ServerView, redis: RedisServer, session: RedisSession) -> None:
        super().__init__(server, redis.backend, session)
        self._redis = redis
        self._coalescer: Coalescer | None = None
        """Set only while it has nothing left to run or send, apart from a command in that coalescer."""
        self._last_coalesced = b""

    @property
    def transaction_limits(self) -> Limits:
        return for_redis_transactions(self.limits)

    def data_received(self, data: bytes) -> None:
        coalescer, server = self._coalescer or self._find_coalescer(), self._server
        if (
            coalescer is not None
            and self._command is None
            and self.handshake.rights is coalescer.rights
            and self.writable
            and not server.busy
            and (words := lone_command(data))
        ):
            call: _Call = ()
            if len(words) == 2 and words[0] in GET:
                calls, call = coalescer.gets, (self, data, words[1])
            elif len(words) == 3 and words[0] in SET:
                calls, call = coalescer.sets, (self, data, words[1], words[2], 0)
            elif expiring := expiring_set(words):
                calls, call = coalescer.sets, (self, data, words[1], *expiring)
            if call and len(calls) < CALLS_MAX:
                self._command, self._received_at = _COALESCED, server.loop.time()
                calls.append(call)
                self._last_coalesced, usage = data, self.handshake.usage
                usage.calls += 1
                usage.rows += 1
                usage.request_bytes += len(data)
                if coalescer.is_queued:
                    server.tick.events += 1
                else:
                    coalescer.is_queued = True
                    server.add_ready(coalescer)
                return
        self._coalescer = None
        super().data_received(data)

    def _find_coalescer(self) -> Coalescer | None:
        rights = self.handshake.rights
        if self._command is not None or self.is_queued or self._outbox or rights is None:
            return None
        if (selected := self._session.selected_if_idle()) is not None:
            self._coalescer = self._redis.coalescers.get((rights, *selected))
            if self._coalescer is None:
                self._coalescer = self._redis.coalescers[rights, *selected] = Coalescer(
                    self._server, self._redis, rights, *selected
                )
        return self._coalescer

    def leave_with(self, reply: bytes) -> None:
        """Send the reply to its coalesced command."""
        self._command, transport = None, self._transport
        if self._session.liveness.met_outage:
            self._session.liveness.end_command()
        if transport is None or transport.is_closing():
            return
        if self._coalescer is None or self._at_end or self._is_leaving or len(reply) > SMALL_REPLY_BYTES:
            self._send(reply)
            self._coalescer = None
            self.resume()
        else:
            self._sent_bytes += len(reply)
            transport.write(reply)

    def leave_after(self, error: ShardKVError, command: bytes) -> None:
        """Handle the failure of its coalesced command."""
        self._coalescer = None
        self._session.has_quit |= self._session.liveness.is_abandoned
        must_wait = is_behind(error) and not self.may_have_left
        if not must_wait and not isinstance(
            error, RequestError | AuthError | KeyspaceFull | ReadOnly
        ):  # its time is up, or it may be applied
            self._redis.totals.commands += 1
            self.leave_with(self._session.encode_error(error))
        elif not self.closed:
            self._command = None
            self._session.put_back(command)
            self.resume()

    def _oldest_call(self) -> OpenCall | None:
        if self._command is not _COALESCED:
            return super()._oldest_call()
        words = lone_command(self._last_coalesced) or []
        keys = self.keys_of(Read(0, 0, self._session.database, None, [words[1]]))
        return OpenCall("get" if words[0] in GET else "put", self.idle_s, *keys)

    def _watched(self) -> Iterator[object]:
        return self._session.subscriptions()

    @property
    def _may_stay_idle(self) -> bool:
        return self._command is _COALESCED or super()._may_stay_idle

    def load(self) -> ConnectionLoad:
        load = super().load()
        return load._replace(requests=1) if self._command is _COALESCED else load
