"""WATCH on a router: cuts the parts of a cursor at the bounds of shards, and forwards a call that is for one node.

It returns the node's answer undecoded. If the parts are not as the shards need them, or are on several nodes, it
returns them grouped by node instead, and the client calls again for each group.

Invariants: a forwarded call is answered when one of its shards gets a new epoch, because its node may never answer. It
is refused as soon as its user loses the right to it (W17).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardKVError
from shardkv.limits import Limits
from shardkv.topology.documents import HASH_TOKENS, ShardDocument
from shardkv.topology.tokens import has_one_tag, hash_token
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.transport.channel import Channel
from shardkv.transport.serving.admission.open_watches import WaitingCalls
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Call, Reply, payload_of
from shardkv.wire.messages import Op
from shardkv.wire.spans import Span, is_one_key, overlap
from shardkv.wire.watch import (
    WatchAnswer,
    WatchPart,
    WatchRequest,
    check_watch,
    cursor_expired,
    has_tokens_like,
    problem_of,
)
from shardkv_router.node_calls import NodeLinks

Placed = list[tuple[ShardDocument, WatchPart]]
"""Parts, each with the shard that has its tokens."""


@dataclass(slots=True, eq=False)
class _Forwarded:
    """A call that waits on a node."""

    calls: WaitingCalls[_Forwarded]
    connection: ServerConnection
    call: Call
    shards: list[ShardDocument]
    channel: Channel
    id_on_node: int = 0

    def takes_reply(self, size: int) -> bool:
        """Find memory for a large page. Without any, its client gets an empty answer once there is, and asks again."""
        connection = self.connection
        if not isinstance(connection, ServerConnection):  # a `Feed`
            return True
        if connection.memory.take_for_reply(self.call.id, size, is_on_its_way=True):
            return True
        connection.memory.wait_for_reply(self.call, None, size, lambda: self.answer(WatchAnswer()), self.answer)
        return False

    def __call__(self, reply: Reply | ShardKVError) -> None:
        try:
            self.answer(payload_of(reply))
        except OutcomeUnknown:  # the connection to the node broke
            self.answer(WatchAnswer())
        except ShardKVError as error:
            self.answer(error)

    def answer(self, reply: Any) -> None:
        self.channel.forget(self.id_on_node)
        self.calls.reply(self.connection, self.call.id, reply)


class WatchForwarder:
    """The watches of one router. `check_rights` raises an error if a peer may not make a call."""

    def __init__(self, links: NodeLinks, limits: Limits) -> None:
        self.check_rights: Callable[[ServerConnection, Call], None] = lambda connection, call: None
        self.calls = WaitingCalls[_Forwarded](limits)
        self._links, self._limits = links, limits
        self._topology = Topology()

    def update(self, topology: Topology) -> None:
        """Use a newer topology. Requires: `check_rights` has it."""
        before, self._topology = self._topology, topology
        if topology.users is not before.users:
            for each in self.calls:
                try:
                    self.check_rights(each.connection, each.call)
                except ShardKVError as error:
                    each.answer(error)
        if len(self.calls) and (changed := set(topology.shards.changed_since(before.shards))):
            for each in self.calls:
                if any(shard.id in changed and _has_moved(shard, topology) for shard in each.shards):
                    each.answer(WatchAnswer())

    def on_closed(self, connection: ServerConnection) -> None:
        for each in self.calls.remove_all(connection):
            each.channel.forget(each.id_on_node)

    def handle(self, connection: ServerConnection, call: Call, view: KeyspaceView) -> None:
        request, cluster = WatchRequest.decode(call.payload), self._topology.cluster
        check_watch(request, self._limits)
        connection.has_watched = True
        cluster_id = None if cluster is None else cluster.cluster_id
        if request.cluster_id not in (None, cluster_id):
            raise cursor_expired("it belongs to another cluster.")
        placed = place(view, request)
        by_node: dict[str, list[WatchPart]] = {}
        for shard, part in placed:
            by_node.setdefault(shard.node, []).append(part)
        if (groups := list(by_node.values())) != [request.parts]:
            connection.reply(call.id, WatchAnswer(groups=groups, cluster_id=cluster_id))
        elif (channel := self._links.usable(placed[0][0].node)) is None:
            problems = [problem_of(shard.id, part, self._links.unavailable(shard)) for shard, part in placed]
            connection.reply(call.id, WatchAnswer(problems=problems))
        else:
            self._forward(_Forwarded(self.calls, connection, call, [shard for shard, _ in placed], channel), request)

    def _forward(self, forwarded: _Forwarded, request: WatchRequest) -> None:
        request.shards = [(shard.id, shard.epoch) for shard in forwarded.shards]
        request.page_bytes = min(request.page_bytes, self._limits.frame_bytes_max // 8)
        self.calls.add(forwarded.connection, forwarded.call, forwarded)
        message: Any = request
        try:
            forwarded.id_on_node = forwarded.channel.send(Call(0, 0, 0, None, Op.WATCH, message), forwarded)
        except ShardKVError as error:
            forwarded.answer(error)


def _has_moved(shard: ShardDocument, topology: Topology) -> bool:
    now = topology.shards.get(shard.id)
    return now is None or now.epoch != shard.epoch or now.dropped


def place(view: KeyspaceView, request: WatchRequest) -> Placed:
    """Return the parts of a call, cut at the bounds of shards. Neighbors in one shard are joined if equal (W5).

    Raises CursorExpired if they are of another kind of keyspace, and InvalidArgument unless they are in order.
    """
    placed: Placed = []
    end: Any = view.shards[0].start
    for part in request.parts:
        if part.low is None:
            low, high = _tokens_of(view, request)
            part = replace(part, low=low, high=high)
        if not has_tokens_like(part, view.shards[0].start):
            raise cursor_expired("its keyspace was replaced.")
        if end is None or part.low < end or overlap((part.low, part.high), (end, None)) is None:
            raise InvalidArgument("The parts of a watch must be in order, and none may be empty.")
        end = part.high
        for shard, piece in _cut(view, part):
            if placed and placed[-1][0] is shard and _continues(placed[-1][1], piece):
                piece = replace(piece, low=placed.pop()[1].low)
            placed.append((shard, piece))
    return placed


def _tokens_of(view: KeyspaceView, request: WatchRequest) -> Span:
    """Return the tokens that the watched keys can have."""
    start, stop = request.start, request.stop
    if view.partition == "range":
        return start, stop
    if is_one_key(start, stop) or has_one_tag(start, stop):
        token = hash_token(start)
        return token, token + 1 if token + 1 < HASH_TOKENS else None
    return 0, None


def _cut(view: KeyspaceView, part: WatchPart) -> Iterator[tuple[ShardDocument, WatchPart]]:
    tokens: Span = part.low, part.high
    for at in range(bisect_right(view.later_starts, tokens[0]), len(view.shards)):
        shard = view.shards[at]
        span = overlap(tokens, (shard.start, shard.stop))
        if span is None:
            return
        yield shard, part if span == tokens else replace(part, low=span[0], high=span[1])


def _continues(one: WatchPart, other: WatchPart) -> bool:
    return one.high == other.low and (one.position, one.frontier, one.after) == (
        other.position,
        other.frontier,
        other.after,
    )
