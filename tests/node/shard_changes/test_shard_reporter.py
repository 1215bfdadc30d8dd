"""When a node samples its requests, to tell whether a split would divide them."""

from unittest.mock import MagicMock, Mock

import pytest

from shardkv.topology.documents import ControllerSettings
from shardkv_node.shard_changes import shard_reporter


@pytest.mark.parametrize(
    ("split_busy_share", "busy", "is_sampled"),
    [(0.6, 0.05, False), (0.6, 0.2, True), (0.02, 0.05, True), (0.02, 0.01, False)],
)
def test_requests_are_sampled_whenever_the_node_may_count_as_busy(monkeypatch, split_busy_share, busy, is_sampled):
    now_s = 0.0
    monkeypatch.setattr(shard_reporter, "monotonic", lambda: now_s)
    monkeypatch.setattr(shard_reporter, "thread_time", lambda: busy * now_s)
    context, meter = MagicMock(), Mock(observer=None)
    context.ownership.request_counts.return_value = {}
    context.views.newest.settings = ControllerSettings(split_busy_share=split_busy_share)
    reporter = shard_reporter.ShardReporter(context, Mock(), dict)
    reporter.attach(meter)
    now_s = shard_reporter.MEAN_S
    reporter.measure()
    assert (meter.observer is not None) == is_sampled
