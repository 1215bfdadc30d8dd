"""A lone get that is answered without a turn gets the same reply as otherwise, and is counted in the same way."""

import random

from msgspec.structs import replace

from shardkv.errors import AuthError
from shardkv.transport.security.access import Rights
from shardkv.transport.serving import frame_connection
from shardkv.wire.frames import Read
from tests.node.cold_disk import cold_node
from tests.node.committer_world import ONE
from tests.node.world import error_of, put, read, sent, serving


async def test_random_reads_are_answered_and_counted_alike_on_both_ways(tmp_path, monkeypatch):
    rng = random.Random(0)
    keys = [b"small"] * 3 + [b"large", b"absent", b""]
    reads = [
        read(
            *rng.choices(keys, k=rng.choice([1, 1, 1, 2])), epoch=rng.choice([1, 1, 1, 7]), versions=rng.random() < 0.2
        )
        for _ in range(100)
    ]
    async with serving(tmp_path) as world, world.peer() as peer:
        await world.ask_all([put(b"small"), put(b"large", value=bytes(50_000))])
        service, meter, turns, observed = world.node._service, world.node._server.meter, [], []
        handle = service.handle
        meter.add_observer(lambda *seen: observed.append(seen[0]))
        monkeypatch.setattr(service, "handle", lambda batch: [turns.extend(batch), handle(batch)])

        def counters():
            rows = world.node._ownership.request_counts()[1][1]
            return service.counts["read"], rows, meter._operations["get"].rows, meter._errors.total(), len(observed)

        async def run():
            turns.clear()
            before = counters()
            replies = [replace(await sent(peer, replace(each, deadline_ms=9000)), id=0, clock=0) for each in reads]
            return (replies, [now - then for now, then in zip(counters(), before, strict=True)]), len(turns)

        at_once, few_turns = await run()
        monkeypatch.setattr(frame_connection, "READ_STARTS", {})
        as_usual, all_turns = await run()
    assert at_once == as_usual
    assert few_turns < all_turns - 10


async def test_the_guard_sees_it(tmp_path):
    async with serving(tmp_path) as world, world.peer("client") as peer:
        get, server = replace(read(b"key"), deadline_ms=9000), world.node._server
        assert (await sent(peer, get)).values == [None]
        server.guard.checks_all = True
        for connection in server.connections:
            connection.handshake.rights = Rights(everywhere=["monitor"])
        assert isinstance(error_of(await sent(peer, get)), AuthError)


async def test_it_never_waits_for_the_disk(tmp_path):
    async with cold_node(tmp_path, {b"%04d" % number: b"value" for number in range(4000)}) as node:
        get = Read(1, 0, 0, None, [b"0100"], [ONE])
        assert node.service.read_at_once(get) is None
        assert node.service.counts["read"] == 0
        node.client.send(get)
        assert (await node.client.reply()).values == [b"value"]
        assert node.service.read_at_once(get).values == [b"value"]
