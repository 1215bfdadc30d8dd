"""Requests of the launcher to its cluster: health checks, and a watch of the desired state of the nodes.

A health check pings every process of a cluster, and reads through each router. Invariant: a process counts as healthy
only if it answers at the address that is registered for the pid that runs now. Files are not trusted.
"""

import os
import threading
import time
from collections.abc import Container, Iterable, Mapping
from contextlib import closing, suppress
from typing import Any
lazy from http.client import HTTPConnection, HTTPException

import msgspec

from shardkv.base.system import wakeup_pipe
from shardkv.client.blocking.connection import BlockingConnection, reason_of
from shardkv.errors import ShardKVError, UnavailableError, VersionMismatch
from shardkv.launcher.in_place import stop_signals_blocked
from shardkv.launcher.plan import META, WEB, WEB_HOST
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.documents import WANTED, DesiredNodeDocument
from shardkv.topology.view import Topology
from shardkv.transport.address import parse_address
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, MetaEntries, MetaWatch, Op, Page, ScanRequest, decode_any

KEYSPACE = "default"
PING_TIMEOUT_S = 1.0
PAGE_BYTES = 64 * 1024


class Registered(msgspec.Struct, frozen=True):
    """The pid and address with which a process is registered."""

    pid: int
    address: str


class HealthReport(msgspec.Struct):
    """The result of a health check: the addresses of the processes that answered, and the problems of the others."""

    addresses: dict[str, str] = {}
    problems: dict[str, str] = {}
    registered: dict[str, Registered] = {}
    """Registrations in the metadata store, by process name."""
    keyspaces: dict[str, Any] = {}
    cluster_id: str | None = None
    mismatch: VersionMismatch | None = None
    """Why this release cannot talk to the metadata process."""


def check_health(
    meta_address: str,
    pids: Mapping[str, int],
    *,
    remembered: Mapping[str, Registered] | None = None,
    web_port: int | None = None,
) -> HealthReport:
    """Ping every process in `pids` (by name; pid 0 if it does not run).

    `remembered`: last known registrations, used if the metadata process does not answer. `web_port`: that of the
    web process, if there is one.
    """
    health = HealthReport(registered=dict(remembered or {}))
    try:
        status = decode_any(ask(meta_address, Op.STATUS, NOTHING, timeout_s=PING_TIMEOUT_S))
    except ShardKVError as error:
        health.problems[META] = error.message
        health.mismatch = error if isinstance(error, VersionMismatch) else None
    else:
        health.cluster_id, health.keyspaces = status["cluster_id"], status["keyspaces"]
        health.addresses[META] = meta_address
        registered = {META: {"pid": status["pid"], "address": meta_address}, **status["nodes"], **status["routers"]}
        health.registered = {name: Registered(one["pid"], one["address"]) for name, one in registered.items()}
    if web_port is not None:
        _check_web(health, web_port)
    for name, pid in pids.items():
        known = health.registered.get(name)
        if name == META or (name == WEB and web_port is not None):
            continue
        if known is None or known.pid != pid:
            health.problems[name] = "It has not registered yet."
            continue
        try:
            ask(known.address, Op.PING, NOTHING, cluster_id=health.cluster_id, timeout_s=PING_TIMEOUT_S)
        except ShardKVError as error:
            health.problems[name] = error.message
        else:
            health.addresses[name] = known.address
    return health


def _check_web(health: HealthReport, port: int) -> None:
    """Ask the web process for its pid, since it does not register in the metadata store."""
    url = f"http://{WEB_HOST}:{port}"
    try:
        with closing(HTTPConnection(WEB_HOST, port, timeout=PING_TIMEOUT_S)) as connection:
            connection.request("GET", "/ready")
            pid = msgspec.json.decode(connection.getresponse().read(PAGE_BYTES), type=dict[str, int])["pid"]
    except OSError, HTTPException, msgspec.MsgspecError, KeyError:
        health.problems[WEB] = f"It does not answer at {url}."
    else:
        health.registered[WEB], health.addresses[WEB] = Registered(pid, url), url


