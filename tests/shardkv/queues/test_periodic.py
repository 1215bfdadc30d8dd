"""One job for each period."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest

from shardkv import ConditionFailed, InvalidArgument, Periodic
from tests.worlds.waiting import until

pytestmark = pytest.mark.both_forms


@pytest.fixture
def set_clock(monkeypatch):
    def set_clock(seconds):
        for twin in "aio", "blocking":
            monkeypatch.setattr(f"shardkv.queues.{twin}.store.wall_us", lambda: round(seconds * 1e6))
            monkeypatch.setattr(f"shardkv.queues.{twin}.schedules.wall_us", lambda: round(seconds * 1e6))

    return set_clock


def periods(queue):
    return [job.scheduled_at for job in queue.take_many(1000)]


def test_many_workers_put_one_job_for_each_period(connect, set_clock):
    queues = [connect().queue("q") for _ in range(4)]
    periodic = Periodic("tick", {"task": "tick"}, every=60, priority=3)
    with ThreadPoolExecutor(4) as pool:
        for now in 6010, 6059, 6060, 6070, 6125, 6070, 6130:  # once, the clock is set back
            set_clock(now)
            assert set(pool.map(lambda queue: queue.put_periodic(periodic), queues)) == {60 - now % 60}
    jobs = queues[0].take_many(9)
    assert [job.scheduled_at for job in jobs] == [6060, 6120]
    assert (jobs[0].payload, jobs[0].priority) == ({"task": "tick"}, 3)


@pytest.mark.parametrize(("catch_up", "expected"), [(1, [9]), (3, [7, 8, 9]), (100, [*range(2, 10)])])
def test_missed_periods_get_as_many_jobs_as_were_asked_for(engine, set_clock, catch_up, expected):
    queue = engine.queue("q")
    for now in 1.5, 9.5:
        set_clock(now * 3600)
        queue.put_periodic(Periodic("hourly", cron="@hourly", catch_up=catch_up))
    assert periods(queue) == [hour * 3600 for hour in expected]
    engine.delete_range(prefix="queue:{q}:l")
    engine.delete_range(prefix="queue:{q}:r")
    assert engine.queue_names() == []


@pytest.mark.parametrize(
    "expected",
    [
        ["2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00", "2027-03-29T02:30+02:00"],
        ["2027-10-30T02:30+02:00", "2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"],
    ],
)
@pytest.mark.parametrize("cron", ["30 2 * * *", "0 30 2 * * *"])
def test_a_daily_job_runs_once_on_the_days_when_clocks_change(engine, set_clock, expected, cron):
    queue = engine.queue("q")
    periodic = Periodic("nightly", cron=cron, timezone="Europe/Berlin")
    times = [datetime.fromisoformat(text).timestamp() for text in expected]
    for now in range(int(times[0]) - 600, int(times[-1]) + 1200, 1200):
        set_clock(now)
        assert queue.put_periodic(periodic) > 0
    assert periods(queue) == times


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either"),
        ({"every": 5, "cron": "* * * * *"}, "either"),
        ({"every": 0}, "`every`"),
        ({"every": 5, "timezone": "UTC"}, "only to `cron`"),
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": "daily"}, "number of fields"),
        ({"cron": 5}, "string"),
        ({"cron": "* * * * *", "timezone": "Mars/Base"}, "no time zone"),
        ({"cron": "* * * * *", "timezone": "../etc"}, "no time zone"),
        ({"every": 5, "catch_up": 0}, "catch_up"),
    ],
)
def test_a_bad_schedule_is_refused_at_once(options, message):
    with pytest.raises(InvalidArgument, match=message):
        Periodic("job", **options)


@pytest.mark.blocking_only
def test_a_put_returns_although_each_write_takes_longer_than_a_period(engine, set_clock, monkeypatch):
    queue, periodic = engine.queue("q"), Periodic("tick", every=1)
    set_clock(100)
    queue.put_periodic(periodic)
    set_clock(101)
    later_times = [104, 103, 102]

    def apply_slowly(changes, apply=queue._store.try_apply):
        set_clock(later_times.pop())
        return apply(changes)

    monkeypatch.setattr(queue._store, "try_apply", apply_slowly)
    assert queue.put_periodic(periodic) == 0
    assert periods(queue) == [101]


@pytest.mark.blocking_only
def test_a_schedule_that_a_wrong_clock_has_advanced_fails_but_stops_no_worker(engine, set_clock, caplog):
    def handle(job):
        until(lambda: "schedule_failed" in caplog.text)
        stop.set()

    queue, periodic, stop = engine.queue("q"), Periodic("tick", every=60), threading.Event()
    set_clock(10**6)
    queue.put_periodic(periodic)
    set_clock(0)
    with pytest.raises(ConditionFailed, match=r"delete the key queue:\{q\}:period:tick"):
        queue.put_periodic(periodic)
    queue.put("job")
    queue.work(handle, periodic=[periodic], stop=stop)
    assert stop.is_set()
    engine.delete("queue:{q}:period:tick")
    assert queue.put_periodic(periodic) <= 60


def test_cron_names_its_extra():
    program = "import sys, shardkv; sys.modules['cronsim'] = None; shardkv.Periodic('job', cron='* * * * *')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "InvalidArgument: A cron expression needs" in done.stderr and "extra `cron`" in done.stderr


def test_a_changed_schedule_starts_with_its_next_period_also_during_a_deploy_and_after_a_rollback(engine, set_clock):
    queue = engine.queue("q")
    five, six = (Periodic("charge", cron=f"0 {hour} * * *") for hour in (5, 6))
    deploys = {0: [five], 14: [five, six], 20: [six], 48 + 14: [five], 72 + 14: [six]}
    for hour in range(4 * 24 + 7):
        set_clock(hour * 3600 + 1)
        for schedule in deploys[max(start for start in deploys if start <= hour)]:
            queue.put_periodic(schedule)
    assert periods(queue) == [hour * 3600 for hour in (5, 24 + 6, 48 + 6, 72 + 5, 96 + 6)]


@pytest.mark.parametrize("another_starts", [False, True])
def test_a_job_of_the_old_schedule_does_not_make_a_new_worker_skip_its_period(connect, set_clock, another_starts):
    old, new, another = (connect().queue("q") for _ in range(3))
    calls = [(1, old, 10), (2, new, 15), (10, old, 10), *[(16, another, 15)] * another_starts, (17, new, 15)]
    for now, queue, every in [*calls, (20, old, 10), (30, new, 15), (30, old, 10), (40, old, 10)]:
        set_clock(now)
        queue.put_periodic(Periodic("tick", every=every))
    assert periods(old) == [10, 15, 20, 30, 40]


def test_a_schedule_of_an_earlier_release_counts_as_unchanged(engine, set_clock):
    engine.put("queue:{q}:period:tick", b"%014x" % 60_000_000)
    set_clock(125)
    engine.queue("q").put_periodic(Periodic("tick", every=60))
    assert periods(engine.queue("q")) == [120]


def test_without_overlap_a_period_is_skipped_while_the_last_job_waits_or_runs(engine, set_clock):
    queue, periodic = engine.queue("q"), Periodic("tick", every=1, overlap=False, catch_up=9)

    def put_at(now):
        set_clock(now)
        queue.put_periodic(periodic)

    put_at(0), put_at(1), put_at(2)
    job = queue.take()
    put_at(3)
    assert (job.scheduled_at, queue.take()) == (1, None)
    job.finish(), put_at(4)
    queue.take().fail("no", retry=False)
    put_at(5)
    assert periods(queue) == [5]
