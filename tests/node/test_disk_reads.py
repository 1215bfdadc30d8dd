"""Requests that wait for the disk: they delay no other, overlap, and answer as if they had not waited."""

import asyncio
import os
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from shardkv.base import no_wait
from shardkv.errors import StorageError
from shardkv.limits import Limits
from shardkv.metrics import DISK_STAGE
from shardkv.wire.blocked_errors import must_retry_alone
from shardkv.wire.frames import (
    WANT_EXISTED,
    WANT_NO_VALUES,
    WANT_SOON,
    WANT_TTLS,
    WANT_VERSIONS,
    Call,
    Read,
    Refused,
    Write,
)
from shardkv.wire.lock_turns import LockTurn
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Kind, Op, Page, ScanRequest, raw
from shardkv.wire.scan_many import ManyPages, ScanMany
from shardkv_node import disk_reads
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables import point_reads
from shardkv_node.engine.tables.open_files import AHEAD_MAX, IN_FLIGHT_MAX, FilePiece, OpenFiles
from shardkv_node.reads import cold_gets, row_reads
from shardkv_node.sizes.shard import ShardSize, row_of
from tests.node.cold_disk import cold_node
from tests.node.committer_world import ONE, write
from tests.worlds.waiting import async_until

ROWS = {b"%04d" % number: b"%d" % (10**17 + number) for number in range(4000)}
SPREAD = [*ROWS][::20]
"""Keys in different blocks."""


def get(request_id, *keys, deadline_ms=None, **more):
    return Read(request_id, 0, 0, deadline_ms, [*keys], [ONE] * len(keys), **more)


def call(op, message):
    return Call(1, 0, 0, None, op, raw(message), ONE)


async def hang(node, request):
    """Send a request, and return once it waits for the disk."""
    node.disk.answers.clear()
    node.client.send(request)
    await async_until(lambda: node.disk.in_flight)


async def resume(node):
    node.disk.answers.set()
    return await node.client.reply()


COLD = {
    "get": (get(1, b"0100"), lambda reply: reply.values == [ROWS[b"0100"]]),
    "batch": (get(1, *SPREAD, b"none"), lambda reply: reply.values == [*map(ROWS.get, SPREAD), None]),
    "version": (get(1, b"0100", want=WANT_VERSIONS), lambda reply: reply.versions[0] > 0),
    "scan": (
        call(
            Op.SCAN,
            ScanRequest(
                b"0100", b"0900", reverse=False, limit=1000, page_bytes=1 << 20, keys_only=False, shards=[(1, 1)]
            ),
        ),
        lambda reply: Page.decode(reply.payload).keys == [*ROWS][100:900],
    ),
    "reverse scan": (
        call(
            Op.SCAN,
            ScanRequest(b"", b"0900", limit=3, reverse=True, page_bytes=1 << 20, keys_only=False, shards=[(1, 1)]),
        ),
        lambda reply: Page.decode(reply.payload).keys == [b"0899", b"0898", b"0897"],
    ),
    "many scans": (
        call(
            Op.SCAN_MANY,
            ScanMany(
                [(b"01", None, 1), (b"08", None, 1)],
                reverse=False,
                keys_only=False,
                page_bytes=999,
                shards=[(1, 1)],
                places=[0, 0],
            ),
        ),
        lambda reply: [page.keys for page in ManyPages.decode(reply.payload).pages] == [[b"0100"], [b"0800"]],
    ),
    "count": (call(Op.COUNT, Count(b"0100", b"0900")), lambda reply: CountReply.decode(reply.payload).count == 800),
    "lock turn": (call(Op.LOCK_TURN, LockTurn(b"0100", b"waiter", 0)), lambda reply: bytes(reply.payload) == b"\1"),
    "condition": (
        write(1, PUT, {b"0100": b"new"}, [ONE], expected=[0]),
        lambda reply: (reply if isinstance(reply, Refused) else reply.problems[0]).code == "condition_failed",
    ),
    "increment": (write(1, int(Kind.INCR), {b"0100": b"5"}, [ONE]), lambda reply: reply.sums == [10**17 + 105]),
    "pop": (write(1, int(Kind.POP), {b"0100": b""}, [ONE]), lambda reply: reply.values == [ROWS[b"0100"]]),
    "deletes": (
        write(1, DELETE, dict.fromkeys(SPREAD, b""), [ONE] * len(SPREAD), want=WANT_EXISTED),
        lambda reply: reply.existed == b"\1" * len(SPREAD),
    ),
}


