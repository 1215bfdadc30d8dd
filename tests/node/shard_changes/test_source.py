"""What the owner of a moving shard sends, and to whom: only to the replica that the shard lists."""

import asyncio
import random
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from shardkv.control.shards import replicas
from shardkv.control.shards.node_steps import JoinChange
from shardkv.errors import DeadlineExceeded, ShardUnavailable, UnknownOperation
from shardkv.limits import KIB, Limits
from shardkv.topology.documents import Change, JobDocument, NodeDocument, encode_document
from shardkv.transport.channel import Channel
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaPut, Op
from shardkv_node.engine.compaction.runner import JobRunner
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.transfer.memtable_dump import decode_slice
from shardkv_node.replication import tablet_source
from shardkv_node.replication.download import Download
from shardkv_node.replication.links import Piece
from shardkv_node.replication.log.records import NO_ROWS, Group, Link
from shardkv_node.replication.tablet_source import SnapshotBegin, SnapshotDump, SnapshotFile
from shardkv_node.runtime.pacing import ChangeProgress, Pacing
from shardkv_node.shard_changes.change_task import Fencer, SplitMergeTask
from tests.node.world import error_of, node_world, put, read
from tests.shardkv.servers.metadata.world import meta_client
from tests.worlds.ports import kept_port
from tests.worlds.proxy import fault_proxy
from tests.worlds.waiting import async_until

SHARD = 1
TARGET = Identity("node", "node-2", "c1", 5)
CHANGE = Change("c0ffee", "move", 1, 1, target="node-2", target_incarnation=5)
BEGIN = SnapshotBegin(SHARD, since=2)


class Source:
    """A node that serves a shard with one row. The test plays node-2."""

    def __init__(self, world, stack):
        self.world, self.stack = world, stack
        self.context = world.node._reconciler._context
        self.pins = world.node._replication._snapshots._pins
        self.target = NodeDocument("node-2", "s", 5, f"127.0.0.1:{kept_port()}", 1)

    @property
    def shard(self):
        return self.context.views.newest.shards[SHARD]

    async def serve(self, document):
        await self.world.put_document(document)
        await async_until(lambda: self.context.ownership.epoch_of(SHARD) == document.epoch)

    async def begin_move(self):
        owner = self.context.views.newest.nodes[self.shard.node]
        listed = replicas.with_learners(self.shard, owner, [self.target])
        await self.serve(replace(listed, change=replace(CHANGE, leaving=owner.name)))

    @property
    def port(self):
        return self.world.node._server._listeners[0].sockets[0].getsockname()[1]

    async def connect(self, who=TARGET, address=None):
        peer = Channel([address or f"127.0.0.1:{self.port}"], me=lambda: who)
        peer.start()
        self.stack.push_async_callback(peer.close)
        await peer.wait_connected(20)
        return peer

    async def put(self, key):
        assert error_of(await self.world.ask(put(key, shard=SHARD, epoch=self.shard.epoch))) is None

    async def has(self, key):
        return (await self.world.ask(read(key, shard=SHARD, epoch=self.shard.epoch))).values == [b"v"]


@asynccontextmanager
async def running(directory):
    async with node_world(directory) as world, AsyncExitStack() as stack:
        await world.serving()
        source = Source(world, stack)
        await source.put(b"before")
        await world.put_document(source.target)
        async with meta_client(world.meta.address) as client:  # the controller aborts a change without a job
            await client.txn([], [MetaPut("jobs/1", encode_document(JobDocument(1, "add", args={"node": "nobody"})))])
        yield source


async def call(peer, op, message):
    return await peer.call(op, message, timeout_s=20)


async def test_a_request_that_is_ahead_of_the_view_gets_its_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(tablet_source, "VIEW_WAIT_S", 20)
    async with running(tmp_path) as source:
        peer = await source.connect()
        await asyncio.gather(call(peer, Op.SNAPSHOT_BEGIN, BEGIN), source.begin_move())
        await source.put(b"after")
        first, last = [Piece.decode(await call(peer, Op.SNAPSHOT_DUMP, SnapshotDump(n))).verified() for n in (0, 1)]
        assert (decode_slice(first).rows.keys, last) == ([b"before"], b"")


