"""`Peers`: calls to the primaries of other shards, on connections that nothing else uses.

A connection is opened by the first call to its node. A call to this node takes no connection.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any

import msgspec

from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.topology.documents import NodeDocument
from shardkv.transport.channel import Channel
from shardkv.transport.loop import Tasks
from shardkv.wire.frames import Call, Message, RawAnswer, Reply, error_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, decode_any
from shardkv_node.replication.links import RECONNECT_S, SILENCE_MS
from shardkv_node.runtime.node_context import NodeContext

CALL_TIMEOUT_S = 1.0
CALL_TIMEOUT_S_MAX = 60.0
"""For a node that answers pings. The connection to a silent one ends after SILENCE_MS, and its calls with it."""

Answer = asyncio.Future[Any]
"""The result of a call: its answer as plain lists and values, or a `ShardKVError`, which is not raised."""


class Peers:
    """The calls of one node. `local` has its own handlers."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._name = context.me().name
        self._loop = asyncio.get_running_loop()
        self.local: dict[Op, Callable[[Any], Coroutine[Any, Any, Any]]] = {}
        self._channels: dict[str, tuple[NodeDocument, Channel, float]] = {}
        """By node: the start that the channel leads to, and when it was created."""
        self._tasks = Tasks()

    def call(
        self,
        node: str,
        op: Op,
        message: Message,
        timeout_s: float = CALL_TIMEOUT_S,
        on_end: Callable[[Any], None] | None = None,
    ) -> Answer:
        """Start a call, which ends within `timeout_s`. After an error it may or may not have had its effect.

        `on_end` gets the result too, a turn of the event loop before the callbacks of the answer.
        """
        answer: Answer = self._loop.create_future()
        forget: Callable[[], None] | None = None

        def end(result: Any) -> None:
            timer.cancel()
            if not answer.done():
                answer.set_result(result)
                if on_end is not None:
                    on_end(result)

        def give_up() -> None:
            if forget is not None:
                forget()
            end(ShardUnavailable(f"Node {node} did not answer within {timeout_s:.2g} s."))

        timer = self._loop.call_later(timeout_s, give_up)
        try:
            if node == self._name:
                self._tasks.start(_report(self._call_self(op, message), end))
            elif (channel := self._channel_to(node)).connected:
                call = Call(0, 0, 0, None, op, message)  # type: ignore[arg-type]  # it is encoded with the frame
                request_id = channel.send(call, lambda reply: end(_result_of(reply)))
                forget = lambda: channel.forget(request_id)  # noqa: E731
            else:
                self._tasks.start(_report(_call_when_connected(channel, op, message, timeout_s), end))
        except ShardKVError as error:
            end(error)
        return answer

    async def _call_self(self, op: Op, message: Message) -> Any:
        result = await self.local[op](message)
        return [*msgspec.structs.astuple(result)] if isinstance(result, Message) else result

    def _channel_to(self, node: str) -> Channel:
        """Return a channel that is connected, or new. Raises ShardUnavailable."""
        document = self._context.views.newest.nodes.get(node)
        if document is None:
            raise ShardUnavailable(f"Node {node} has not registered.")
        known = self._channels.get(node)
        if known is None or (known[0] is not document and known[0] != document):
            self._close_outdated()
            limits = self._context.limits
            limits = replace(limits, silence_timeout_ms=min(limits.silence_timeout_ms, SILENCE_MS))
            me, expected = self._context.me, Identity("node", node)
            channel = Channel([document.address], me=me, expected=expected, limits=limits, retry_max_s=RECONNECT_S)
            channel.start()
            known = self._channels[node] = document, channel, self._loop.time()
        _, channel, created = known
        if not channel.writable and self._loop.time() - created > CALL_TIMEOUT_S:
            reason = "It does not read its requests." if channel.connected else channel.last_problem.message
            raise ShardUnavailable(f"Node {node} is unavailable: {reason}")
        return channel

    def unreachable(self) -> dict[str, float]:
        """Return the nodes that it has called and cannot connect to, and for how many seconds (S12)."""
        now = self._loop.time()
        down_s = {name: now - channel.down_since for name, (_, channel, _) in self._channels.items()}
        return {name: seconds for name, seconds in down_s.items() if seconds > CALL_TIMEOUT_S}

    def _close_outdated(self) -> None:
        members = self._context.views.newest.members
        for name in [name for name, (document, _, _) in self._channels.items() if document != members.get(name)]:
            self._tasks.start(self._channels.pop(name)[1].close())

    def follow(self) -> None:
        """Close the connections to nodes that have restarted or were removed."""
        if self._channels:
            self._close_outdated()

    async def close(self) -> None:
        self._tasks.cancel()
        for _, channel, _ in [*self._channels.values()]:
            await channel.close()


def timeout_after(waited_s: float) -> float:
    """Return the timeout for a call that has been repeated for some time. It grows, in case the answers are slow."""
    return min(max(CALL_TIMEOUT_S, waited_s / 2), CALL_TIMEOUT_S_MAX)


def _result_of(reply: Reply | ShardKVError) -> Any:
    return decode_any(reply.payload) if isinstance(reply, RawAnswer) else error_of(reply, "A call got rows.")


async def _call_when_connected(channel: Channel, op: Op, message: Message, timeout_s: float) -> Any:
    await channel.wait_connected(min(timeout_s, CALL_TIMEOUT_S))  # that to a node that has restarted never connects
    return decode_any(await channel.call(op, message, timeout_s=timeout_s))


async def _report(call: Awaitable[Any], end: Callable[[Any], None]) -> None:
    try:
        end(await call)
    except ShardKVError as error:
        end(error)
