"""`WatchService`: accepts the WATCH calls of a node, and the calls about its history."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.admission.open_watches import WaitingCalls
from shardkv.transport.serving.server import reply_with
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import Call
from shardkv.wire.history import ConfirmHistory, EndHistory, LimitHistory, ListedHistory, ListHistory
from shardkv.wire.messages import Op
from shardkv.wire.watch import WatchRequest, check_watch
from shardkv_node.reads.long_calls import LongCalls
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.peers import Peers
from shardkv_node.watch.call import WatchCall, WatchContext
from shardkv_node.watch.history_manager import HistoryManager
from shardkv_node.watch.listing import list_ranges
from shardkv_node.watch.replies import Replies

HISTORY_OPS = (Op.LIST_HISTORY, Op.END_HISTORY, Op.LIMIT_HISTORY, Op.CONFIRM_HISTORY)


class WatchService:
    """The watches of one node. With `history_bytes` 0 it refuses them."""

    def __init__(self, context: NodeContext, steps: LongCalls, peers: Peers, history_bytes: int) -> None:
        store, committer = context.store, context.committer
        self._context, self._history_bytes = context, history_bytes
        self.histories = HistoryManager(context, peers, history_bytes)
        self._tasks = Tasks()
        self._shared = WatchContext(context, steps, self.histories, Replies(store, committer))
        self._calls = WaitingCalls[WatchCall](context.limits)
        store.writer.history.is_locked = committer.claims.is_locked

    def handle(self, opened: OpenRequest, call: Call) -> None:
        request, rights = WatchRequest.decode(call.payload), opened.connection.handshake.rights
        check_watch(request, self._context.limits)
        if request.shards is None or len(request.shards) != len(request.parts) or (rights and rights.user):
            raise InvalidArgument("Only a router can send a watch to a node.", hint="Send it to a router.")
        if not self._history_bytes:
            raise InvalidArgument(
                f"Node {self._context.me().name} keeps no history for watches.",
                hint="Set history_bytes in [node] above 0, and restart the node.",
            )
        waiting = WatchCall(self._shared, opened, request, partial(self._calls.reply, opened.connection, call.id))
        self._calls.add(opened.connection, call, waiting)
        waiting.wake()

    def handle_history(self, opened: OpenRequest, call: Call) -> None:
        """Answer one of HISTORY_OPS."""
        answers = {
            Op.LIST_HISTORY: self._list,
            Op.END_HISTORY: self._end,
            Op.LIMIT_HISTORY: self._limit,
            Op.CONFIRM_HISTORY: self._confirm,
        }
        self._tasks.start(reply_with(opened, answers[Op(call.op)](call)))

    async def _list(self, call: Call) -> ListedHistory:
        period = self._context.ownership.period_at(ListHistory.decode(call.payload).route)
        maintainer = self.histories.by_tablet.get(period.tablet)
        try:
            return ListedHistory([]) if maintainer is None else await list_ranges(maintainer.io, maintainer.open_ranges)
        finally:
            period.require_open()

    async def _end(self, call: Call) -> None:
        request = EndHistory.decode(call.payload)
        ranges = {*request.ranges}

        async def end_in(route: int) -> None:
            if maintainer := self.histories.by_tablet.get(self._context.ownership.period_at(route).tablet):
                await maintainer.end_ranges(ranges)

        await asyncio.gather(*map(end_in, request.routes))

    async def _limit(self, call: Call) -> None:
        self.histories.on_limit(LimitHistory.decode(call.payload))

    async def _confirm(self, call: Call) -> bool | None:
        request = ConfirmHistory.decode(call.payload)
        for route, reader, position in request.confirmations:
            with suppress(ShardKVError):  # its next primary gets the next confirmation
                if maintainer := self.histories.by_tablet.get(self._context.ownership.period_at(route).tablet):
                    maintainer.confirm(reader, position)

        async def end_in(route: int, reader: bytes) -> None:
            if maintainer := self.histories.by_tablet.get(self._context.ownership.period_at(route).tablet):
                await maintainer.end_holds(reader)

        if not request.ended:
            return None
        await asyncio.gather(*(end_in(route, reader) for route, reader in request.ended))
        return True

    def close(self) -> None:
        self._tasks.cancel()
        self.histories.close()

    def on_gone(self, connection: ServerConnection) -> None:
        for call in self._calls.remove_all(connection):
            call.end()

    def status(self) -> dict[str, Any]:
        return {
            "watches": len(self._calls),
            "history_bytes": sum(size.counted for size in self.histories.sizes.by_shard().values()),
            "shedding_history": [
                each.history.shard for each in self.histories.by_tablet.values() if each.pruning.is_running
            ],
        }
