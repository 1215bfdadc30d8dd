"""The connection of `Admin`: sends requests through any router, and retries them until they are answered or time out.

Invariant: each change has a token, and the cluster applies it at most once per token, so a retry is always safe. If
there is no answer in time, the token is in the `OutcomeUnknown` error.
"""

import random
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import msgspec

from shardkv.base.forks import call_on_fork, notice_fork
from shardkv.base.units import encode_number
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.client.blocking.dialer import Dialer
from shardkv.client.core.outcome import ConnectionLost
from shardkv.client.core.retries import pause_s
from shardkv.errors import (
    AuthError,
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    RemoteProtocolError,
    RouterUnavailable,
    ShardKVError,
    UnavailableError,
    UnknownOperation,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.address import Address, is_socket, parse_address
from shardkv.transport.old_access import for_nodes
from shardkv.transport.security.access import VERB_RIGHTS, not_owner
from shardkv.wire.frames import Call, Message, payload_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op

OUTDATED_HINT = "The cluster runs a version without this. Upgrade it first."
KEYSPACE = "default"
"""Every connection needs a keyspace; admin requests ignore it."""
ATTEMPT_TIMEOUT_S = 10.0
"""Timeout of one attempt, unless a third of the request's timeout is longer. A router that does not even answer a ping
is left sooner, if there is another one."""
QUICK_ATTEMPTS = 2
"""A request leaves this many silent peers, and then waits. It may be what keeps them busy: a status costs a TLS
handshake with every process. On a slow machine, no timeout would otherwise be long enough."""
REPLY_TIME_MIN_S = 0.05
RETRIED_ERRORS = (UnavailableError, OutcomeUnknown, DeadlineExceeded)
TIME_LEFT: ContextVar[Callable[[], float] | None] = ContextVar("time_left", default=None)
"""Set by a command with a limit: a function that returns its remaining seconds, and raises once there are none."""
LAST_REQUEST_S = 1.0
"""A request that starts just before that limit still gets this long."""


class AdminConnection:
    """Keeps one connection, to the router that answered last. Thread-safe; requests are sent one at a time."""

    def __init__(self, addresses: Sequence[Address], *, me: Identity, timeout_s: float) -> None:
        self._me = me
        self._timeout_s = timeout_s
        """Time for a request, including all attempts."""
        self._dialer = Dialer(addresses, me=me, keyspace=KEYSPACE, limits=DEFAULT_LIMITS)
        self._connection: BlockingConnection | None = None
        self._router_socket = ""
        self._closed = False
        self._lock = threading.Lock()
        call_on_fork(self)

    def on_fork(self) -> None:
        """Start over in a forked child: the connection belongs to the parent, and the lock may be held forever."""
        self._lock = threading.Lock()
        self._drop()

    def query[T](self, command: str, kind: type[T], /, *, field: str = "", timeout_s: float = 0, **args: Any) -> T:
        """Send a query without the arguments that are None, and return a `field` of the reply. Default: `command`."""
        given = {name: value for name, value in args.items() if value is not None}
        return _decode_field(self._send(command, given, timeout_s=timeout_s), field or command, kind)

    def change[T](self, command: str, args: dict[str, Any], token: str | None, kind: type[T], *, field: str = "") -> T:
        """Send a change, by default with a random token, and return the reply, or a `field` of it."""
        reply = self._send(command, args, token or secrets.token_hex(8))
        return _decode_field(reply, field, kind) if field else _decode(reply, kind)

    def call[T](self, op: Op, message: Message, kind: type[T], *, takes_s: float) -> T:
        """Send a query that the router answers itself, after about `takes_s`, and return the reply."""
        return _decode(self._request(op, message, op.name.lower(), None, self._timeout_s + takes_s), kind)

    def _send(
        self, command: str, arguments: dict[str, Any], token: str | None = None, *, timeout_s: float = 0
    ) -> msgspec.Raw:
        request = {"verb": command, **arguments} | ({"token": token} if token is not None else {})
        try:
            return self._request(Op.META_ADMIN, request, command, token, timeout_s or self._timeout_s)
        except AuthError as error:
            # A router leaves the commands that it does not know to the owner. For the others, it names a right.
            if self._me.login and command in VERB_RIGHTS and error.message == not_owner().message:
                raise UnknownOperation(f"The router does not know {command}.", hint=OUTDATED_HINT) from error
            raise
        except InvalidArgument as error:
            if any(f"unknown field `{name}`" in error.message for name in arguments):
                error.hint = OUTDATED_HINT
            raise

    def _request(self, op: Op, request: object, command: str, token: str | None, timeout_s: float) -> msgspec.Raw:
        """Send a request and return the reply. `command`: its name in errors.

        Raises the error in the reply, UnavailableError and DeadlineExceeded; with a token, also OutcomeUnknown.
        """
        notice_fork()
        if (time_left_s := TIME_LEFT.get()) is not None:
            timeout_s = min(timeout_s, max(round(time_left_s(), 1), LAST_REQUEST_S))
        try:
            payload = msgspec.Raw(msgspec.msgpack.encode(request, enc_hook=encode_number))
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidArgument(f"The arguments cannot be sent: {error}.") from None
        deadline = time.monotonic() + timeout_s
        attempt_s = max(ATTEMPT_TIMEOUT_S, timeout_s / 3)
        attempt, silences, maybe_applied = 0, 0, False
        problem: ShardKVError | None = None
        while True:
            try:
                with self._lock:
                    connection = self._connected(timeout_s, deadline)
                    replaceable = connection.replaceable
                    connection.replaceable = replaceable and silences < QUICK_ATTEMPTS
                    try:
                        return self._send_once(connection, op, payload, min(deadline, time.monotonic() + attempt_s))
                    finally:
                        connection.replaceable = replaceable
                        silences += connection.silent
            except RETRIED_ERRORS as error:
                if not self._dialer.has_connected:
                    raise  # the dialer has retried for as long as that makes sense
                maybe_applied = maybe_applied or not isinstance(error, UnavailableError)
                unanswered = isinstance(error, DeadlineExceeded | OutcomeUnknown) or time.monotonic() >= deadline
                if isinstance(error, RouterUnavailable):
                    unanswered = error.__cause__ is None
                if problem is None or not unanswered:
                    problem = error  # keep it if the last attempt, which has hardly any time, gets no answer
            left_s = deadline - time.monotonic()
            pause = pause_s(attempt, random.random(), left_s=left_s, needed_s=REPLY_TIME_MIN_S)
            if pause is None:
                if token is None and isinstance(problem, OutcomeUnknown):  # a query has no outcome to be unsure of
                    raise DeadlineExceeded(f"No answer to {command} within {timeout_s:g} s. {problem.message}")
                if token is None or not maybe_applied:
                    raise problem
                raise OutcomeUnknown(
                    f"{command} may or may not have been applied: no answer within {self._timeout_s:g} s. "
                    f"{problem.message}",
                    hint=f"Retry with token={token!r}; the change is applied at most once.",
                    detail={"token": token},
                )
            time.sleep(pause)
            attempt += 1

    def connect(self) -> None:
        """Connect without a request, which could need a right. Raises the errors of `Dialer.connect`."""
        with self._lock:
            self._connected(self._timeout_s, time.monotonic() + self._timeout_s)

    def open_node(self, name: str, address: str, deadline: float) -> BlockingConnection:
        """Open a connection to a node with the same identity, for the caller to close. Raises OSError."""
        where, node = parse_address(address), Identity("node", name)
        me = for_nodes(self._me, self._router_socket) if self._router_socket and not is_socket(where[0]) else self._me
        me = replace(me, cluster_id=self._dialer.bond.cluster_id)  # the nodes of all clusters have the same names
        return BlockingConnection.open(
            where, me=me, keyspace=KEYSPACE, limits=DEFAULT_LIMITS, deadline=deadline, expected=node
        )

    def close(self) -> None:
        notice_fork()
        with self._lock:
            self._closed = True
            self._drop()

    def _send_once(self, connection: BlockingConnection, op: Op, payload: msgspec.Raw, deadline: float) -> msgspec.Raw:
        outcome = connection.request(Call(0, 0, 0, None, op, payload), deadline)
        if not isinstance(outcome, ConnectionLost):
            try:
                return payload_of(outcome).copy()  # the next reply overwrites this buffer
            except RETRIED_ERRORS:
                self._drop()
                raise
            except AuthError as error:
                if not connection.has_missed_socket:
                    raise
                self._drop()
                raise UnavailableError("The router did not answer in time on its Unix socket.") from error
        if connection.silent:
            self._dialer.avoid(connection.address)
        self._drop()
        raise (OutcomeUnknown if outcome.sent else UnavailableError)(outcome.reason)

    def _connected(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Return a usable connection. Raises RouterUnavailable."""
        if self._closed:
            raise ClientClosed("This Admin was closed.")
        if self._connection is not None and self._connection.hello.cluster_id in self._dialer.bond.left:
            self._drop()
        if self._connection is None or not self._connection.quiet():
            self._drop()
            self._connection = self._dialer.connect(timeout_s, deadline)
            self._router_socket = self._connection.socket_path
        return self._connection

    def _drop(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _decode_field[T](payload: msgspec.Raw, name: str, kind: type[T]) -> T:
    """Return a field of a reply, which may have others that this version does not know."""
    return _decode(_decode(payload, dict[str, msgspec.Raw])[name], kind)


def _decode[T](payload: msgspec.Raw, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(payload, type=kind)
    except msgspec.MsgspecError as error:
        raise RemoteProtocolError(f"The reply of the cluster is invalid: {error}.") from error
