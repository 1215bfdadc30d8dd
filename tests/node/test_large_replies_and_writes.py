"""What a node does with large calls while its memory is short."""

import asyncio

import pytest
from msgspec.structs import replace

from shardkv.errors import DeadlineExceeded, Overloaded
from shardkv.limits import MIB
from shardkv.transport.serving.admission import memory_budget
from shardkv.wire.checks import POP
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Op, Page, ScanRequest, raw
from shardkv.wire.snapshot import BarrierPlan, BarrierShard, EndBarrier, InSnapshot, SnapshotName
from shardkv.wire.transactions import OWNER_BYTES, Claimed, ClaimedRows, ClaimKind, ClaimRequest
from shardkv_node.engine.write_admission import SLOWED, STALLED
from shardkv_node.writes.claims.queue import Claim, Purpose
from tests.node.world import ask, call, error_of, put, sent, serving, tag_in, without_room_for_replies
from tests.worlds.spills import spill_space
from tests.worlds.waiting import async_until

LARGE = bytes(300_000)


@pytest.mark.parametrize(
    ("obstacle", "has_disk"),
    [("stalled shard", False), ("lock", False), ("stalled shard", True), ("slowed shard", True), ("lock", True)],
)
async def test_writes_that_are_held_leave_room_for_others(tmp_path, monkeypatch, obstacle, has_disk):
    monkeypatch.setattr(memory_budget, "POLLS_PER_REVIEW", 10**9)
    async with serving(tmp_path) as world, world.peer() as peer:
        server, committer = world.node._server, world.node._service._committer
        server.memory.resize(256 * MIB, MIB)
        server.memory.requests.spill_space = spill_space(tmp_path) if has_disk else None
        server.memory.requests.is_ample = False
        world.node._budgets.on_memory = lambda _: None
        period = world.node._ownership.period_at(route_of(1, 1))
        lock = Claim(Purpose.RESERVATION, period.tablet, exclusive={b"held"}, owner=b"owner")
        if obstacle == "lock":
            await committer.claims.acquire(period, lock, 1)
        else:
            committer.held_for_followers[period.tablet] = SLOWED if obstacle == "slowed shard" else STALLED
            monkeypatch.setattr(committer, "submit_at_once", committer.submit)
        held = []
        for _ in range(8):
            held.append(sent(peer, replace(put(b"held", value=LARGE), deadline_ms=20_000)))
            await sent(peer, put(b"small", shard=2))
        assert not server.memory.requests.is_short
        assert not error_of(await sent(peer, put(b"other", value=LARGE, shard=2)))
        late = error_of(await sent(peer, replace(put(b"held", value=LARGE + b"late"), deadline_ms=100)))
        assert isinstance(late, Overloaded | DeadlineExceeded)
        committer.held_for_followers.clear()
        if obstacle == "lock":
            committer.claims.release(lock)
        errors = [error_of(await each) for each in held]
        assert errors[:4] == [None] * 4
        assert (await sent(peer, replace(put(b"held", value=b""), kinds=POP))).values == [LARGE]
        if has_disk:
            assert not any(errors)
        else:
            assert all(obstacle in error.message and error.detail["stalled"] for error in errors[4:])


async def test_a_held_write_whose_sender_has_left_keeps_its_room_only_until_its_deadline(tmp_path, monkeypatch):
    async with serving(tmp_path) as world:
        memory, held = world.node._server.memory, []
        monkeypatch.setattr(world.node._service._committer, "submit_at_once", held.append)
        async with world.peer() as peer:
            sent(peer, replace(put(b"held", value=LARGE), deadline_ms=3000))
            await async_until(lambda: held)
        await async_until(lambda: not memory.used_bytes)
        assert asyncio.get_running_loop().time() > held[0].deadline - 0.1


