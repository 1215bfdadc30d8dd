"""Writes that expect versions, as a client of the wire may send them: whatever is wrong with one costs no other."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from shardkv.limits import Limits
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import WANT_EXISTED, Read, Refused, Reply, Request, Values, Write, Written
from shardkv.wire.hello import Identity
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.node.committer_world import ONE, OTHER, write
from tests.worlds.echo_server import Raw

Ask = Callable[..., Awaitable[dict[int, Reply]]]


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Ask]:
    store = Store.open(str(directory), Options(workers=0), post=asyncio.get_running_loop().call_soon_threadsafe)
    ownership = Ownership("node-1")
    for shard in (1, 2):
        ownership.serve(shard, 1, store.tablets.create(b"%d" % shard))
    committer = Committer(store, on_fatal=lambda error: None, limits=Limits())
    server = Server(NodeService(store, ownership, committer, Limits()), me=lambda: Identity("node", "node-1"))
    client = Raw(await server.listen("127.0.0.1", 0))
    await client.connect()

    async def ask(*requests: Request) -> dict[int, Reply]:
        client.send(*requests)
        return {reply.id: reply for reply in [await client.reply() for _ in requests]}

    yield ask
    await server.drain(grace_s=0)
    store.close()


@pytest.mark.parametrize(
    "bad",
    [
        write(1, b"\1\6", {b"a": b"v", b"b": b""}, [ONE, ONE], apart=True, expected=[None, 0]),
        write(1, b"\1\6", {b"a": b"v", b"b": b""}, [ONE, OTHER], expected=[None, 0]),
        write(1, 1, {b"a": b"v", b"b": b"w"}, [ONE, OTHER], expected=[0, 5]),
    ],
)
async def test_conditions_that_cannot_be_kept_are_refused_alone_and_nothing_is_written(
    tmp_path: Path, bad: Write
) -> None:
    async with serving(tmp_path) as ask:
        replies = await ask(bad, write(2, 1, {b"c": b"v"}, [ONE]))
        assert isinstance(replies[1], Refused)
        assert replies[1].code == "invalid_argument"
        assert isinstance(replies[2], Written)
        found = (await ask(Read(3, 0, 0, None, [b"a", b"b", b"c"], [ONE, OTHER, ONE])))[3]
        assert isinstance(found, Values)
        assert found.values == [None, None, b"v"]


async def test_whether_a_key_existed_is_told_of_it_and_not_of_a_check_before_it(tmp_path: Path) -> None:
    async with serving(tmp_path) as ask:
        await ask(write(1, 1, {b"old": b"v"}, [ONE]))
        rows = {b"absent": b"", b"old": b"w", b"new": b"w"}
        asked = write(2, b"\6\1\1", rows, [ONE] * 3, expected=[0, None, None], want=WANT_EXISTED)
        written = (await ask(asked))[2]
        assert isinstance(written, Written)
        assert written.existed == b"\0\1\0"
