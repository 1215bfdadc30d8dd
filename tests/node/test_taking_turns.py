"""Bulk callers take turns on a node, in the queue of writes and in long calls."""

import asyncio

from shardkv.errors import WritesBlocked
from shardkv.limits import DEFAULT_LIMITS, KIB, MIB
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Read
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.reads.long_calls import LongCalls
from shardkv_node.writes import lane_admission, write_queue
from shardkv_node.writes.lane_admission import LaneStages
from shardkv_node.writes.lanes import Lanes
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_queue import WriteQueue
from tests.worlds.waiting import async_until

LARGE = bytes(MIB)
READ = Read(1, 0, 0, None, [b"k"])


def new_queue():
    return WriteQueue(DEFAULT_LIMITS, lambda tablet, key: 0)


def add(queue, name, *, caller=None, value=LARGE, times=1, tablet=1):
    writes = [WriteRequest(tablet, [name], PUT, [value if caller else b""]) for _ in range(times)]
    for write in writes:
        queue.add(QueuedWrite(write, bulk_caller=caller))
    return writes


def take(queue):
    return [item.write.keys[0] for item in queue.take()]


async def test_a_bulk_caller_alone_gets_full_groups_and_is_not_refused():
    queue = new_queue()
    add(queue, b"bulk", caller="loader", value=bytes(64 * KIB), times=1200)
    assert len(take(queue)) * 64 * KIB > 0.95 * write_queue.GROUP_BYTES


async def test_bulk_writes_leave_room_for_commits():
    lanes = Lanes(new_queue)
    stages = LaneStages(lanes)
    add(lanes.main.queue, b"bulk", caller="loader", times=16)
    assert stages.main.used() and not stages.commits.is_full


async def test_other_plain_writes_leave_room_too_and_only_commits_fill_their_stage():
    lanes = Lanes(new_queue)
    stages, queue = LaneStages(lanes), lanes.main.queue
    for is_claimed in (False, True):
        for _ in range(16):
            queue.add(QueuedWrite(WriteRequest(1, [b"k"], PUT, [LARGE]), is_claimed=is_claimed))
        assert stages.commits.is_full == is_claimed
    while queue.take():
        queue.check_invariants()
    assert stages.commits.used() == 0


async def test_a_quick_group_corrects_what_a_stage_has_learned_from_a_slow_one(monkeypatch):
    lanes = Lanes(new_queue)
    stages, lanes.main.started_at = LaneStages(lanes), 0
    for seconds in (0.06, 0.004):
        monkeypatch.setattr(lane_admission, "monotonic", lambda seconds=seconds: seconds)
        stages.note_finished(lanes.main, [QueuedWrite(WriteRequest(1, [b"k"], PUT, [b""]))])
        assert stages.main.unloaded_s == stages.commits.unloaded_s == seconds


async def test_an_ordinary_write_passes_bulk_writes_and_makes_their_groups_small():
    queue = new_queue()
    for caller in range(1, 81):
        add(queue, b"bulk", caller=caller)
    add(queue, b"put")
    assert [take(queue) for _ in range(3)] == [[b"put"], [b"bulk"], [b"bulk"]]


async def test_ordinary_writes_do_not_starve_a_bulk_caller():
    queue, taken = new_queue(), []
    add(queue, b"bulk", caller="loader", times=3)
    for _ in range(6):
        add(queue, b"put")
        taken += take(queue)
    assert taken.count(b"bulk") == 3


async def test_bulk_callers_take_turns():
    queue = new_queue()
    add(queue, b"many", caller="many", times=32)
    add(queue, b"one", caller="one")
    assert b"one" in take(queue)[:2]


async def test_no_write_passes_a_barrier():
    queue, events = new_queue(), []
    add(queue, b"before", caller="loader", times=2)
    queue.add_barrier(lambda: events.append("reached"))
    add(queue, b"after")
    while queue.length:
        events += take(queue)
    assert events == [b"before", b"before", "reached", b"after"]