@pytest.mark.parametrize("flushed", [False, True])
async def test_a_snapshot_larger_than_a_frame_arrives(tmp_path, monkeypatch, flushed):
    limits = Limits(key_bytes_max=100, value_bytes_max=30 * KIB, frame_bytes_max=64 * KIB)
    monkeypatch.setattr("tests.node.world.DEFAULT_LIMITS", limits)
    async with running(tmp_path) as source:
        context, rows = source.context, {b"%d" % n: random.Random(n).randbytes(30 * KIB) for n in range(10)}
        for key, value in rows.items():
            assert error_of(await source.world.ask(put(key, value=value))) is None
        if flushed:
            await context.between_groups(context.store.freezer.flush_soon)
            await async_until(lambda: context.store.tablets.in_tables(context.tablet_of_shard(SHARD)))
        await source.begin_move()
        pacing = Pacing(ChangeProgress("", SHARD, "ship"), lambda: 0)
        download, rows_left = Download(context, await source.connect(), f"{context.incoming}/1", pacing), []
        monkeypatch.setattr(download, "_note_rows_left", rows_left.append)
        found, _ = await download.run(BEGIN, 0)
        assert rows_left[-1:] == ([0] if flushed else []), "each verified file counts as progress"
        number = context.store.tablets.reserve_numbers(2)
        await context.between_groups(lambda: context.store.incoming.install_snapshot(found, number, b"copy"))
        assert {key: context.store.get(number, key) for key in rows} == rows


