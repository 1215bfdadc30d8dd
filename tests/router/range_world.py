"""Nodes that answer requests for ranges from dicts, and such requests to a router's inside."""

from typing import Any

from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Call, Request, shard_of
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Op
from tests.router.world import Node, RouterWorld

STEP = 2
"""Keys that the nodes here look at in one step."""


class Shards:
    """What several nodes hold, by shard; `answer` is what they say."""

    def __init__(self, **keys: str) -> None:
        self.keys = {int(name[1:]): [letter.encode() for letter in text] for name, text in keys.items()}
        self.asked: list[Any] = []

    def answer(self, node: Node, connection: ServerConnection, request: Request) -> None:
        assert isinstance(request, Call) and request.route is not None
        counting, shard = request.op == Op.COUNT, shard_of(request.route)
        asked = Count.decode(request.payload) if counting else DeleteRange.decode(request.payload)
        self.asked.append(asked)
        assert counting or asked.limit is None or asked.limit > 0
        keys = self.keys[shard]
        found = [key for key in keys if key >= asked.start and (asked.stop is None or key < asked.stop)]
        most = STEP if counting or asked.limit is None else min(STEP, asked.limit)
        frontier = found[most - 1] + b"\0" if len(found) > most else None
        if counting:
            connection.reply(request.id, CountReply(len(found[:most]), frontier))
        else:
            self.keys[shard] = [key for key in keys if key not in found[:most]]
            connection.reply(request.id, DeleteRangeReply(len(found[:most]), frontier))


def two_nodes(shards: Shards) -> tuple[Node, Node]:
    nodes = Node("node-1"), Node("node-2")
    for node in nodes:
        node.answers = shards.answer
    return nodes


async def count(world: RouterWorld, start: bytes = b"", stop: bytes | None = None, timeout_s: float = 5) -> int:
    deadline = world.loop.time() + timeout_s
    reply = await world.ranges.count(world.view, Count(start, stop), deadline, lambda: False)
    assert reply.frontier is None
    return reply.count


async def delete(
    world: RouterWorld,
    start: bytes = b"",
    stop: bytes | None = None,
    *,
    limit: int | None = None,
    timeout_s: float = 5,
) -> DeleteRangeReply:
    return await world.ranges.delete(world.view, DeleteRange(start, stop, limit), world.loop.time() + timeout_s)
