"""The payloads of CLIENTS, DISCONNECT and OWN_CLIENTS, and how the parts of a client add up. See PROTOCOL.md.

A *client* is all connections with the same user, name and process, on all routers and nodes. Each server derives the id
from these three, so the servers share no state, and the id outlasts a reconnect.

Invariant: a `ClientLabel` has only printable text of a bounded length, whatever the peer has sent.
"""

from typing import Annotated

import msgspec
from xxhash import xxh3_64_hexdigest

from shardkv.base.units import printable_value
from shardkv.public import public
from shardkv.wire.frames import Message
from shardkv.wire.hot_keys import CALL_BYTES
from shardkv.wire.messages import Name, ShortMessage

TEXT_LENGTH_MAX = 160
"""The most characters of a name or a process. The default name fits."""
BOUND_BYTES_MAX = 128
"""Longer bounds of a range are cut to this."""
WEB_CALLER = -1
"""The `ctx` of the calls that a router sends for the status page."""


class ClientLabel(Message):
    """Who a client is."""

    id: str
    name: str
    user: str
    process: str
    address: str


def label_of(name: str, user: str, process: str, host: str, address: str) -> ClientLabel:
    """Describe a peer by what it has sent. `address`: its host with its port, or its process on a Unix socket."""
    name, process = _shown(name or address), _shown(process)
    key = "\n".join((user, name, process or host))
    return ClientLabel(xxh3_64_hexdigest(key.encode())[:12], name, user, process, _shown(host))


def _shown(text: str) -> str:
    return printable_value(text[:TEXT_LENGTH_MAX].encode(errors="backslashreplace"))[:TEXT_LENGTH_MAX]


def shown_range(start: bytes, stop: bytes | None) -> tuple[bytes, bytes | None]:
    """Return a range as it is reported."""
    return start[:BOUND_BYTES_MAX], None if stop is None else max(start, stop)[:BOUND_BYTES_MAX]


@public("shardkv.admin")
class OpenCall(msgspec.Struct, frozen=True, gc=False):
    """A call that a router or node has not answered yet."""

    operation: str
    """The kind of request, such as get, put, scan or count."""
    seconds: float
    """For how long it has been open. Long counts, scans and range deletes consist of many requests."""
    keyspace: str
    """The name of its keyspace; empty if that is not known."""
    start: bytes | None
    """The start of the range that has its keys, cut to 128 bytes. None: you may not read it, or it has no keys."""
    stop: bytes | None
    """The end of that range, which is excluded. None: it has no end."""


@public("shardkv.admin")
class HeldSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A snapshot that a client has taken."""

    id: str
    """The id of the snapshot, as in `SnapshotStatus`."""
    age_s: float
    """Seconds since it was taken."""
    keyspace: str
    """The name of its keyspace."""
    start: bytes | None
    """The start of its range, cut to 128 bytes. None: you may not read the range."""
    stop: bytes | None
    """The end of its range, which is excluded. None: it has no end."""


@public("shardkv.admin")
class ClientStatus(msgspec.Struct, gc=False):
    """The connections of one process with the same name and user, to all routers and nodes."""

    id: str
    """For `Admin.disconnect`. It stays the same when a client with a name reconnects."""
    name: str
    """The `client_name`, or by default the client's program, host and pid. Without either: its address."""
    user: str
    """The user that it has logged in as; empty without a login."""
    process: str
    """The client's host and pid, as it reports them; empty if it does not."""
    address: str
    """The IP address that it connects from, or "local" for a Unix socket."""
    age_s: float = 0.0
    """Seconds since its oldest connection was opened, or its oldest snapshot was taken."""
    connections: int = 0
    """Number of its connections. 0: it has left a snapshot behind."""
    calls_s: float = 0.0
    """Requests per second, in the last 5 to 10 seconds."""
    rows_s: float = 0.0
    """Rows per second that these have read, counted, written or deleted."""
    bytes_s: float = 0.0
    """Bytes per second that it has sent and received."""
    oldest_call: OpenCall | None = None
    """The request that has been open for longest; None if there is none."""
    snapshots: list[HeldSnapshot] = []
    """The client's open snapshots."""
    watches: int = 0
    """Number of different ranges and channels on which its watches and subscriptions are waiting."""
    load_shares: dict[str, float] = {}
    """For each router and node that it calls: the share of its load there, from 0 to 1, the largest first."""

    @property
    def weight(self) -> float:
        """How busy it is. The list is sorted by this."""
        return self.calls_s + self.rows_s + self.bytes_s / CALL_BYTES


@public("shardkv.admin")
class Clients(msgspec.Struct, frozen=True):
    """The clients of a cluster."""

    clients: list[ClientStatus]
    """The busiest first."""
    total: int
    """Number of clients, including those beyond the limit."""
    silent: dict[str, str] = {}
    """For each router or node that did not answer: the reason. Its connections and snapshots are missing."""


class ClientsRequest(ShortMessage):
    """To a router: list the `limit` busiest clients, and all that have a snapshot. Nil: all."""

    limit: Annotated[int, msgspec.Meta(ge=1)] | None = None


class Disconnect(ShortMessage):
    """To a router: end the connections and snapshots of a client on all servers."""

    id: Name


class OwnClients(ShortMessage):
    """From a router: list your own clients. With `disconnect`: only the one with this id, and disconnect it."""

    disconnect: Name | None = None


class ClientPart(Message):
    """What one connection, snapshot or server knows of a client."""

    status: ClientStatus
    watched: set[int] = set()
    """A hash of each range that it watches, because a watch may wait on several servers."""

    @classmethod
    def of(cls, label: ClientLabel) -> ClientPart:
        return cls(ClientStatus(label.id, label.name, label.user, label.process, label.address))

    def add_to(self, parts: dict[str, ClientPart]) -> None:
        """Add it to the part with its id."""
        whole = parts.setdefault(self.status.id, self)
        total, own = whole.status, self.status
        if whole is not self:
            total.address = min(total.address, own.address)  # an IP address rather than "local"
            total.age_s = max(total.age_s, own.age_s)
            total.connections += own.connections
            total.calls_s += own.calls_s
            total.rows_s += own.rows_s
            total.bytes_s += own.bytes_s
            if own.oldest_call and (not total.oldest_call or own.oldest_call.seconds > total.oldest_call.seconds):
                total.oldest_call = own.oldest_call
            if own.snapshots:
                total.snapshots = [*{each.id: each for each in total.snapshots + own.snapshots}.values()]
            whole.watched |= self.watched
        total.watches = len(whole.watched)