@pytest.mark.parametrize("name", COLD)
async def test_a_request_that_waits_for_the_disk_delays_no_other(tmp_path, name):
    request, is_right = COLD[name]
    async with cold_node(tmp_path, ROWS) as node:
        await hang(node, request)
        assert (await node.ask(write(2, PUT, {b"hot": b"1"}, [ONE]))).id == 2
        assert (await node.ask(get(3, b"hot"))).values == [b"1"]
        assert is_right(await resume(node))
        assert node.disk.reads_on_loop == 0


async def test_the_record_of_a_write_id_is_fetched_first(tmp_path):
    def retried():
        return Write(1, 0, 0, None, bytes(16), 1, PUT, [b"key"], [b"value"], [ONE], want=WANT_VERSIONS)

    async with cold_node(tmp_path, ROWS) as node:
        version = (await node.ask(retried())).versions
        await node.flush()
        await hang(node, retried())
        assert (await resume(node)).versions == version
        assert node.disk.reads_on_loop == 0


async def test_gets_beyond_the_queue_of_the_disk_wait_in_the_node_until_their_deadline(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        await node.ask(get(1, *SPREAD[::20], SPREAD[-1]))  # loads the indexes
        keys = [key for key in SPREAD[:-1] if key not in SPREAD[::20]]
        node.disk.cached.clear()
        node.disk.answers.clear()
        for number, key in enumerate(keys, 2):
            node.client.send(get(number, key, deadline_ms=300))
        assert {(await node.client.reply()).code for _ in keys} == {"deadline_exceeded"}
        node.client.send(get(1000, keys[-1]))
        assert (await resume(node)).values == [ROWS[keys[-1]]]
        await async_until(lambda: node.store.catalog.files.descriptors.free_slots == IN_FLIGHT_MAX)
        assert node.disk.most_in_flight <= IN_FLIGHT_MAX
        assert len(node.disk.cached) <= IN_FLIGHT_MAX + 3, "the others were never read"


@pytest.mark.parametrize("name", ["scan", "reverse scan", "count", "lock turn"])
async def test_a_long_call_waits_for_the_disk_only_until_its_deadline(tmp_path, name):
    request, is_right = COLD[name]
    async with cold_node(tmp_path, ROWS) as node:
        node.disk.answers.clear()
        assert (await node.ask(replace(request, deadline_ms=100))).code == "deadline_exceeded"
        node.disk.answers.set()
        assert is_right(await node.ask(request))


async def test_reads_ahead_stay_below_the_queue_of_the_disk_while_other_fetches_end(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        reads, path = DiskReads(node.store), str(next(tmp_path.rglob("*.sst")))
        for offset in range(150):
            reads.files.read_ahead(path, offset, 1)
            await reads.fetch([])
        assert len(node.disk.in_flight) == AHEAD_MAX
        node.disk.cached |= node.disk.in_flight
        reads.files.read_ahead(path, 200, 1)
        assert (path, 200, 1) in node.disk.in_flight


async def test_a_range_delete_and_a_retried_pop_fetch_their_records_first(tmp_path):
    pop = Write(1, 0, 0, 60_000, bytes(16), 1, int(Kind.POP), [b"large"], [b""], [ONE], again=True)
    delete = DeleteRange(b"0100", b"0110", None, session=bytes(16), number=2, again=True)
    async with cold_node(tmp_path, ROWS | {b"large": bytes(5000)}) as node:
        await node.ask(pop)
        await node.flush()
        assert (await node.ask(pop)).values == [bytes(5000)]
        node.store.tablets.find(node.tablet).records.rows.clear()
        node.disk.cached.clear()
        assert DeleteRangeReply.decode((await node.ask(call(Op.DELETE_RANGE, delete))).payload).deleted == 10
        assert node.disk.reads_on_loop == 0


async def test_one_fetch_of_many_pieces_stays_below_the_queue_of_the_disk(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        file = node.disk.open_read(str(next(tmp_path.rglob("*.sst"))))
        await DiskReads(node.store).fetch([FilePiece(file, offset, 1) for offset in range(150)])
        assert (node.disk.most_in_flight, len(node.disk.cached)) == (IN_FLIGHT_MAX, 150)


async def test_the_reads_of_a_batch_overlap(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        await node.ask(get(1, *SPREAD))
        assert node.disk.most_in_flight >= disk_reads.STEP_LOOKUPS // 2


async def test_the_reads_of_different_callers_overlap(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        await node.ask(get(1, *SPREAD[1::2]))  # loads the indexes
        node.disk.answers.clear()
        node.client.send(*(get(number, key) for number, key in enumerate(SPREAD[:64:2], 1)))
        await async_until(lambda: len(node.disk.in_flight) == 32)


async def test_a_stalled_piece_delays_no_get_that_arrived_with_it(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        await node.ask(get(1, *SPREAD[1::2]))  # loads the indexes
        node.disk.answers.clear()
        node.disk.hangs_from = 4096
        node.client.send(get(1, SPREAD[0]), get(2, SPREAD[100]))
        assert (await node.client.reply()).id == 1


async def test_a_page_reads_all_its_tables_at_once(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        for number in range(4):
            node.write({b"0100-%d" % number: b""})
            await node.flush()
        await hang(
            node,
            call(
                Op.SCAN,
                ScanRequest(
                    b"0100", None, reverse=False, limit=5, page_bytes=1 << 20, keys_only=False, shards=[(1, 1)]
                ),
            ),
        )
        await async_until(lambda: len(node.disk.in_flight) == 5)


@pytest.mark.parametrize("name", ["reverse scan", "many scans"])
@pytest.mark.parametrize("end", ["answered", "abandoned", "late", "unreadable"])
async def test_the_cursors_of_a_waiting_page_end_with_its_call(tmp_path, name, end):
    async with cold_node(tmp_path, ROWS) as node:
        places = node.store.catalog.cache.positions
        if end == "late":
            node.disk.answers.clear()
            assert (await node.ask(replace(COLD[name][0], deadline_ms=100))).code == "deadline_exceeded"
        else:
            await hang(node, COLD[name][0])
            assert places.cursor_bytes > 0
            if end == "abandoned":
                node.client.writer.close()
            node.disk.is_broken = end == "unreadable"
            node.disk.answers.set()
        await async_until(lambda: places.cursor_bytes == 0)


async def test_a_page_that_pauses_often_lets_the_loop_turn_and_never_waits_on_it(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        reads, turns = DiskReads(node.store), []

        def read():
            turns.append(node.store.catalog.files.descriptors.may_wait)
            if len(turns) < 3 * disk_reads.ATTEMPTS_MAX:
                raise NotInMemory([])

        for paused in reads.steps(read):
            assert not paused.done()
            await paused
        assert turns == [False] * 3 * disk_reads.ATTEMPTS_MAX


async def _hang_at_the_last_key(node, first, want=0):
    """Let a batch keep the row of `first`, and then wait for another."""
    await node.ask(get(1, first, want=WANT_VERSIONS))
    await hang(node, get(1, first, b"3900", want=want))


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("want", [0, WANT_VERSIONS])
async def test_a_batch_that_has_waited_sees_one_moment(tmp_path, flushes, want):
    async with cold_node(tmp_path, ROWS) as node:
        await _hang_at_the_last_key(node, b"0100", want)
        node.write({b"0100": b"new", b"3900": b"new"})
        if flushes:
            await node.flush()
        assert (await resume(node)).values == [b"new", b"new"]


async def test_a_kept_row_expires_during_the_wait(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        node.write({b"brief": b"1", b"longer": b"2"}, PUT_EXPIRING, node.now_ms + 1000)
        node.write({b"longer": b"2"}, PUT_EXPIRING, node.now_ms + 5000)
        await node.flush()
        await node.ask(get(1, b"brief", b"longer", want=WANT_TTLS))
        await hang(node, get(1, b"brief", b"longer", b"3900", want=WANT_TTLS))
        node.now_ms += 2000
        reply = await resume(node)
        assert (reply.values[:2], reply.ttls) == ([None, b"2"], [0, 3000, 0])


@pytest.mark.parametrize("name", ["get", "scan", "count", "increment"])
async def test_the_route_is_checked_again_after_the_wait(tmp_path, name):
    async with cold_node(tmp_path, ROWS) as node:
        await hang(node, COLD[name][0])
        node.ownership.fence(1, 1)
        reply = await resume(node)
        assert (reply if isinstance(reply, Refused) else reply.problems[0]).code == "shard_fenced"
        assert node.store.get(node.tablet, b"0100") == ROWS[b"0100"]


@pytest.mark.parametrize(
    "request_",
    [
        get(1, b"0100", b"0200", want=WANT_SOON, apart=True),
        write(1, int(Kind.INCR), {b"0100": b"1", b"0200": b"1"}, [ONE, ONE], want=WANT_SOON, apart=True),
    ],
)
async def test_the_callers_of_a_shared_frame_are_sent_back_to_wait_alone(tmp_path, request_):
    async with cold_node(tmp_path, ROWS) as node:
        await hang(node, request_)
        (problem,) = (await node.client.reply()).problems
        assert problem.places == [0, 1]
        assert must_retry_alone(problem.error())
        node.disk.answers.set()
        assert (await node.ask(get(2, b"0100", b"0200"))).values == [ROWS[b"0100"], ROWS[b"0200"]]


@pytest.mark.parametrize("is_cached", [False, True])
async def test_the_callers_of_a_shared_frame_do_not_all_get_the_error_of_one_row(tmp_path, is_cached, monkeypatch):
    async with cold_node(tmp_path, ROWS) as node:
        node.disk.is_broken = True
        if is_cached:
            monkeypatch.setattr(Store, "get_rows", Mock(side_effect=StorageError("A block is damaged.")))
        (problem,) = (await node.ask(get(1, b"0100", b"0200", want=WANT_SOON, apart=True))).problems
        assert must_retry_alone(problem.error())
        assert (await node.ask(get(2, b"0100", b"0200"))).code == StorageError.code


async def test_a_shared_frame_stays_whole_while_its_steps_advance(tmp_path, monkeypatch):
    timers = []
    async with cold_node(tmp_path, ROWS) as node:
        loop = asyncio.get_running_loop()

        def call_later(delay_s, *call, real=loop.call_later):
            """Let a timer of a shared frame expire when the third step after its start begins, not by the clock."""
            if delay_s != disk_reads.SHARED_WAIT_S:
                return real(delay_s, *call)
            timers.append((real(60, *call), call[0], len(steps)))
            return timers[-1][0]

        def step(*arguments, real=disk_reads.DiskReads._step):
            steps.append(None)
            for handle, expire, started in timers:
                if not handle.cancelled() and len(steps) > started + 2:
                    expire()
            return real(*arguments)

        steps = []
        monkeypatch.setattr(loop, "call_later", call_later)
        monkeypatch.setattr(disk_reads.DiskReads, "_step", step)
        reply = await node.ask(get(1, *SPREAD, want=WANT_SOON, apart=True))
        assert len(steps) > 3
        assert reply.values == [*map(ROWS.get, SPREAD)]


async def test_a_write_whose_deadline_passes_during_the_wait_is_not_applied(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        late = write(1, int(Kind.INCR), {b"0100": b"1"}, [ONE])
        late.deadline_ms = 300
        node.disk.answers.clear()
        assert (await node.ask(late)).code in ("deadline_exceeded", "outcome_unknown")
        node.disk.answers.set()
        assert (await node.ask(write(2, int(Kind.INCR), {b"0100": b"0"}, [ONE]))).sums == [10**17 + 100]


@pytest.mark.parametrize("name", ["get", "scan"])
async def test_a_failed_read_is_reported_without_a_second_try_on_the_loop(tmp_path, name):
    async with cold_node(tmp_path, ROWS) as node:
        node.disk.is_broken = True
        assert "Input/output error" in (await node.ask(COLD[name][0])).message
        assert node.disk.reads_on_loop == 0


@pytest.mark.parametrize("name", ["get", "batch", "scan", "increment"])
async def test_a_request_ends_although_the_page_cache_keeps_nothing(tmp_path, name):
    request, is_right = COLD[name]
    async with cold_node(tmp_path, ROWS) as node:
        node.disk.keeps = False
        assert is_right(await node.ask(request))


async def test_a_batch_fetches_little_more_than_fits_into_its_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(cold_gets, "KEPT_BYTES_MAX", 50_000)
    rows = {b"%04d" % number: os.urandom(10_000) for number in range(600)}
    limits = Limits(frame_bytes_max=1 << 20, value_bytes_max=100_000)
    async with cold_node(tmp_path, rows, limits) as node:
        reply = await node.ask(get(1, *rows))
        assert reply.values == [*rows.values()][: limits.values_bytes_max // 10_000]
        assert len(node.disk.cached) < len(reply.values) + 2 * disk_reads.STEP_LOOKUPS


async def test_a_count_of_large_cold_values_does_not_start_over_for_each(tmp_path):
    rows = {b"%04d" % number: bytes(200_000) for number in range(60)}
    async with cold_node(tmp_path, rows) as node:
        total, start = 0, b""
        while start is not None:
            reply = CountReply.decode((await node.ask(call(Op.COUNT, Count(start, None)))).payload)
            total, start = total + reply.count, reply.frontier
        assert (total, node.disk.reads_on_loop) == (60, 0)


@pytest.mark.parametrize(
    "cached_pages", [no_wait._cached_pages, lambda *_: None, lambda *_: 0], ids=["real", "no cachestat", "overlay"]
)
def test_a_real_file_tells_whether_a_read_would_wait(tmp_path, monkeypatch, cached_pages):
    monkeypatch.setattr(no_wait, "_cached_pages", cached_pages)
    monkeypatch.setattr(no_wait, "_counting_devices", set())
    path, data = tmp_path / "file", os.urandom(1 << 20)
    path.write_bytes(data)
    file = OsVfs().open_read(str(path))
    assert file.pread_cached(5000, 3000) == data[5000:8000]
    if not file.no_wait_flag:
        pytest.skip("this file system cannot tell")
    assert file.pread_cached(len(data) - 10, 20) is None  # a part of a piece is no answer
    assert not file.is_absent(5000, 3000)
    assert file.is_absent(len(data) - 10, 8 << 20)
    assert FilePiece(file, 5000, 3000).is_loaded() and not FilePiece(file, len(data) - 10, 20).is_loaded()
    files = OpenFiles(OsVfs())
    files.may_wait, files.free_slots = False, 0  # so that reads ask first
    for _ in range(2):
        assert point_reads.read(files, str(path), 5000, 3000) == data[5000:8000]
        with pytest.raises(NotInMemory):
            point_reads.read(files, str(path), len(data) - 10, 8 << 20)
    file.announce(500_000, 3000)
    assert file.pread(500_000, 3000) == file.pread_cached(500_000, 3000) == data[500_000:503_000]


LARGE = {b"%02d" % number: os.urandom(10_000) for number in range(40)}


@pytest.mark.parametrize("change", ["none", "memtable", "flush"])
async def test_a_batch_checks_large_rows_in_steps_and_sees_later_changes(tmp_path, monkeypatch, change):
    monkeypatch.setattr(disk_reads, "AT_ONCE_S", 0)
    async with cold_node(tmp_path, LARGE) as node:
        node.write({b"00": LARGE[b"00"]}, PUT_EXPIRING, node.now_ms + 1000)
        await node.flush()
        tablet = node.store.tablets.find(node.tablet)
        await node.ask(get(1, *LARGE))  # so that the page cache has them
        fetch_all = DiskReads.fetch_all

        async def fetch_and_change(*arguments, **options):
            await fetch_all(*arguments, **options)
            node.now_ms += 2000
            if change != "none":
                node.write({b"01": b""}, DELETE)
            if change == "flush":
                await node.flush()
            else:
                monkeypatch.setattr(type(tablet), "exists", lambda self, key: False if key == b"01" else 1 / 0)

        monkeypatch.setattr(DiskReads, "fetch_all", fetch_and_change)
        reply = await node.ask(write(2, DELETE, dict.fromkeys(LARGE, b""), [ONE] * 40, want=WANT_EXISTED))
        assert [*map(bool, reply.existed)] == [False, change == "none", *[True] * 38]


async def test_the_sizes_of_noted_rows_are_known_without_their_values(tmp_path, monkeypatch):
    async with cold_node(tmp_path, LARGE) as node:
        node.write({b"00": LARGE[b"00"]}, PUT_EXPIRING, node.now_ms + 1000)
        await node.flush()
        tablet = node.store.tablets.find(node.tablet)
        shard = ShardSize(Mock(store=node.store), Mock(tablet=node.tablet))
        shard.live.add(20_000, 0, node.now_ms)
        shard.uncounted = None
        for key in LARGE:
            tablet.note(key)
        monkeypatch.setattr(type(tablet), "stored_head", None)
        assert [shard.size_of(b"00"), shard.size_of(b"01")] == [10_002, 10_002]
        node.now_ms += 2000
        assert shard.size_of(b"00") == 0
        assert shard.write({b"01": row_of(b"01", b"new", 0)}) == 5 - 10_002


async def test_a_batch_reads_few_values_in_one_step_that_it_does_not_return(tmp_path, monkeypatch):
    monkeypatch.setattr(row_reads, "UNWANTED_BYTES_MAX", 25_000)
    async with cold_node(tmp_path, LARGE) as node:
        await node.ask(get(1, *LARGE))
        get_row = Mock(wraps=node.store.get_head)
        monkeypatch.setattr(node.store, "get_head", get_row)
        reply = await node.ask(get(2, *LARGE, b"none", want=WANT_VERSIONS | WANT_NO_VALUES))
        assert (reply.values, get_row.call_count) == ([*[b""] * 40, None], 3)


async def test_batches_beyond_what_the_disk_serves_wait_unstarted_and_are_refused_in_time(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_reads, "WAITING_BATCHES_MAX", 1)
    async with cold_node(tmp_path, ROWS) as node:
        await hang(node, get(1, *SPREAD[:50]))
        node.client.send(get(2, *SPREAD[50:100]))
        node.client.send(get(3, *SPREAD[100:], deadline_ms=1000))
        refusal = await node.client.reply()
        assert (refusal.id, refusal.detail["behind"]) == (3, DISK_STAGE)
        first, second = await resume(node), await node.client.reply()
        assert first.values + second.values == [*map(ROWS.get, SPREAD[:100])]
