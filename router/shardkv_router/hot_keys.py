"""`KeySampler`: passes SAMPLE_KEYS to the primaries of the wanted shards, and joins their answers.

Invariant: routers are owners to the nodes, so each request names the prefixes that the router's client may read.
"""

import asyncio
from collections.abc import Callable

from shardkv.errors import AuthError, ShardKVError, ShardUnavailable
from shardkv.topology.view import Topology
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server import Server, reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.transport.single_call import call_once
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.hot_keys import ANSWER_BYTES_MAX, SampleReply, SampleRequest
from shardkv.wire.messages import Op

ANSWER_TIMEOUT_S = 3.0
"""In addition to the time of the sample. The busiest node has the most to report."""


class KeySampler:
    """The samples of one router."""

    def __init__(self, server: Callable[[], Server], topology: Callable[[], Topology]) -> None:
        self._server = server
        self._topology = topology
        self._answering = Tasks()

    def handle(self, opened: OpenRequest, call: Call) -> None:
        request, server = SampleRequest.decode(call.payload), self._server()
        peer, topology = opened.connection.handshake, self._topology()
        if request.keyspaces is None:
            readable = {request.keyspace: server.guard.readable_prefixes(peer, request.keyspace)}
        elif not (readable := server.guard.readable_keyspaces(peer)) and topology.keyspaces:
            raise AuthError(f"User {peer.user!r} may not read any keyspace.", hint="See `shardkv user grant --help`.")
        views = map(topology.keyspace, readable)
        nodes = sorted({shard.node for view in views for shard in view.shards_between(request.start, request.stop)})
        request.bytes_max = min(ANSWER_BYTES_MAX, server.limits.values_bytes_max // 2) // max(1, len(nodes))
        request.prefixes = [*readable.get(request.keyspace, ())]
        if request.keyspaces is not None:
            request.keyspaces = {name: [*prefixes] for name, prefixes in readable.items()}
        wanted = [request.keyspace] if request.keyspaces is None else topology.keyspaces
        is_restricted = any(b"" not in readable.get(name, ()) for name in wanted)
        self._answering.start(reply_with(opened, self._sample(request, nodes, is_restricted=is_restricted)))

    async def _sample(self, request: SampleRequest, nodes: list[str], *, is_restricted: bool) -> SampleReply:
        joined = SampleReply([], seconds=0.0, threshold=0.0, is_restricted=is_restricted, knows_keyspaces=True)

        async def add(node: str) -> None:
            try:
                reply = await self._call(node, request)
            except ShardKVError as error:
                joined.silent[node] = error.message
            else:
                joined.loads += reply.loads
                joined.conflicts += reply.conflicts
                joined.seconds = max(joined.seconds, reply.seconds)
                joined.threshold = max(joined.threshold, reply.threshold)

        # If all nodes refuse at once, the client must not spin.
        await asyncio.gather(asyncio.sleep(request.window_ms / 1000), *map(add, nodes))
        return joined

    async def _call(self, node: str, request: SampleRequest) -> SampleReply:
        """Use a separate connection, so that the answer delays no rows."""
        registered = self._topology().nodes.get(node)
        if registered is None:
            raise ShardUnavailable("It has not started yet.")
        timeout_s = request.window_ms / 1000 + ANSWER_TIMEOUT_S
        process, me = Identity("node", node), self._server().me
        return SampleReply.decode(
            await call_once(process, registered.address, Op.SAMPLE_KEYS, request, me=me, timeout_s=timeout_s)
        )
