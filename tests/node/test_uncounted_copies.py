"""A node keeps no needless copy of a large value. No budget would count it."""

import asyncio
import gc
from unittest.mock import Mock

import pytest

from shardkv.errors import ShardFenced
from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv.wire.frames import encode, route_of
from shardkv.wire.hello import Identity
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.tables.open_files import FilePiece
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import ShardPending
from shardkv_node.replication.core.messages import Replicate
from shardkv_node.replication.links import PeerLink
from shardkv_node.replication.log.records import Group
from shardkv_node.writes.claims.queue import Claim, Purpose
from tests.node.world import put, sent, serving
from tests.worlds.memory import allocated_peak
from tests.worlds.ports import kept_port
from tests.worlds.waiting import async_until

LARGE_BYTES = 16 * MIB


@pytest.fixture
def no_collections():
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def test_a_large_piece_is_fetched_in_steps(tmp_path):
    (tmp_path / "table").write_bytes(bytes(LARGE_BYTES))
    piece = FilePiece(OsVfs().open_read(str(tmp_path / "table")), 1, LARGE_BYTES - 1)
    assert allocated_peak(piece.load)[1] < LARGE_BYTES / 4
    assert allocated_peak(piece.is_loaded)[1] < LARGE_BYTES / 4


def test_the_pieces_for_a_lost_follower_do_not_pile_up():
    request = Replicate(0, [], [Group(0, 1, [], bytes(LARGE_BYTES))])

    async def send():
        follower = Mock(address=f"127.0.0.1:{kept_port()}")
        link = PeerLink(follower, lambda: Identity("node", "primary"), DEFAULT_LIMITS, lambda: None)
        answer = asyncio.Future()
        link.send(request, answer.set_result)
        assert await answer is None
        await link.channel.close()

    assert allocated_peak(lambda: asyncio.run(send()))[1] < LARGE_BYTES / 2


async def test_the_encoded_rows_of_a_group_are_logged_as_they_are(tmp_path):
    async with serving(tmp_path) as world:
        rows = [RowsEntry(1, 1, [b"key"], PUT, 0, [bytes(LARGE_BYTES)])]
        encoded = encode(rows)
        size, peak_bytes = allocated_peak(lambda: world.node._store.log.append(rows, 0, encoded))
        assert peak_bytes < LARGE_BYTES / 4 < size


@pytest.mark.parametrize("refusal", [ShardPending, ShardFenced])
async def test_a_refused_write_is_freed_without_a_collection(tmp_path, monkeypatch, no_collections, refusal):
    def refuse(*arguments):
        error = refusal("Not now.")
        raise error  # from a variable, so it is in a cycle with this call

    async with serving(tmp_path) as world, world.peer() as peer:
        monkeypatch.setattr(world.node._service._write_memory, "admits", refuse)
        assert (await sent(peer, put(b"key", value=bytes(MIB)))).message == "Not now."
        assert not [each for each in gc.get_objects() if type(each) is refusal and each.message == "Not now."]


async def test_a_write_that_has_waited_for_a_lock_is_freed_without_a_collection(tmp_path, no_collections):
    async with serving(tmp_path) as world, world.peer() as peer:
        claims, period = world.node._service._committer.claims, world.node._ownership.period_at(route_of(1, 1))
        lock = Claim(Purpose.RESERVATION, period.tablet, exclusive={b"awaited"}, owner=b"owner")
        await claims.acquire(period, lock, 1)
        reply = sent(peer, put(b"awaited"))
        await async_until(lambda: claims.queues[period.tablet].waiting)
        claims.release(lock)
        await reply
        assert not [each for each in gc.get_objects() if type(each) is WriteRequest and each.keys == [b"awaited"]]
