"""`WatchService`: accepts the WATCH calls of a node."""

from __future__ import annotations

from functools import partial

from shardkv.errors import InvalidArgument
from shardkv.transport.server_connection import ServerConnection
from shardkv.transport.waiting_calls import WaitingCalls
from shardkv.wire.features import WATCH
from shardkv.wire.frames import Call
from shardkv.wire.watch import WatchRequest, check_watch
from shardkv_node.long_calls import Steps
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.watch.call import Surroundings, WatchCall
from shardkv_node.watch.keepers import Keepers
from shardkv_node.watch.replies import Replies


class WatchService:
    """The watches of one node. With `history_bytes` 0 it refuses them."""

    def __init__(self, context: NodeContext, steps: Steps, history_bytes: int) -> None:
        store, committer = context.store, context.committer
        self._context, self._history_bytes = context, history_bytes
        self.keepers = Keepers(store, context.ownership, committer, lambda: context.views.newest, history_bytes)
        self._around = Surroundings(context, steps, self.keepers, Replies(store, committer))
        self._calls = WaitingCalls[WatchCall](context.limits)
        store.writer.history.is_locked = committer.claims.is_locked

    def handle(self, connection: ServerConnection, call: Call, deadline: float | None) -> None:
        request, rights = WatchRequest.decode(call.payload), connection.handshake.rights
        check_watch(request, self._context.limits)
        if request.shards is None or len(request.shards) != len(request.parts) or (rights and rights.user):
            raise InvalidArgument("Only a router can send a watch to a node.", hint="Send it to a router.")
        self._context.features.require(WATCH)
        if not self._history_bytes:
            raise InvalidArgument(
                f"Node {self._context.me().name} keeps no history for watches.",
                hint="Set history_bytes in [node] above 0, and restart the node.",
            )
        waiting = WatchCall(self._around, connection, call.id, request, partial(self._calls.reply, connection, call.id))
        self._calls.add(connection, call, waiting)
        waiting.wake()

    def on_gone(self, connection: ServerConnection) -> None:
        for call in self._calls.remove_all(connection):
            call.end()

    def status(self) -> dict[str, int]:
        return {"watches": len(self._calls), "history_bytes": sum(self.keepers.sizes())}
