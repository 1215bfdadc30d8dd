"""A transaction over large values does not stop its node."""

import asyncio

from shardkv.errors import ConditionFailed, TransactionConflict
from shardkv.limits import MIB
from shardkv.wire.messages import Op
from shardkv.wire.transactions import Claimed, ClaimedRows, ClaimKind, ClaimRequest
from shardkv_node.engine.tablets.tablet import Tablet
from tests.node.world import ask, found, put, serving, tag_in

OWNER = b"o" * 24


async def test_checks_and_reservations_read_few_large_values_in_one_turn(tmp_path, monkeypatch):
    get_row, this_turn, counts = Tablet.get_row, [], []

    def counted_get_row(tablet, key):
        this_turn.append(key)
        counts.append(len(this_turn))
        asyncio.get_running_loop().call_soon(this_turn.clear)
        return get_row(tablet, key)

    async def claim(kind, decode, **more):
        counts.clear()
        expected = versions if kind is ClaimKind.CHECK else []
        request = ClaimRequest(kind, OWNER, keys, expected, [], [], shards=[(1, 1)], **more)
        answer = await ask(world, Op.CLAIM, request, decode)
        assert len(counts) >= len(keys), answer
        assert max(counts) <= 2
        return answer

    async with serving(tmp_path) as world:
        keys = [tag_in(world, 1) + b"%d" % number for number in range(6)]
        await world.ask(put(*keys, value=bytes(MIB)))
        versions = [version for _, version in await found(world, *keys)]
        for name in ("get_row", "get_head"):  # a table from before heads returns the whole value to both
            monkeypatch.setattr(Tablet, name, counted_get_row)
        await claim(ClaimKind.CHECK, Claimed.decode)
        reserved = await claim(ClaimKind.RESERVATION, Claimed.decode, lease_ms=2000)
        rows = await claim(ClaimKind.READ, ClaimedRows.decode, lease_ms=2000, tickets=reserved.tickets)
        assert rows.versions == versions


async def test_the_check_of_a_range_looks_up_only_the_keys_that_have_changed(tmp_path, monkeypatch):
    looked_up = []

    def noting(method):
        return lambda tablet, key: looked_up.append(key) or method(tablet, key)

    async with serving(tmp_path) as world:
        tag = tag_in(world, 1)
        keys = [tag + b"%d" % number for number in range(40)]
        await world.ask(put(*keys, value=b"v"))
        versions = [version for _, version in await found(world, *keys)]
        for name in ("get_row", "get_head", "touch", "touch_head"):
            monkeypatch.setattr(Tablet, name, noting(getattr(Tablet, name)))
        request = ClaimRequest(ClaimKind.CHECK, OWNER, keys, versions, [], [(tag, tag + b"~")], shards=[(1, 1)])
        assert isinstance(await ask(world, Op.CLAIM, request, Claimed.decode), Claimed)
        assert not looked_up
        await world.ask(put(keys[7], value=b"new"))
        assert isinstance(await ask(world, Op.CLAIM, request, Claimed.decode), ConditionFailed | TransactionConflict)
        assert {*looked_up} == {keys[7]}
