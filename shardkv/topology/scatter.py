"""Splits requests by node, for routers and direct clients, which get the `Routes` for that from a router.

Invariant: according to the view, the node of each part owns the shards of all its rows. Each row names its shard and
epoch, so a node can reject rows that were routed with an outdated view.
"""

from bisect import bisect_right
from collections.abc import Sequence

import msgspec

from shardkv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    RemoteProtocolError,
    RoutingError,
    ShardKVError,
    ShardUnavailable,
    UnavailableError,
)
from shardkv.topology.documents import Partition, ShardDocument, TopologyBound
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.wire.frames import Rows, Write, shard_of
from shardkv.wire.messages import RoutesReply, ShardProblem
from shardkv.wire.rows import split
from shardkv.wire.transactions import is_commit

SHARDS_NAMED = 5
"""Maximum number of shards listed in an error message."""
DISPENSABLE = (UnavailableError, OutcomeUnknown, DeadlineExceeded)
"""Errors after which a partial answer skips the shard immediately. A request to a shard that is moving is retried."""


class NodeRows(msgspec.Struct, gc=False):
    """The rows of a request that go to one node."""

    node: str
    rows: Rows
    places: Sequence[int] | None
    """Places of these rows in the request; None: all rows."""


def scatter(view: KeyspaceView, rows: Rows) -> list[NodeRows]:
    """Split a request into one part for each node, and set the `routes` of its rows.

    A transaction goes to the shard of its home key. Raises InvalidArgument for any other write with expected versions
    that spans several shards.
    """
    keys = rows.keys
    if len(keys) == 1:
        position = bisect_right(view.later_starts, view.token_of(keys[0]))
        rows.routes = [view.routes[position]]
        return [NodeRows(view.nodes[view.owners[position]], rows, None)]
    if isinstance(rows, Write) and isinstance(rows.kinds, bytes) and is_commit(rows):
        position = view.position(keys[0])
        rows.routes = [view.routes[position]] * len(keys)
        return [NodeRows(view.nodes[view.owners[position]], rows, None)]
    rows.routes, parts = view.by_owner(keys)
    if isinstance(rows, Write) and rows.expected is not None and not rows.apart:
        _check_one_shard(view, keys, rows.routes)
    if len(parts) == 1:
        return [NodeRows(view.nodes[next(iter(parts))], rows, None)]
    return [NodeRows(view.nodes[owner], split(rows, mask), places) for owner, (mask, places) in sorted(parts.items())]


def _check_one_shard(view: KeyspaceView, keys: Sequence[bytes], routes: Sequence[int]) -> None:
    """Check that all keys are in one shard. Raises InvalidArgument, with a key of each shard."""
    if routes.count(routes[0]) == len(routes):
        return
    shards = {shard_of(route): route for route in dict.fromkeys(routes)}
    named = list(shards.items())[:SHARDS_NAMED]
    examples = [f"{keys[routes.index(route)][:40]!r} is in shard {shard}" for shard, route in named]
    hint = (
        "Keys with the same {tag} share a shard."
        if view.partition == "hash"
        else "Keys that are close together usually share a shard."
    )
    raise InvalidArgument(
        f"All keys of a write with conditions must be in one shard; these are in {len(shards)}: {', '.join(examples)}.",
        detail={"shards": sorted(shards)},
        hint=f"Pass atomic=True to write across shards. {hint}",
    )


def missing_shard(shard: ShardDocument, error: ShardKVError) -> ShardProblem:
    """Return the problem for a shard that is missing from a partial answer. The detail has its token range."""
    error = as_read(error)
    detail = {**error.detail, "shard": shard.id, "start": shard.start, "stop": shard.stop}
    return ShardProblem(shard.id, error.code, error.message, detail, error.hint)


def as_read(error: ShardKVError) -> ShardKVError:
    """Return the error that the caller of a read gets.

    Reading changes nothing, so an unknown outcome means an unavailable shard. So does a shard that its node refuses:
    callers do not need to know which node was tried.
    """
    if isinstance(error, OutcomeUnknown):
        return ShardUnavailable(f"A node became unavailable during the read: {error.message}")
    if isinstance(error, RoutingError):
        return ShardUnavailable(
            f"A shard is unavailable: {error.message}", detail=error.detail, hint="Other shards keep working; retry."
        )
    return error


_LOWEST: dict[Partition, TopologyBound] = {"hash": 0, "range": b""}


class Routes:
    """The shards of a keyspace and the addresses of their nodes, at a revision of the topology. It never changes.

    A client needs them to send requests directly to the nodes. A router sends them as columns with one row per shard
    (10,000 shards: about 137 KiB). They may be outdated at any time. That is safe, because they only select the node:
    each node checks that it owns the shard at the epoch in the request.
    """

    __slots__ = ("addresses", "cluster_id", "revision", "shards", "view", "writable")

    def __init__(
        self,
        cluster_id: str,
        revision: int,
        view: KeyspaceView,
        addresses: dict[str, str],
        writable: list[bytes] | None = None,
    ) -> None:
        self.writable = None if writable is None else tuple(writable)
        """Prefixes of the keys that the client may write; None: all keys."""
        self.cluster_id = cluster_id
        self.revision = revision
        self.view = view
        self.shards: dict[int, ShardDocument] = {shard.id: shard for shard in view.shards}
        self.addresses = addresses
        """HOST:PORT or unix:PATH by node name, for the nodes that clients may connect to."""


def build_routes_reply(topology: Topology, keyspace: str) -> RoutesReply:
    """Build a router's reply with the routes of a keyspace. Raises UnknownKeyspace."""
    view = topology.keyspace(keyspace)
    reachable = {} if topology.settings.routers_only else topology.nodes
    names = sorted({shard.node for shard in view.shards})
    number_of = {name: number for number, name in enumerate(names)}
    return RoutesReply(
        cluster_id=topology.cluster.cluster_id if topology.cluster else "",
        revision=topology.revision,
        partition=view.partition,
        starts=[shard.start for shard in view.shards],
        shards=[shard.id for shard in view.shards],
        epochs=[shard.epoch for shard in view.shards],
        owners=[number_of[shard.node] for shard in view.shards],
        nodes=[(name, reachable[name].address if name in reachable else "") for name in names],
        with_loss=[shard.id for shard in view.shards if topology.pending_loss_term(shard)],
    )


def parse_routes_reply(reply: RoutesReply, keyspace: str) -> Routes | None:
    """Parse the routes in a router's reply. None: the client has the newest ones. Raises RemoteProtocolError."""
    if reply.partition is None:
        return None
    names = [name for name, _ in reply.nodes]
    stops = [*reply.starts[1:], None]
    try:
        shards = [
            ShardDocument(shard, keyspace, start, stop, epoch, names[owner])
            for shard, start, stop, epoch, owner in zip(
                reply.shards, reply.starts, stops, reply.epochs, reply.owners, strict=True
            )
        ]
        view = KeyspaceView(keyspace, reply.partition, shards)
    except (ValueError, IndexError, TypeError) as error:
        raise RemoteProtocolError(f"A router sent invalid routes: {error}.") from None
    if not shards or view.shards != shards or shards[0].start != _LOWEST[reply.partition]:
        raise RemoteProtocolError("The routes from a router do not cover the keyspace in order.")
    addresses = {name: address for name, address in reply.nodes if address}
    return Routes(reply.cluster_id, reply.revision, view, addresses, reply.writable)
