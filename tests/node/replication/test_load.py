"""Replication at its limits: many shards, long backlogs, many unanswered requests, a slow engine and a full disk."""

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest

from shardkv.errors import DiskFull, OutcomeUnknown
from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.replication.core import membership
from shardkv_node.replication.download import PIECES_IN_FLIGHT, Download
from shardkv_node.replication.log import storage
from shardkv_node.runtime.pacing import ChangeProgress
from tests.node.committer_world import new_world
from tests.node.replication.scenarios import Scenario
from tests.worlds.waiting import async_until


def test_a_tick_examines_no_shard_while_all_is_well_or_a_node_stays_away():
    world = Scenario(starts=(b"", b"c", b"e"))
    world.a.core.membership._change_isr = examined = Mock(wraps=world.a.core.membership._change_isr)
    world.wait(4)
    assert not examined.called
    world.connect("ABM")
    world.wait(1.5)
    assert examined.called
    world.wait(2)
    examined.reset_mock()
    world.wait(2)
    assert not examined.called


def appends_sent(world, seconds):
    """Wait, and return the number of positions that A has sent in the meantime."""
    world.a.send = send = Mock(wraps=world.a.send)
    world.wait(seconds)
    return sum(len(call.args[1].shards) for call in send.call_args_list)


def test_heartbeats_give_no_positions_of_idle_shards_until_a_follower_restarts():
    world = Scenario()
    world.wait(1)
    assert not appends_sent(world, 5) and (world.shard.epoch, world.shard.isr) == (1, ["A", "B", "C"])
    world.restart(world.b)
    assert appends_sent(world, 1) and world.b.state.replicas[1].proven
    world.wait(3)
    assert not appends_sent(world, 1)


