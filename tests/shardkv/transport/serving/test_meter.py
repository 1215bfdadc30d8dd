"""Counting requests, dividing the time of slow ones, and calling a node slow."""

from time import monotonic
from unittest.mock import Mock

import pytest

from shardkv.control.status.slow_nodes import slow_nodes
from shardkv.metrics import Histogram, Latency, quantile
from shardkv.transport.serving.meter import Meter
from shardkv.transport.serving.slow_log import PER_SECOND_MAX, Explanation, Timing, divide_time
from shardkv.transport.serving.usage import WINDOW_S, Usage
from shardkv.wire.frames import Answer, Call, Problem, Read, Refused, Values
from shardkv.wire.messages import NOTHING, Op

PEER = Mock(handshake=Mock(usage=Usage(0)), client=None, is_for_status_page=lambda request: False)
PEER.sender_of = lambda request: (PEER, request)


def test_quantiles_lie_in_the_bucket_of_the_true_value():
    histogram = Histogram()
    assert quantile(histogram.counts, 0.5) is None
    for seconds in [0.002] * 98 + [0.3, 60]:
        histogram.observe(seconds)
    assert 0.001 < quantile(histogram.counts, 0.5) <= 0.0025
    assert 0.25 < quantile(histogram.counts, 0.99) <= 0.5
    assert quantile(histogram.counts, 1) == 10


@pytest.mark.parametrize(("apart", "requests", "errors"), [(False, 2, {"a": 1, "b": 1}), (True, 6, {"a": 2, "b": 3})])
def test_a_batch_is_one_request_and_joined_calls_are_several(apart, requests, errors):
    meter, read = Meter(str), Read(1, 0, 0, None, [b"k"] * 3, apart=apart)
    meter.record(
        PEER, read, 0, Values(1, 0, [], problems=[Problem([0], "a", ""), Problem([2], "a", "")]), monotonic(), 0
    )
    meter.record(PEER, read, 0, Refused(1, 0, "b", ""), monotonic(), 0)
    report = meter.report(0, {})
    assert (report.latency.requests, report.operations["get"].rows, report.errors) == (requests, 6, errors)


@pytest.mark.parametrize(
    ("code", "is_error"), [("condition_failed", 0), ("transaction_conflict", 0), ("overloaded", 1)]
)
def test_a_conflict_is_counted_by_its_code_but_not_in_the_rate_of_errors(code, is_error):
    meter = Meter(str)
    meter.record(PEER, Read(1, 0, 0, None, [b"k"]), 0, Refused(1, 0, code, ""), monotonic(), 0)
    meter._take_sample()
    report = meter.report(0, {})
    assert (report.errors, report.history[0].errors_s > 0) == ({code: 1}, is_error)


def test_a_flood_of_slow_requests_is_counted_and_sampled_and_watches_are_neither(monkeypatch):
    monkeypatch.setattr("shardkv.transport.serving.meter.monotonic", lambda: 100.0)
    meter = Meter(str)
    meter.record(PEER, Call(1, 0, 0, None, Op.META_WATCH, NOTHING), 0, Answer(1, 0, None), 80, 0)
    for _ in range(50):
        meter.record(PEER, Read(1, 0, 0, None, [b"k"]), 0, Values(1, 0, [None]), 100, 0.2)
    assert meter.latency().slow_requests == 50
    assert [request.spent_s for request in meter.slow_log.requests] == [{"network": 0.2}] * PER_SECOND_MAX


def test_the_rates_of_a_client_cover_only_the_last_two_periods():
    usage = Usage(0)
    usage.calls, usage.rows, usage.request_bytes = 10, 100, 400
    usage.advance(WINDOW_S, sent_bytes=600)
    assert usage.rates(10, sent_bytes=600) == (1, 10, 100)
    usage.advance(2 * WINDOW_S, sent_bytes=600)
    assert usage.rates(10, sent_bytes=600) == (0, 0, 0)


def test_the_causes_add_up_to_the_duration():
    write = Explanation(waits={"sync": [(0, 1), (9, 14)], "stall": [(14, 16)]}, otherwise="commit")
    assert divide_time(Timing(7, 10, 17), write, [(8, 10)]) == {"sync": 4, "paused": 3, "stall": 2, "commit": 1}
    assert divide_time(Timing(10, 10, 14), write, [(10, 14)]) == {"sync": 4}


def node(p99_s=0.002, slow=0, paused_s=0.0):
    return Latency(15, 100, slow, 0.001, p99_s, paused_s)


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([node(), node(0.4, 20), node()], "b"),
        ([node(), node(0.4, 20), node(0.4, 20)], "bc"),
        ([node(), node(0.4, 2), node()], ""),
        ([node(0.4, 20)] * 3, ""),
        ([node(None), node(None, paused_s=2)], "b"),
        ([node(paused_s=2)] * 3, ""),
        ([node(paused_s=12)] * 3, "abc"),
        ([node(0.4, 20)], "a"),
    ],
)
def test_a_slow_node_is_clearly_worse_than_the_others(nodes, expected):
    assert "".join(slow_nodes(dict(zip("abc", nodes, strict=False)))) == expected