async def test_bulk_writes_are_withdrawn_and_taken_back():
    queue, lane = new_queue(), new_queue()
    [withdrawn] = add(lane, b"withdrawn", caller="loader", tablet=2)
    add(lane, b"first", caller="loader")
    add(queue, b"second", caller="loader")
    lane.withdraw(2)
    queue.take_back(lane)
    assert take(queue) == [b"first", b"second"]
    assert withdrawn.error.code == "shard_fenced" and not queue.length and not lane.length


async def test_callers_take_turns_while_their_writes_pass_through_a_lane():
    queue, committed = new_queue(), []
    add(queue, b"large", caller="large", times=3)
    for _ in range(40):
        lane = new_queue()
        while queue.length:
            for item in queue.take():
                lane.add(item)
        for caller in range(1, 9):
            add(lane, b"small", caller=caller, value=bytes(200 * KIB))
        add(lane, b"put")
        queue.take_back(lane)
        committed += (group := take(queue))
        assert group[0] == b"put" and len(group) <= 3
    assert committed.count(b"large") == 3


async def test_a_stalled_queue_refuses_bulk_writes_first_but_not_soon(monkeypatch):
    now = 0.0
    monkeypatch.setattr(write_queue, "monotonic", lambda: now)
    queue = new_queue()
    bulk = add(queue, b"bulk", caller="loader", times=32)
    now += 2 * write_queue.STALLED_AFTER_S
    [put] = add(queue, b"put")
    queue._shed()
    assert not any(write.error for write in bulk)
    now += write_queue.BULK_PATIENCE * write_queue.STALLED_AFTER_S
    queue._shed()
    assert bulk[-1].error.code == "overloaded" and not bulk[0].error and not put.error


class Connection:
    closed = False

    def fail(self, request_id, error):
        self.error = error


async def run_calls(calls):
    """Start (name, steps, options of `start`) on one connection. Returns the names in the order of the steps."""
    steps, order, connection = LongCalls(lambda: 0, print, Stage("disk")), [], Connection()

    def call(name, count):
        for _ in range(count):
            order.append(name)
            yield None

    for name, count, options in calls:
        steps.start(OpenRequest(connection, READ, None), call(name, count), **options)
    while len(order) < sum(count for _, count, _ in calls):
        await asyncio.sleep(0)
    return order


async def test_a_long_call_past_its_deadline_leaves_its_steps_to_others():
    steps, connection = LongCalls(lambda: 0, print, Stage("disk")), Connection()
    calls = {None: iter([None] * 5), 0.0: iter([None] * 5)}
    for deadline, call in calls.items():
        steps.start(OpenRequest(connection, READ, deadline), call)
    await async_until(lambda: not steps._is_running)
    assert [len([*call]) for call in calls.values()] == [0, 5] and connection.error.code == "deadline_exceeded"


async def test_long_calls_of_one_caller_share_its_turns():
    order = await run_calls([("many", 5, {"caller": 1})] * 32 + [("one", 5, {"caller": 2})])
    assert order[:12].count("one") == 5


async def test_a_short_scan_passes_the_long_ones_of_many_callers():
    order = await run_calls(
        [*(("long", 2, {"caller": n}) for n in range(32)), ("short", 1, {"caller": 32, "rows": 10})]
    )
    assert order.index("short") == 1


async def test_only_the_late_writes_of_a_queue_are_refused():
    queue, now = new_queue(), asyncio.get_running_loop().time()
    lane = new_queue()
    writes = [WriteRequest(1, [b"%d" % number], PUT, [b""]) for number in range(4)]
    for write, deadline, caller in zip(writes, [now + 60, now, now, None], [None, None, "bulk", "bulk"], strict=True):
        lane.add(QueuedWrite(write, deadline, caller))
    queue.take_back(lane)
    await async_until(lambda: queue.length == 2)
    queue.check_invariants()
    assert [write.error and write.error.code for write in writes] == [None, *2 * ["deadline_exceeded"], None]
    assert take(queue) == [b"0", b"3"]


async def test_a_late_write_learns_why_the_store_has_stalled():
    queue = WriteQueue(DEFAULT_LIMITS, lambda tablet, key: 0, lambda: WritesBlocked("A flush fails."))
    queue.add(QueuedWrite(write := WriteRequest(1, [b"k"], PUT, [b""]), asyncio.get_running_loop().time()))
    await async_until(lambda: write.error)
    assert type(write.error) is WritesBlocked
