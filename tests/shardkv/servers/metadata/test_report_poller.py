"""The polls for the status do not grow with the cluster, and its reports are still recent."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec

from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.servers.metadata import report_poller
from shardkv.servers.metadata.report_poller import NodeReports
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


async def test_the_first_command_after_a_silent_node_has_restarted_waits_for_it(monkeypatch):
    async def call(op, request, *, timeout_s):
        return msgspec.msgpack.encode({"report": report})

    def topology(incarnation):
        nodes = {"n0": Mock(address="127.0.0.1:1", incarnation=incarnation)}
        return Mock(nodes=nodes, members=nodes, shards={})

    monkeypatch.setattr(report_poller, "Channel", lambda *_, **__: Mock(call=call, close=AsyncMock()))
    monkeypatch.setattr(report_poller, "REPORT_TIMEOUT_S", 0.001)
    report, reports = None, NodeReports(me=lambda: Identity("meta", "meta"))
    try:
        assert (await reports.latest(topology(1)))["n0"].report is None
        monkeypatch.setattr(report_poller, "REPORT_TIMEOUT_S", 1000)
        assert (await reports.latest(topology(1)))["n0"].report is None  # at once
        report = NodeReport("n0", 2, 2, [])
        assert (await reports.latest(topology(2)))["n0"].report == report
    finally:
        reports.stop()


async def test_a_shard_keeps_its_size_between_the_reports_of_its_old_and_its_new_node(monkeypatch):
    async def call(op, request, *, timeout_s):
        return msgspec.msgpack.encode({"report": NodeReport("n0", 1, 1, shards)})

    monkeypatch.setattr(report_poller, "Channel", lambda *_, **__: Mock(call=call, close=AsyncMock()))
    shards = [ShardReport(1, 5000)]
    topology, reports = Book("n0", shards=1).topology, NodeReports(me=lambda: Identity("meta", "meta"))
    try:
        await reports.latest(topology)
        shards.clear()
        while (await reports.latest(topology, fresh=True))["n0"].shards:
            await asyncio.sleep(0)
        assert reports.last_measured[1].bytes == 5000
    finally:
        reports.stop()
