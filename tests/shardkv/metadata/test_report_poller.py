"""The polls for the status do not grow with the cluster, and its reports are still recent."""

import asyncio

import msgspec

from shardkv.control.shards.node_report import NodeReport
from shardkv.metadata import report_poller
from shardkv.metadata.report_poller import NodeReports
from shardkv.wire.hello import Identity
from tests.shardkv.control.world import Book

NODES = [f"n{number}" for number in range(200)]


async def test_a_large_cluster_is_polled_when_a_command_finds_old_reports(monkeypatch):
    polled, now_ms = [], 0

    class AnsweringNode:
        def __init__(self, addresses, *, me, expected):
            self.name = expected.name

        def start(self):
            pass

        async def close(self):
            pass

        async def call(self, op, request, *, timeout_s):
            polled.append(self.name)
            return msgspec.msgpack.encode({"report": NodeReport(self.name, 1, 1, [])})

    monkeypatch.setattr(report_poller, "Channel", AnsweringNode)
    monkeypatch.setattr(report_poller, "steady_ms", lambda: now_ms)
    monkeypatch.setattr(report_poller, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(report_poller, "POLLS_PER_S_MAX", 1)
    monkeypatch.setattr(report_poller, "REPORT_TIMEOUT_S", 20)
    topology, reports = Book(*NODES, shards=0).topology, NodeReports(me=lambda: Identity("meta", "meta"))
    try:
        await reports.latest(topology)
        await asyncio.sleep(0.02)  # many intervals of a small cluster
        await reports.latest(topology)
        assert len(polled) == len(NODES)
        now_ms = 60_000
        assert {last.report and last.at_ms for last in (await reports.latest(topology)).values()} == {now_ms}
        assert len(polled) == 2 * len(NODES)
    finally:
        reports.stop()