def routing_problem(routers: Iterable[str], cluster_id: str | None, keyspaces: Container[str]) -> str:
    """Read from every shard of `default` through each router. Return why that is not possible, or an empty string."""
    if "default" not in keyspaces:  # it was dropped
        return ""
    try:
        for address in routers:
            end = time.monotonic() + PING_TIMEOUT_S
            start: bytes | None = b""
            while start is not None:
                scan = ScanRequest(
                    start=start, stop=None, reverse=False, keys_only=True, limit=1, page_bytes=PAGE_BYTES, shards=None
                )
                remaining_s = end - time.monotonic()
                page = Page.decode(ask(address, Op.SCAN, scan, cluster_id=cluster_id, timeout_s=remaining_s))
                start = None if page.keys else page.frontier
    except ShardKVError as error:
        return error.message
    return ""


def forget(meta_address: str, name: str) -> None:
    """Remove a router from the metadata store. If the store is unreachable, the next start does this."""
    with suppress(ShardKVError):
        ask(meta_address, Op.META_ADMIN, {"verb": "forget", "name": name}, timeout_s=PING_TIMEOUT_S)


def ask(address: str, op: Op, message: Any, *, timeout_s: float, cluster_id: str | None = None) -> msgspec.Raw:
    """Send one request on a new connection, and return the reply. Raises ShardKVError."""
    deadline = time.monotonic() + timeout_s
    with closing(connect(address, deadline, cluster_id)) as connection:
        return connection.call(op, message, deadline)


def release_at(address: str, timeout_s: float) -> str | None:
    """Return the release that a process names in its hello. Raises ShardKVError."""
    with closing(connect(address, time.monotonic() + timeout_s)) as connection:
        return connection.hello.release if connection.hello else None


def connect(address: str, deadline: float, cluster_id: str | None = None) -> BlockingConnection:
    """Open a connection. Raises ShardKVError."""
    me = Identity("launcher", "launcher", cluster_id)
    try:
        return BlockingConnection.open(
            parse_address(address), me=me, keyspace=KEYSPACE, limits=DEFAULT_LIMITS, deadline=deadline
        )
    except OSError as error:
        raise UnavailableError(f"{address} does not answer: {reason_of(error)}.") from error


WATCH_TIMEOUT_MS = 20_000
"""The metadata process answers a watch request after this time if nothing has changed."""
REPLY_GRACE_S = 5.0
RETRY_PAUSE_S = 0.5


class DesiredNodesWatcher:
    """Watches the desired state of the nodes in the metadata store, in a thread. `fd` becomes readable when it changes.

    Invariant: the result is always the newest state received. It does not change while the store is unreachable.
    """

    def __init__(self, meta_address: str) -> None:
        self._address = meta_address
        self.fd, self._writer = wakeup_pipe()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._topology = Topology()
        """Only the desired state of the nodes, without other documents."""
        self._thread = threading.Thread(target=self._run, name="desired-nodes", daemon=True)
        with stop_signals_blocked():
            self._thread.start()

    def desired_nodes(self) -> Mapping[str, DesiredNodeDocument]:
        """Return the desired state by node name, and reset `fd`. Nodes without an entry stay as they are."""
        with suppress(BlockingIOError):
            os.read(self.fd, 1024)
        with self._lock:
            return self._topology.wanted

    def close(self) -> None:
        """Stop watching. The thread ends with the next reply, or with the process."""
        with self._lock:
            self._closed.set()
            os.close(self.fd)
            os.close(self._writer)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                with closing(connect(self._address, time.monotonic() + REPLY_GRACE_S)) as connection:
                    while not self._closed.is_set():
                        deadline = time.monotonic() + WATCH_TIMEOUT_MS / 1000 + REPLY_GRACE_S
                        request = MetaWatch(self._topology.revision, WATCH_TIMEOUT_MS)
                        self._apply(MetaEntries.decode(connection.call(Op.META_WATCH, request, deadline)))
            except OSError, ShardKVError:
                self._closed.wait(RETRY_PAUSE_S)

    def _apply(self, reply: MetaEntries) -> None:
        if reply.revision < self._topology.revision:
            self._topology = Topology()  # an older store: read everything again
            return
        changed = [(entry.key, entry.value) for entry in reply.entries if entry.key.startswith(WANTED)]
        with self._lock:
            if self._closed.is_set():
                return
            is_first = self._topology.revision == 0
            self._topology = self._topology.with_entries(reply.revision, changed)
            if changed or is_first:
                with suppress(BlockingIOError):
                    os.write(self._writer, b"w")