def test_a_node_with_many_replicas_searches_them_less_often_only_while_all_nodes_are_well(monkeypatch):
    def failover_s(cut):
        world = Scenario()
        world.wait(1)
        search = world.b.core.membership._search = Mock(wraps=world.b.core.membership._search)
        world.wait(2)
        searches, started = search.call_count, world.now
        world.connect("BCM") if cut else world.a.crash(100)
        while not world.b.state.replicas[1].deciding:
            world.wait(0.01)
        return world.now - started, searches

    few = [failover_s(cut) for cut in (False, True)]
    monkeypatch.setattr(membership, "MANY_REPLICAS", 0)
    assert [failover_s(cut) for cut in (False, True)] == [(seconds, searches // 4) for seconds, searches in few]


def test_a_follower_that_answers_for_other_shards_only_is_removed():
    world = Scenario()
    chain, world.c.state.replicas[1].chain = world.c.state.replicas[1].chain, None
    world.c.fetch = world.c.attach = Mock()
    world.wait(4)
    assert world.shard.isr == ["A", "B"]
    world.c.state.replicas[1].chain = chain
    world.heal()


def test_a_new_primary_that_works_off_a_backlog_does_not_count_as_hung(monkeypatch):
    world = Scenario()
    world.b.disk.stalled_until = world.now + 600
    for _ in range(60):
        world.write(world.a)
    monkeypatch.setattr(storage, "GROUPS_PER_STEP", 1)
    world.b.disk.accepts = lambda retry, urgent: urgent and world.now > applied_at[-1] + 0.05
    applied_at, apply = [0], world.b.disk.apply
    world.b.disk.apply = lambda *arguments, **_: (applied_at.append(world.now), apply(*arguments))
    world.appoint(world.b, wait_s=9)
    assert (world.shard.node, world.shard.epoch) == ("B", 2)
    assert world.b.served


def test_a_backlog_of_large_groups_is_applied_in_steps(monkeypatch):
    world = Scenario()
    world.b.disk.stalled_until = world.now + 600
    for _ in range(10):
        world.write(world.a)
    world.wait(1)
    backlog = world.b.state.storage
    monkeypatch.setattr(storage, "JOINED_BYTES_MAX", 0)
    monkeypatch.setattr(storage, "BYTES_PER_STEP", backlog.backlog_bytes // 3)
    world.b.disk.stalled_until, before_bytes = 0, backlog.backlog_bytes
    backlog.apply()
    assert before_bytes / 2 < backlog.backlog_bytes < before_bytes
    world.wait(0.1)
    assert not backlog.backlog_bytes


def test_a_follower_applies_small_groups_together_once_there_are_enough_or_with_a_heartbeat():
    world = Scenario()
    world.wait(1)
    chain, shipping = world.b.state.replicas[1].chain, world.a.core.primary.shipping
    world.b.disk.apply = apply = Mock(wraps=world.b.disk.apply)
    with patch.object(shipping, "heartbeat"):
        for _ in range(100):
            world.write(world.a)
            world.read(world.a)
    assert 0 < apply.call_count <= 2
    assert 1 < len(chain.pending) < storage.JOINED_BYTES_MAX / storage.GROUP_OVERHEAD_BYTES
    world.wait(0.5)
    assert not chain.pending


def test_a_learner_that_withholds_its_answers_still_gets_heartbeats():
    """Its server would stop reading the connection at the limit on unanswered requests."""
    world = Scenario()
    world.connect("AB")
    world.appoint(world.a, "AB")
    leader, shipping = world.a.state.leaders[1], world.a.core.primary.shipping
    learner, leader.followers, world.a.send = leader.followers[1], leader.followers[1:], Mock()
    group = storage.Group(0, 0, [storage.Link(1, 2, leader.chain.end, 1, 0)], storage.NO_ROWS)
    learner.sent = leader.chain.end
    for _ in range(DEFAULT_LIMITS.requests_in_flight_max):
        shipping.send_group(group, [leader])
    assert 100 < world.a.send.call_count <= DEFAULT_LIMITS.requests_in_flight_max / 2


@pytest.mark.parametrize("own", [False, True])
async def test_rows_from_other_primaries_do_not_delay_the_writers_of_a_slowed_store(own):
    world = new_world()
    store, version = world.store, world.store.committed.next_version(0)
    store.catalog._note_level0(world.tablet, store.options.l0_slow_tables + 100)
    store.committed.apply([RowsEntry(world.tablet, version, [b"key"], PUT, 0, [bytes(MIB)])], version, own=own)
    assert bool(store.admission.delay_s()) is own
    store.close()


async def test_a_snapshot_that_does_not_fit_is_not_fetched(tmp_path):
    context = Mock(incoming=str(tmp_path / "incoming"), **{"store.options.disk_reserve_bytes": 0})
    context.vfs.free_bytes.return_value = 1 << 30
    download = Download(context, Mock(), context.incoming, Mock())
    with pytest.raises(DiskFull, match="snapshot"):
        await download._fetch_files(Mock(absent=lambda: [Mock(size=1 << 60)]))


@pytest.mark.parametrize("ticks", [0, 1, 2, 3, None])
async def test_a_failed_piece_ends_a_download_and_never_replaces_its_cancellation(tmp_path, ticks):
    """The caller retries after an error, so a node that stops would wait for ever."""
    context = Mock(incoming=str(tmp_path), limits=DEFAULT_LIMITS, in_thread=AsyncMock())
    context.store.options.disk_reserve_bytes, context.vfs.free_bytes.return_value = 0, 1 << 40
    calls = []

    def call(*_, **__):
        calls.append(asyncio.get_running_loop().create_future())
        return calls[-1]

    pacing = Mock(wait_for=AsyncMock(), progress=ChangeProgress("", 0, "ship"))
    download = Download(context, Mock(call=call), context.incoming, pacing)
    task = asyncio.create_task(download._fetch_files(Mock(absent=lambda: [Mock(size=1 << 30, file_name="table")])))
    await async_until(lambda: len(calls) == PIECES_IN_FLIGHT)
    calls[0].set_exception(OutcomeUnknown("The connection is lost."))
    if ticks is not None:
        for _ in range(ticks):
            await asyncio.sleep(0)
        assert task.cancel()
    with pytest.raises(OutcomeUnknown if ticks is None else asyncio.CancelledError):
        await task
    assert all(each.done() for each in calls)
