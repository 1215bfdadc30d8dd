"""Compaction of a node's store on request, while writes continue."""

import asyncio
from types import SimpleNamespace

import msgspec

from shardkv.wire.frames import Call
from shardkv.wire.messages import Compact, CompactReply, Op
from shardkv_node.reads.long_calls import CompactService
from tests.node.committer_world import new_world, turn


async def test_a_run_freezes_the_memtables_once_although_writes_continue() -> None:
    world, replies = new_world("os"), list[CompactReply]()
    opened = SimpleNamespace(reply=replies.append)
    service = CompactService(world.store)

    def request() -> CompactReply:
        service.handle(opened, Call(1, 0, 0, None, Op.COMPACT, msgspec.Raw(msgspec.msgpack.encode(Compact("run")))))
        return replies[-1]

    world.put(b"before")
    await turn()
    segment = world.store.log.segment.number
    request()
    await turn()
    world.put(b"during")
    for _ in range(20):
        while world.syncer.waiting:
            world.syncer.finish()
            await turn()
            world.put(b"after")
            await turn()
        await asyncio.sleep(0.02)
    assert request().done
    assert world.store.log.segment.number == segment + 1
    await service.close()
    world.store.close()
