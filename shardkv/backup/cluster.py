"""How a backup or restore reaches the cluster: admin commands through a router, and data directly to the nodes."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec

from shardkv.backup.results import OnProgress
from shardkv.backup.time_limit import TimeLimit
from shardkv.base.outages import OutagePolicy
from shardkv.base.retrying import retry
from shardkv.client.blocking.connection import BlockingConnection, reason_of
from shardkv.client.core.outcome import ConnectionLost
from shardkv.errors import (
    DeadlineExceeded,
    DiskFull,
    InvalidArgument,
    OutcomeUnknown,
    RouterUnavailable,
    RoutingError,
    ShardKVError,
    ShardUnavailable,
    UnavailableError,
)
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.topology.documents import CONTROLLER_SETTINGS, USERS
from shardkv.topology.view import Topology
from shardkv.wire.frames import Call, payload_of
from shardkv.wire.messages import Op, raw

RETRIED = (UnavailableError, RoutingError, DeadlineExceeded, OutcomeUnknown)
"""The errors of a node that does not answer, or no longer serves a shard."""
CONNECT_TIMEOUT_S = 3.0
STEP_TIMEOUT_S = 5.0
"""A node that is silent for this long has probably lost its shards to others."""
USUAL_TIMEOUT_S = 30.0
"""The default timeout, for which the limits of single steps are chosen."""
KEEP_ALIVE_S = 20.0
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 1.0


def outage_policy(limit_s: float, *, outlasts_overload: bool = True) -> OutagePolicy:
    """A full disk is not waited for, since a restore fills the disk itself, and a backup keeps its files."""
    return OutagePolicy(limit_s, outlasts_overload=outlasts_overload, fatal=(DiskFull,))


class Connection(Protocol):
    """The connection of an `Admin`."""

    def query[T](self, command: str, kind: type[T], /, *, field: str = "", **args: Any) -> T: ...

    def change[T](self, command: str, args: dict[str, Any], token: str | None, kind: type[T]) -> T: ...

    def open_node(self, name: str, address: str, deadline: float) -> BlockingConnection: ...


class NodeLink:
    """A connection to a node, for one thread at a time. At most one call is unanswered."""

    def __init__(self, name: str, connection: BlockingConnection, timeout_s: float) -> None:
        self.name = name
        self._connection = connection
        self._timeout_s = timeout_s
        self._lock = threading.RLock()
        self._idle_since: float | None = time.monotonic()
        """None: a call is unanswered, or the link is closed."""

    def send(self, op: Op, message: Any = None, *, timeout_s: float = 0) -> None:
        with self._lock:
            self._idle_since = None
        self._allowed_s = timeout_s or self._timeout_s
        self._connection.send([Call(0, 0, 0, None, op, raw(message))], time.monotonic() + self._allowed_s)

    def receive(self) -> msgspec.Raw:
        """Return the answer. Raises the node's error."""
        [outcome] = self._connection.receive(time.monotonic() + self._allowed_s)
        if isinstance(outcome, ConnectionLost):
            raise ShardUnavailable(outcome.reason)
        answer = payload_of(outcome).copy()
        self._idle_since = time.monotonic()
        return answer

    def call(self, op: Op, message: Any = None, *, timeout_s: float = 0) -> msgspec.Raw:
        self.send(op, message, timeout_s=timeout_s)
        return self.receive()

    def keep_alive(self) -> None:
        """Ping the node if the link's thread is waiting for a slow location. Another thread may call this."""
        with self._lock, suppress(ShardKVError):  # the next call fails too
            if self._idle_since is not None and time.monotonic() - self._idle_since > KEEP_ALIVE_S:
                self.call(Op.PING)

    def close(self) -> None:
        with self._lock:
            self._idle_since = None
        self._connection.close()


@dataclass(frozen=True)
class Cluster:
    """A cluster, and how one command uses it."""

    connection: Connection
    timeout_s: float
    """For one call, and for waiting until the cluster has overcome a failure."""
    rate_bytes_s: int
    on_progress: OnProgress
    secret_file: str = ""
    """The path of the secret that the connection has, if any."""
    limit: TimeLimit = field(default_factory=TimeLimit)
    """For the whole command. Each admin request and each report of progress checks it."""

    def __post_init__(self) -> None:
        if self.rate_bytes_s < 0:
            raise InvalidArgument(f"The rate must not be negative, got {self.rate_bytes_s}.")

    def scaled(self, seconds: float) -> float:
        """Return the limit for one step. It grows with a timeout above the default, for slow machines."""
        return seconds * max(1.0, self.timeout_s / USUAL_TIMEOUT_S)

    def view(self) -> tuple[Topology, dict[str, bytes]]:
        """Return the current topology, and the documents of users and settings."""
        revision, entries = self.connection.query("backup_view", tuple[int, list[tuple[str, bytes, int]]])
        documents = {key: value for key, value, _ in entries if key.startswith((USERS, CONTROLLER_SETTINGS))}
        return Topology().with_entries(revision, entries), documents

    def topology(self) -> Topology:
        return self.view()[0]

    def nodes(self) -> Topology:
        """Return a current topology that may have only the nodes. Its cost does not grow with the shards."""
        viewed = self.connection.query("backup_view", tuple[int, list[tuple[str, bytes, int]]], only_nodes=True)
        return Topology().with_entries(*viewed)

    def limits(self) -> Limits:
        """Return the limits on the sizes of keys, values and frames: the cluster's, if they are above the defaults."""
        known = self.connection.query("backup_view", Limits, field="limits")
        return Limits(
            key_bytes_max=max(known.key_bytes_max, DEFAULT_LIMITS.key_bytes_max),
            value_bytes_max=max(known.value_bytes_max, DEFAULT_LIMITS.value_bytes_max),
            frame_bytes_max=max(known.frame_bytes_max, DEFAULT_LIMITS.frame_bytes_max),
        )

    def change(self, command: str, **args: Any) -> dict[str, Any]:
        return self.connection.change(command, args, None, dict[str, Any])

    def link(self, topology: Topology, name: str) -> NodeLink:
        """Connect to a node. Raises ShardUnavailable."""
        node = topology.nodes.get(name)
        if node is None:
            raise ShardUnavailable(f"Node {name} has not registered.")
        deadline = time.monotonic() + self.scaled(CONNECT_TIMEOUT_S)
        try:
            connection = self.connection.open_node(name, node.address, deadline)
        except RouterUnavailable as error:
            raise ShardUnavailable(error.message) from error
        except OSError as error:
            raise ShardUnavailable(
                f"Node {name} at {node.address} was not reached: {reason_of(error)}.",
                hint="Run this command as the user that started the cluster."
                if isinstance(error, PermissionError)
                else "Start it, or run this command on a machine that reaches the nodes.",
            ) from error
        return NodeLink(name, connection, self.timeout_s)

    def retrying[T](self, attempt: Callable[[], T], on_failure: Callable[[ShardKVError], object]) -> T:
        """Repeat `attempt` after errors that pass, for up to `timeout_s` after the first one.

        An overload may last for any time.
        """
        return retry(attempt, outage_policy(self.timeout_s), on_failure)
