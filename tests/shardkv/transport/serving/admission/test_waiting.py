"""The rules of stages and wait queues, without time. tests/simulation/scenarios/overload.py has them in a cluster."""

from collections import Counter

import pytest

from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.transport.scan_throttle import Throttle
from shardkv.transport.serving.admission.load_limits import StaleFrameCheck
from shardkv.transport.serving.admission.stages import QUEUEING_S, Stage, TimedStage
from shardkv.transport.serving.admission.wait_queue import PASSING_SHORT_MAX, WaitQueue, caller_of
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Read
from shardkv.wire.operations import RANK_MS, rank_of


class Connection:
    closed = False


def add(queue, connection, number, *, sent_s=0.0, timeout_s=5.0, keys=1, rows=10):
    read = Read(number, round(sent_s * 1000) << COUNTER_BITS, 0, round(timeout_s * 1000), [b"k"] * keys)
    queue.add(caller_of(connection, read), OpenRequest(connection, read, sent_s + timeout_s), rows, sent_s)
    return read


def drain(queue, now=0.0, needed_s=0.0):
    """Return the ids of the started requests, and of the refused ones."""
    started, late = [], []
    while found := queue.pop(now, needed_s, late):
        started.append(found[0].request.id)
    return started, [opened.request.id for opened in late]


@pytest.fixture
def queue():
    return WaitQueue(Stage("reads"), 0)


def test_a_light_caller_passes_a_heavy_one_whose_requests_keep_their_order(queue):
    heavy = Connection()
    for number in range(50):
        add(queue, heavy, number, sent_s=number / 50)
    add(queue, Connection(), 99)
    assert drain(queue) == ([0, 99, *range(1, 50)], [])


def test_a_short_request_takes_turns_with_the_long_ones_of_its_own_client(queue):
    connection = Connection()
    for number in range(5):
        add(queue, connection, number, keys=1000)
    add(queue, connection, 99)
    assert drain(queue) == ([0, 99, 1, 2, 3, 4], [])


def test_a_short_timeout_is_not_refused_for_the_time_that_others_need(queue):
    queue.is_ranked = True
    add(queue, Connection(), 1, timeout_s=30)
    add(queue, Connection(), 2, timeout_s=0.05)
    assert drain(queue, now=0.02, needed_s=5) == ([2, 1], [])


def test_hurried_callers_go_ahead_of_a_round_but_leave_half_to_the_others(queue):
    for number in range(500):
        add(queue, Connection(), number)
    for number in range(1000, 1500):
        add(queue, Connection(), number, timeout_s=0.05)
    started, _ = drain(queue)
    assert started[0] == 1000 and sorted(started) == [*range(500), *range(1000, 1500)]
    assert 230 < sum(number < 1000 for number in started[:500]) <= 250
    assert not queue.by_caller


def test_a_large_request_is_not_hurried(queue):
    add(queue, Connection(), 1, timeout_s=0.5, rows=10_000)
    add(queue, Connection(), 2)
    assert drain(queue) == ([2, 1], [])


def test_a_queue_that_is_never_empty_forgets_its_hurried_callers(queue):
    add(queue, Connection(), 0, rows=10**9)
    for number in range(300):
        add(queue, Connection(), number, timeout_s=0.5)
    for number in range(3000):
        add(queue, queue.pop(0, 0, [])[0].connection, number, timeout_s=0.5)
    assert len(queue._hurried) <= 300
    queue.remove_late(1, 0, [])
    assert len(queue) == 1 and not queue._hurried


def test_a_few_small_requests_of_a_light_caller_pass_a_full_stage():
    queue, light, heavy = WaitQueue(Stage("reads", 1, lambda: 1), 0), Connection(), Connection()
    requests = {}

    def passes(connection, number, rows=10):
        read = Read(number, 0, 0, 50, [b"k"])
        requests[number] = OpenRequest(connection, read, 0.05)
        return queue.lets_pass(caller_of(connection, read), requests[number], rows, 0.0)

    add(queue, heavy, 1)
    assert not passes(heavy, 2) and not passes(light, 1, rows=1000)
    assert all(passes(light, number) for number in range(PASSING_SHORT_MAX)) and not passes(light, 98)
    requests[0].is_open = False
    assert passes(light, 99)
    queue.renew_credit(0.0)
    assert queue.credit == 1, "they do not count against those that wait"


