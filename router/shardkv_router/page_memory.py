"""`PageMemory`: the memory for the pages that nodes send for one call of a client, such as a scan.

The router learns their size only when they start to arrive. If it has no memory for them then, it skips them, and the
whole call runs again when it has. So a call that waits holds no page. The time in which they arrive is added to the
deadline of the call (O16).
"""

import asyncio
from contextvars import ContextVar
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.transport.channel import Channel
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv.transport.serving.server import CallPostponed
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Reply
from shardkv_router.retry import LAST_TRY_S


class PageMemory:
    """`nodes`: how many may send a page for the call."""

    __slots__ = ("_allotted_bytes", "_nodes", "_opened", "_received_bytes", "_started_at", "added_s", "has_skipped")

    def __init__(self, opened: OpenRequest, nodes: int) -> None:
        self._opened = opened
        self._nodes = nodes
        self._received_bytes = self._allotted_bytes = 0
        self.has_skipped = False
        self._started_at = asyncio.get_running_loop().time()
        self.added_s = 0.0
        """How much later than at first the call has to be answered."""

    async def wait_while_arriving(self, reply: asyncio.Future[Any], node: Channel, answer_by: float) -> None:
        """Wait for a reply until `answer_by + added_s` is near. The time in which the node's replies arrive is added.

        That never leaves more than one timeout, even if several nodes are slow.
        """
        client, time, counted_s = self._opened.connection, reply.get_loop().time, node.receiving_s
        while type(client) is FrameConnection and (left_s := answer_by + self.added_s - time()) > LAST_TRY_S:
            await asyncio.wait([reply], timeout=left_s / 2)
            if reply.done():
                return
            if (held_up_s := node.receiving_s - counted_s) >= answer_by + self.added_s - time():
                counted_s += held_up_s
                added_s = min(held_up_s, time() - self._started_at - self.added_s)
                if added_s > 0 and client.extend(self._opened.request.id, added_s):
                    self.added_s += added_s

    def takes(self, size: int) -> bool:
        """Take memory for a page, and with the first one for those of the other nodes. Returns whether there is any."""
        connection, call = self._opened.connection, self._opened.request
        self._received_bytes += size
        if self._received_bytes > self._allotted_bytes and not self.has_skipped:
            expected_bytes = min(size * self._nodes + size // 2, connection.limits.frame_bytes_max)
            self._allotted_bytes = max(self._received_bytes, expected_bytes)
            if not connection.memory.take_for_reply(call.id, self._allotted_bytes, is_on_its_way=True):
                self.has_skipped = True
                self._opened.wait_for_memory(self._allotted_bytes)
        return not self.has_skipped


PAGE_MEMORY = ContextVar[PageMemory | None]("page_memory", default=None)
"""The `PageMemory` of the call which the current task works for, if it only reads."""


class PageReceiver:
    """The callback for one reply of a node, which completes a future."""

    __slots__ = ("_future", "_memory")

    def __init__(self, memory: PageMemory, future: asyncio.Future[Reply | ShardKVError]) -> None:
        self._memory = memory
        self._future = future

    def __call__(self, reply: Reply | ShardKVError) -> None:
        if not self._future.done():
            self._future.set_result(reply)

    def takes_reply(self, size: int) -> bool:
        if not self._future.done() and not self._memory.takes(size):
            self._future.set_exception(CallPostponed())
            self._future.exception()  # marks it as retrieved: its task may be cancelled first
        return not self._future.done()