@pytest.mark.long
async def test_a_piece_may_take_longer_than_its_timeout_while_it_is_arriving(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv_node.replication.download.CALL_TIMEOUT_S", 1)
    async with running(tmp_path) as source, fault_proxy("127.0.0.1", source.port) as proxy:
        assert error_of(await source.world.ask(put(b"large", value=random.randbytes(200 * KIB)))) is None
        await source.begin_move()
        peer, pacing = await source.connect(address=proxy.address), Pacing(ChangeProgress("", SHARD, "ship"), lambda: 0)
        download = Download(source.context, peer, f"{source.context.incoming}/1", pacing)
        proxy.throttle(100 * KIB)
        found, _ = await download.run(BEGIN, 0)
        found.abandon()

        passed, stalled = proxy.bytes_passed, asyncio.create_task(download.run(BEGIN, 0))
        await async_until(lambda: proxy.bytes_passed > passed + 20 * KIB)
        proxy.hold()
        with pytest.raises(DeadlineExceeded):
            await stalled


async def test_only_the_listed_replica_gets_data(tmp_path, monkeypatch):
    monkeypatch.setattr(tablet_source, "VIEW_WAIT_S", 0)
    async with running(tmp_path) as source:
        await source.begin_move()
        for who, request, error in [
            (Identity("client", "node-2"), BEGIN, UnknownOperation),
            (Identity("router", "node-2", "c1", 5), BEGIN, UnknownOperation),
            (Identity("node", "node-3", "c1", 5), BEGIN, ShardUnavailable),
            (TARGET, SnapshotBegin(SHARD, since=1), ShardUnavailable),
            (TARGET, SnapshotBegin(SHARD + 1, since=2), ShardUnavailable),
        ]:
            with pytest.raises(error):
                await call(await source.connect(who), Op.SNAPSHOT_BEGIN, request)
        assert not source.pins


async def test_a_pin_ends_with_the_next_one_with_its_connection_and_with_the_move(tmp_path):
    async with running(tmp_path) as source:
        await source.begin_move()
        pins, peers = [], [await source.connect(), await source.connect()]
        for peer in (peers[0], *peers):
            await call(peer, Op.SNAPSHOT_BEGIN, BEGIN)
            pins.append([*source.pins.values()][-1][0])
        assert [pin.closed for pin in pins] == [True, False, False]
        with pytest.raises(ShardUnavailable, match="not part of this snapshot"):
            await call(peers[0], Op.SNAPSHOT_FILE, SnapshotFile("x.sst", 0, 1))
        await peers[0].close()
        await async_until(lambda: pins[1].closed)
        await source.put(b"during")
        await source.serve(replicas.next_epoch(source.shard, "Aborted."))
        assert pins[2].closed and await source.has(b"during")
        assert not source.world.node._replication.storage.chains


async def test_a_move_that_an_earlier_version_starts_is_aborted(tmp_path):
    async with running(tmp_path) as source:
        await source.world.put_document(replace(source.shard, change=CHANGE))
        await async_until(lambda: source.context.ownership.epoch_of(SHARD) == 2)
        assert "earlier version" in source.shard.problem and source.shard.holders == [source.shard.node]
        assert await source.has(b"before")


async def test_a_fence_that_comes_after_the_end_of_its_change_refuses_nothing(tmp_path):
    async with running(tmp_path) as source:
        await source.serve(replace(source.shard, epoch=2))
        with pytest.raises(ShardUnavailable):
            await Fencer(source.context, CHANGE.id).fence([SHARD], [1])
        assert await source.has(b"before") and not source.context.fences.all


async def test_a_split_that_is_stopped_just_as_its_rewrite_starts_cancels_it(tmp_path):
    async with running(tmp_path) as source:
        store, split = source.context.store, Change("c0ffee", "split", 1, 1, at=1, children=[8, 9])
        step = JoinChange("owner", split, (SHARD,), (1,), "node-1", (b"8/c0ffee", b"9/c0ffee"))
        store.groups.freezing = True
        task = SplitMergeTask(source.context, step)
        await async_until(lambda: store.groups.waiting)
        store.groups.freezing = False
        store.groups.run_waiting()
        (rewrite,) = store.splitter.running.values()
        await task.stop()
        await async_until(lambda: rewrite.outcome is not None)
        await source.put(b"after")


async def test_a_split_serves_reads_while_it_waits_for_its_children_to_be_durable(tmp_path, monkeypatch):
    continues, threads = threading.Event(), set()

    def sync(writer, sync=LogWriter.sync):
        if writer is catalog._manifest:
            threads.add(threading.current_thread())
            if len(catalog.state.tablets) > tablets_before and threading.main_thread() not in threads:
                continues.wait(30)
        sync(writer)

    async with running(tmp_path) as source:
        catalog, fences = source.context.store.catalog, source.context.fences
        tablets_before = len(catalog.state.tablets)
        monkeypatch.setattr(LogWriter, "sync", sync)
        split = Change("c0ffee", "split", 1, 1, at=1, children=[8, 9])
        labels = b"8/c@1000000", b"9/c@1000000"  # ahead of the topology, so that the reconciler leaves them alone
        task = SplitMergeTask(source.context, JoinChange("owner", split, (SHARD,), (1,), "node-1", labels))
        try:
            await async_until(lambda: catalog._sync_waiters or task.progress.phase in ("fence", "commit"))
            assert threading.main_thread() not in threads
            assert await source.has(b"before") and not fences.all
        finally:
            continues.set()
        await async_until(lambda: task.progress.phase in ("fence", "commit"))
        await task.stop()


async def test_a_copy_is_logged_only_once_its_tablet_number_is_durable(tmp_path, monkeypatch):
    """After a crash, another tablet could get that number, and with it the position of the copy."""
    continues, found = threading.Event(), Mock()

    def sync(writer, sync=LogWriter.sync):
        if writer is catalog._manifest:
            continues.wait(30)
        sync(writer)

    async with running(tmp_path) as source:
        await source.begin_move()
        catalog, replication = source.context.store.catalog, source.world.node._replication
        chains = replication.storage.chains
        (chain,) = chains.values()
        monkeypatch.setattr(LogWriter, "sync", sync)
        task = asyncio.create_task(replication.host.refill._install(Mock(document=source.shard), found, chain.end))
        try:
            await async_until(lambda: catalog._sync_waiters or len(chains) > 1)
            assert [*chains.values()] == [chain]
        finally:
            task.cancel()
            continues.set()
            await asyncio.wait([task])
        found.abandon.assert_called_once()


async def test_waiting_for_the_batches_of_a_tablet_ends_when_it_is_dropped(tmp_path):
    async with running(tmp_path) as source:
        await source.begin_move()
        replication = source.world.node._replication
        storage = replication.storage
        (chain,) = storage.chains.values()
        link = Link(SHARD, source.shard.epoch, chain.end, chain.tablet, 0)
        storage.append(Group(0, chain.end.version + 1, [link], NO_ROWS), [chain])
        waiting = asyncio.ensure_future(replication.apply_through({chain: chain.end}))
        asyncio.get_running_loop().call_soon(storage.end, chain.tablet)
        with pytest.raises(ShardUnavailable, match="dropped"):
            await asyncio.wait_for(waiting, 5)


@pytest.mark.parametrize("role", ["owner", "member"])
async def test_a_split_reports_progress_during_a_job_and_after_it(tmp_path, monkeypatch, role):
    """The controller aborts a change whose reports stay the same for `stuck_ms`."""
    async with running(tmp_path) as source:
        store, reconciler, results = source.context.store, source.world.node._reconciler, []
        await source.context.between_groups(store.freezer.flush_soon)
        await async_until(lambda: store.tablets.in_tables(source.context.tablet_of_shard(SHARD)))
        await source.put(b"unflushed")
        monkeypatch.setattr(store.jobs, "runner", JobRunner(results.append, inline=True))
        split = Change("c0ffee", "split", 1, 1, at=1, children=[8, 9])
        step = JoinChange(role, split, (SHARD,), (1,), "node-1", (b"8/c0ffee", b"9/c0ffee"))
        task = reconciler._tasks[split.id] = SplitMergeTask(source.context, step)
        await async_until(lambda: results)
        (during,) = reconciler.change_reports()
        results.pop()()
        after = task.report() or task.progress.report()  # a member that is prepared reports nothing
        assert 0 < during.bytes_done == after.bytes_done <= after.bytes_total