def test_the_writes_that_pass_add_little_to_their_stage_however_long_they_take():
    queue, connections = WaitQueue(Stage("writes", 1600, in_rows=True), 0), [Connection() for _ in range(30)]
    passed = Counter()
    for number in range(300):
        connection, read = connections[number // 10], Read(number, 0, 0, 50, [b"k"])
        passed[connection] += queue.lets_pass(
            caller_of(connection, read), OpenRequest(connection, read, None), 50, number
        )
    assert max(passed.values()) == 2 and 50 * passed.total() == 800


def test_only_what_can_finish_is_started(queue):
    connection, closed = Connection(), Connection()
    add(queue, connection, 1, sent_s=0)  # past its deadline
    add(queue, connection, 2, sent_s=1.1)  # nearly
    add(queue, connection, 3, sent_s=3)
    add(queue, connection, 4, sent_s=6, timeout_s=0.1)  # has never had more time
    add(queue, closed, 5, sent_s=6)
    closed.closed = True
    assert drain(queue, now=6, needed_s=0.5) == ([4, 3], [1, 2])


@pytest.mark.parametrize(("now", "is_ranked"), [(4.9, True), (5.1, False)])
def test_refusals_rank_the_requests_but_a_pause_of_the_process_does_not(queue, now, is_ranked):
    connection = Connection()
    queue.choose_order(now)
    for number in range(10):
        add(queue, connection, number)
    fresh = [add(queue, connection, number, sent_s=number * RANK_MS / 1000) for number in range(50, 70)]
    queue.remove_late(now, 0.5, [])
    assert drain(queue, now)[0] == [read.id for read in (sorted(fresh, key=rank_of) if is_ranked else fresh)]
    queue.choose_order(now + 10)
    assert not queue.is_ranked


def test_a_sender_that_gets_only_refusals_keeps_back_more():
    throttle = Throttle(None)
    assert throttle.admits(0.9)
    for _ in range(30):
        throttle.note_refusal(deadline=1, rank=0.1)
    assert throttle.admits(0.1) and not throttle.admits(0.2)


def settled_limit(seconds_for, slack_s=0.0):
    stage = TimedStage("writes", 10, 10_000, int)
    for _ in range(50):
        amount = stage.limit + 1  # the last request always exceeds it
        stage.note_finished(amount, seconds_for(amount), slack_s)
    return stage.limit


def test_a_stage_takes_what_it_finishes_quickly():
    assert settled_limit(lambda amount: amount / 1000) == pytest.approx(1000 * QUEUEING_S, rel=0.1)


def test_a_stage_takes_less_while_a_caller_is_in_a_hurry():
    stage = TimedStage("writes", 1, 10_000, int)
    stage.set_pace(0.1)
    assert stage.limit == 1000
    for _ in range(50):
        stage.note_finished(stage.limit + 1, stage.limit / 1000, 0)
    stage.set_pace(1)
    assert stage.limit == pytest.approx(100 * QUEUEING_S, rel=0.1), "the end of a hurry proves nothing"


@pytest.mark.parametrize(
    ("unloaded_s", "slack_s", "allowed_s"), [(0.01, 0, 0.026), (0.1, 0, 0.2), (0.028, 0.02, 0.033)]
)
def test_a_hurry_shortens_the_whole_group_but_leaves_time_for_work(unloaded_s, slack_s, allowed_s):
    stage = TimedStage("writes", 1, 10_000_000, int)
    stage.set_pace(0.1)
    stage.note_finished(1, unloaded_s, slack_s)
    for _ in range(200):
        stage.note_finished(stage.limit, unloaded_s + stage.limit / 100_000, slack_s)
    assert unloaded_s + stage.limit / 100_000 == pytest.approx(allowed_s, rel=0.02)


def test_a_slow_disk_is_no_load_but_a_lagging_loop_is():
    assert settled_limit(lambda _: 1.0) == 10_000
    assert settled_limit(lambda _: 1.0, slack_s=1.0) == 10


def test_a_backlog_that_grows_slowly_is_no_change_of_the_clock():
    fresh = StaleFrameCheck(0)
    for wall_ms in range(0, 10_001, 10):
        fresh.held_at = now = wall_ms / 1000
        late_ms = fresh.late_ms(1000 + wall_ms // 2, wall_ms, now)
    assert late_ms == 5000
    assert fresh.late_ms(6000 - 2000, wall_ms, now) == 5000, "the sender's clock was set back"
