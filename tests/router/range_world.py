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
        shard = shard_of(request.route)
        if request.op == Op.COUNT:
            connection.reply(request.id, self._count(shard, Count.decode(request.payload)))
            return
        asked = DeleteRange.decode(request.payload)
        assert asked.limit is None or asked.limit > 0
        found, frontier = self._step(shard, asked, min(STEP, asked.limit or STEP))
        self.keys[shard] = [key for key in self.keys[shard] if key not in found]
        connection.reply(request.id, DeleteRangeReply(len(found), frontier))

    def _count(self, first: int, asked: Count) -> CountReply:
        steps = {shard: self._step(shard, asked, STEP) for shard in (first, *map(shard_of, asked.others))}
        total = sum(len(found) for found, _ in steps.values())
        if not asked.others:
            return CountReply(total, steps[first][1])
        left = [(shard, frontier) for shard, (_, frontier) in steps.items() if frontier is not None]
        return CountReply(total, None, [], left, has_others=True)

    def _step(self, shard: int, asked: Count | DeleteRange, most: int) -> tuple[list[bytes], bytes | None]:
        """Return the first keys of the range in a shard, and where to continue."""
        self.asked.append(asked)
        found = [key for key in self.keys[shard] if key >= asked.start and (asked.stop is None or key < asked.stop)]
        return found[:most], found[most - 1] + b"\0" if len(found) > most else None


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