async def test_without_a_deadline_such_a_write_keeps_its_room_until_it_is_answered(tmp_path, monkeypatch):
    async with serving(tmp_path) as world:
        server, committer, held = world.node._server, world.node._service._committer, []
        submit = committer.submit_at_once
        monkeypatch.setattr(committer, "submit_at_once", held.append)
        async with world.peer() as peer:
            sent(peer, replace(put(b"held", value=LARGE), deadline_ms=None))
            await async_until(lambda: held)
            (sender,) = [connection for connection in server.connections if connection.memory.frames]
        await async_until(lambda: sender not in server.connections)
        assert server.memory.used_bytes >= len(LARGE)
        submit(held[0])
        await async_until(lambda: not server.memory.used_bytes)


async def test_a_pop_waits_for_room_for_its_value(tmp_path):
    async with serving(tmp_path) as world, world.peer() as peer:
        await world.ask_all([put(b"large", value=LARGE), put(b"small")])
        with without_room_for_replies(world):
            large, small = (sent(peer, replace(put(key, value=b""), kinds=POP)) for key in (b"large", b"small"))
            assert (await small).values == [b"v"]
            assert not large.done()
        assert (await large).values == [LARGE]


async def test_a_read_of_reservations_leaves_out_the_values_that_have_no_room(tmp_path):
    async with serving(tmp_path) as world:
        key = tag_in(world, 1)
        await world.ask(put(key, value=LARGE))
        request = ClaimRequest(ClaimKind.RESERVATION, bytes(OWNER_BYTES), [key], [], [], [], 2000, [(1, 1)])
        claimed = await ask(world, Op.CLAIM, request, Claimed.decode)
        read = replace(request, kind=ClaimKind.READ, tickets=claimed.tickets, value_bytes=MIB)
        with without_room_for_replies(world):
            rows = await ask(world, Op.CLAIM, read, ClaimedRows.decode)
        assert (rows.keys, rows.values) == ([key], [None])
        assert (await ask(world, Op.CLAIM, read, ClaimedRows.decode)).values == [LARGE]


async def test_a_page_of_a_snapshot_stops_at_its_first_step_without_room(tmp_path):
    async with serving(tmp_path) as world, world.peer() as peer:
        await world.ask(put(*(tag_in(world, 1) + key for key in (b"a", b"b", b"c")), value=LARGE))
        name, shard = SnapshotName(b"", None, bytes(16)), world.node._views.newest.shards[1]
        plan = BarrierPlan(
            name, "default", "hash", 60_000, [BarrierShard(1, 1, "node-1", shard.start, shard.stop)], 5000
        )
        await peer.call(Op.CUT, plan, timeout_s=5)
        await peer.call(Op.END_CUT, EndBarrier(name.id), timeout_s=5)
        scan = call(Op.SCAN, ScanRequest(b"", None, False, False, 9, MIB, [(1, 1)]))
        with without_room_for_replies(world) as pool:
            reply = sent(peer, call(Op.READ_CUT, InSnapshot(name, raw(scan))))
            await async_until(lambda: pool.waiting)
            assert sum(pool.waiting.values()) < 2 * len(LARGE)
        assert Page.decode((await reply).payload).values == [LARGE] * 3


async def test_the_keys_of_writes_in_files_are_limited_too(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_budget, "POLLS_PER_REVIEW", 10**9)
    async with serving(tmp_path) as world, world.peer() as peer:
        server, committer = world.node._server, world.node._service._committer
        world.node._budgets.on_memory = lambda _: None
        server.limit_memory(MIB, spill_space(tmp_path))
        committer.held_for_followers[world.node._ownership.period_at(route_of(1, 1)).tablet] = STALLED
        monkeypatch.setattr(committer, "submit_at_once", committer.submit)
        held = []
        for _ in range(12):
            held.append(sent(peer, replace(put(bytes(50_000), value=bytes(60_000)), deadline_ms=20_000)))
            await sent(peer, put(b"small", shard=2))
        key_bytes = 50_000 * len(world.node._service._write_memory._spilled)
        committer.held_for_followers.clear()
        assert {type(error_of(await each)) for each in held} == {type(None), Overloaded}
        assert 0 < key_bytes <= server.memory.requests.limit
