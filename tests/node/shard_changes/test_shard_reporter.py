"""What a node measures for splits: the middle key of a shard, and a sample of its requests."""

from unittest.mock import MagicMock, Mock

import pytest

from shardkv.topology.documents import ControllerSettings, ShardDocument
from shardkv.transport.serving.meter import Meter
from shardkv_node.engine.tablets.live_rows import LiveSize
from shardkv_node.engine.tablets.size import TabletSize
from shardkv_node.shard_changes import shard_reporter


@pytest.mark.parametrize(
    ("split_busy_share", "busy", "quota", "is_sampled"),
    [(0.6, 0.05, 8, False), (0.6, 0.2, 8, True), (0.6, 0.05, 0.2, True), (0.02, 0.05, 8, True), (0.02, 0.01, 8, False)],
)
def test_requests_are_sampled_whenever_the_node_may_count_as_busy(
    monkeypatch, split_busy_share, busy, quota, is_sampled
):
    monkeypatch.setattr(shard_reporter, "cpu_quota", lambda: quota)
    now_s = 0.0
    monkeypatch.setattr(shard_reporter, "monotonic", lambda: now_s)
    monkeypatch.setattr(shard_reporter, "thread_time", lambda: busy * now_s)
    context, meter = MagicMock(), Meter(str)
    context.ownership.request_counts.return_value = {}
    context.views.newest.settings = ControllerSettings(split_busy_share=split_busy_share)
    reporter = shard_reporter.ShardReporter(context, Mock(), dict)
    reporter.attach(meter)
    now_s = shard_reporter.MEAN_S
    reporter.measure()
    assert (meter.observer is not None) == is_sampled


@pytest.mark.parametrize(
    ("gathers", "quota", "flushes", "cpu_s", "disk_reads", "load"),
    [
        (True, 8, True, 0.9, 0, 0.9),
        (True, 0.25, False, 0.2, 0, 0.8),
        (True, 0.25, True, 0.1, 0, 0.8),
        (True, 1, False, 0.1, 400, 0.8),
        (False, 1, False, 0.9, 400, None),
    ],
)
def test_the_load_shows_one_second_of_cpu_time_or_disk_reads(
    monkeypatch, gathers, quota, flushes, cpu_s, disk_reads, load
):
    now_s = used_s = 0.0
    monkeypatch.setattr(shard_reporter, "monotonic", lambda: now_s)
    monkeypatch.setattr(shard_reporter, "thread_time", lambda: used_s)
    monkeypatch.setattr(shard_reporter, "cpu_quota", lambda: quota)
    context = MagicMock()
    context.disk.fetcher.pieces, context.store.jobs.runner.is_working = 0, flushes
    context.ownership.request_counts.return_value = {}
    context.views.newest.settings = ControllerSettings(gather_primaries=gathers)
    reporter = shard_reporter.ShardReporter(context, MagicMock(), dict)
    reporter.attach(Meter(str))
    now_s = 60.0
    reporter.measure()
    now_s, used_s, context.disk.fetcher.pieces = 61.0, cpu_s, disk_reads
    reporter.measure()
    report = reporter.report()
    assert (report.load, report.mean_load) == pytest.approx((load, load and load / shard_reporter.MEAN_S))


@pytest.mark.parametrize(
    ("newest", "expected"),
    [
        ([], [None, b"100", b"100", b"110", b"130", b"115"]),
        ([b"0", b"7", b"8", b"9"], [None, b"100", b"100", b"110", b"130", b"115"]),
        ([b"0", b"00", b"8", b"9"], [None, b"100", b"100", b"100", b"130", b"115"]),
    ],
)
def test_the_middle_key_follows_the_size_at_once_unless_both_sides_grow(monkeypatch, newest, expected):
    monkeypatch.setattr(shard_reporter, "monotonic", lambda: 100.0)
    monkeypatch.setattr(shard_reporter, "grows_at_one_end", lambda tablet, middle: False)
    context = MagicMock()
    context.ownership.request_counts.return_value = {1: (7, 0)}
    context.views.newest.shards = {1: ShardDocument(1, "events", b"", None, 1, "n1")}
    tablets = context.store.tablets
    tablets.find.return_value.records = None
    reporter = shard_reporter.ShardReporter(context, Mock(), dict)
    middles, rows = [], Mock()
    rows.tablet.memtables.return_value = [Mock(newest_keys=lambda count: newest)]
    monkeypatch.setattr(shard_reporter, "LiveRows", lambda tablet: rows)
    monkeypatch.setattr(reporter, "_sampler", Mock())
    for megabytes in (7, 100, 101, 110, 130, 115):
        tablets.size.return_value = TabletSize(1, megabytes << 20, 1000, 0)  # it compresses very well
        rows.size.return_value = LiveSize(megabytes << 20, 0)
        tablets.middle_key.return_value = b"%d" % megabytes
        reporter._measure_shards()
        middles.append(reporter._describe(1).middle)
    assert middles == expected


@pytest.mark.parametrize(
    ("shards", "counted"),
    [
        ({"events": [20, 10]}, [20, 10]),
        ({"events": [20, 15, 1], "users": [9]}, [1, 9]),
        ({"events": [40, 0]}, []),
    ],
)
def test_only_shards_that_may_get_a_first_split_have_a_census(monkeypatch, shards, counted):
    """Their sizes are in MiB, and are also their numbers and those of their tablets."""
    monkeypatch.setattr(shard_reporter, "grows_at_one_end", lambda tablet, middle: False)
    monkeypatch.setattr(shard_reporter, "LiveRows", lambda tablet: tablet.rows)
    context, served = MagicMock(), {size: name for name, sizes in shards.items() for size in sizes}
    context.ownership.request_counts.return_value = {size: (size, 0) for size in served}
    context.views.newest.shards = {size: ShardDocument(size, name, b"", None, 1, "n1") for size, name in served.items()}
    tablets = {size: Mock(records=None, **{"rows.size.return_value": LiveSize(size << 20, 0)}) for size in served}
    context.store.tablets.find = tablets.get
    context.store.tablets.size = lambda size: TabletSize(1000, size << 20, 1000, 0)
    reporter = shard_reporter.ShardReporter(context, Mock(), dict)
    monkeypatch.setattr(reporter, "_sampler", Mock())
    for _ in range(2):
        reporter._measure_shards()
    assert [size for size in served if reporter._stats[size].census] == counted
