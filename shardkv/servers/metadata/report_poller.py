"""Polls nodes for their reports, at a given interval, while another component needs them.

A node answers STATUS with a map that contains a `report`, a `NodeReport`. Replies without one are ignored. Besides the
reports of all shards, which come at the interval, a node can send one as soon as it has carried out a revision.

Invariants: each node is polled by its own task, one request at a time, so a node that hangs delays no other. Only
registered nodes that are not removed are polled.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

import msgspec

from shardkv.control.shards.node_report import NodeReport, ReplicationReport, ShardReport
from shardkv.control.state.cluster_state import LastReport
from shardkv.errors import ShardKVError
from shardkv.servers.metadata.store import steady_ms
from shardkv.topology.view import Topology
from shardkv.transport.channel import Channel
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, ReportRequest, raw

ANSWER_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.3
POLLS_PER_S_MAX = 40
"""For all nodes together. In a cluster that is too large for POLL_INTERVAL_S, a command asks for what has grown old."""
REPORT_TIMEOUT_S = 1.0
"""A polled node that has not reported for this long counts as not answering."""
REPORTS_IDLE_S = 30.0
"""Polling stops this long after the last command that needed reports."""


class _ReportedStatus(msgspec.Struct):
    """The part of a node's status that is used here."""

    report: NodeReport | None = None
    replication: ReplicationReport | None = None


_decoder = msgspec.msgpack.Decoder(_ReportedStatus)


def _decode_report(payload: msgspec.Raw) -> NodeReport | None:
    status = _decoder.decode(payload)
    if status.report is None or status.replication is None:
        return status.report
    return msgspec.structs.replace(status.report, replication=status.replication)


REPORT_WAIT_MS = 1_000
"""How long a node may wait for an awaited revision before it reports. Shorter than ANSWER_TIMEOUT_S."""
AWAITED_RETRY_S = 1.0
"""Interval at which an awaited request is repeated, if the node did not carry out the revision in time."""

ALL_SHARDS = ReportRequest()


class ReportPoller:
    """Polls the nodes set by `poll`, and passes each report to `on_report`."""

    def __init__(self, *, me: Callable[[], Identity], on_report: Callable[[NodeReport], None]) -> None:
        self._me = me
        self._on_report = on_report
        self._polled: dict[str, tuple[tuple[str, int], asyncio.Task[None]]] = {}
        """By node: its address and incarnation, and the task that polls it."""
        self._channels: dict[str, Channel] = {}
        self._interval_s = 1.0
        self._shortened_at = 0.0
        """When the interval last got shorter."""
        self._awaited = ALL_SHARDS
        self._changed = asyncio.Event()
        """Set, and then replaced, when nodes may have to be polled earlier."""

    def poll(self, topology: Topology, interval_s: float | None, awaited: ReportRequest = ALL_SHARDS) -> None:
        """Poll the nodes of `topology` at this interval from now on; None: stop polling.

        A shorter interval takes effect immediately, even if the current pause of a node is longer. `awaited`: also
        send this request to each node that has not reported its revision yet.
        """
        nodes = topology.members if interval_s is not None else {}
        before, self._interval_s = self._interval_s, interval_s or self._interval_s
        if self._interval_s < before:
            self._shortened_at = asyncio.get_running_loop().time()
        if self._interval_s < before or awaited != self._awaited:
            self._awaited = awaited
            self._changed.set()
            self._changed = asyncio.Event()
        for name, (start, task) in list(self._polled.items()):
            if name not in nodes or (nodes[name].address, nodes[name].incarnation) != start:
                del self._polled[name], self._channels[name]
                task.cancel()
        for name, node in nodes.items():
            if name not in self._polled:
                self._channels[name] = peer = Channel([node.address], me=self._me, expected=Identity("node", name))
                task = asyncio.get_running_loop().create_task(self._poll_node(name, peer))
                self._polled[name] = (node.address, node.incarnation), task

    def waits_for_clock(self, name: str) -> bool:
        """Return whether a node has said that its clock holds back its start."""
        peer = self._channels.get(name)
        return peer is not None and not peer.connected and "clock_ahead" in peer.last_problem.detail

    def hurry(self) -> None:
        """End the current pause of every node."""
        self._shortened_at = asyncio.get_running_loop().time()
        self._changed.set()
        self._changed = asyncio.Event()

    async def close(self) -> None:
        """Stop polling and wait for the tasks to end."""
        tasks = [task for _, task in self._polled.values()]
        self._polled = {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll_node(self, name: str, peer: Channel) -> None:
        loop = asyncio.get_running_loop()
        polled_at, revision = -math.inf, 0
        """Time of the last request for all shards, and the last reported revision."""
        request = sent = ALL_SHARDS
        """The last request, and the last awaited one."""
        retry_at = 0.0
        """When to repeat the latter."""
        peer.start()
        try:
            while True:
                now, awaited = loop.time(), self._awaited
                due_at = now if polled_at < self._shortened_at else polled_at + self._interval_s
                is_answered = revision >= awaited.revision and request in (ALL_SHARDS, awaited)
                awaited_at = math.inf if is_answered or not awaited.revision else now if awaited != sent else retry_at
                if now < min(due_at, awaited_at):
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(min(due_at, awaited_at)):
                            await self._changed.wait()
                    continue
                if due_at <= now:
                    request, polled_at = ALL_SHARDS, now
                else:
                    request, sent, retry_at = awaited, awaited, now + AWAITED_RETRY_S
                with suppress(ShardKVError, msgspec.MsgspecError):
                    payload = await peer.call(Op.STATUS, raw(request), timeout_s=ANSWER_TIMEOUT_S)
                    report = _decode_report(payload)
                    if report is not None and report.name == name:
                        revision = report.revision
                        self._on_report(report)
        finally:
            await peer.close()


class NodeReports:
    """The latest node reports. Nodes are only polled while commands need their reports, and REPORTS_IDLE_S longer."""

    def __init__(self, *, me: Callable[[], Identity]) -> None:
        self._poller = ReportPoller(me=me, on_report=self._on_report)
        self._last_reports: dict[str, LastReport] = {}
        """By node. None: it did not answer in time, and has not reported since."""
        self.last_measured: dict[int, ShardReport] = {}
        """By shard: its last report by any node. A shard that has just moved is not in that of its new primary yet."""
        self._silent_incarnations: dict[str, int] = {}
        """By node: the last one that did not answer in time."""
        self._arrived = asyncio.Event()
        self._idle_timer: asyncio.TimerHandle | None = None

    async def latest(self, topology: Topology, *, fresh: bool = False) -> dict[str, LastReport]:
        """Return the newest report of every node; None for nodes that do not answer.

        `fresh`: only reports that arrive after this call, so that a node that has just failed does not count as up.
        """
        since_ms = steady_ms() if fresh else None
        loop = asyncio.get_running_loop()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = loop.call_later(REPORTS_IDLE_S, self.stop)
        interval_s = max(POLL_INTERVAL_S, len(topology.members) / POLLS_PER_S_MAX)
        self._poller.poll(topology, interval_s)
        if fresh or (interval_s > POLL_INTERVAL_S and self._has_old_report(topology)):
            self._poller.hurry()
        started = loop.time()
        while missing := {name for name in topology.members if not self._is_fresh(topology, name, since_ms)}:
            if all(self._is_known_silent(topology, name) for name in missing):
                break
            self._arrived.clear()
            try:
                async with asyncio.timeout_at(started + REPORT_TIMEOUT_S):
                    await self._arrived.wait()
            except TimeoutError:
                break
        for name in missing:
            self._last_reports[name] = LastReport(None, steady_ms(), waits_for_clock=self._poller.waits_for_clock(name))
        self._silent_incarnations |= {name: topology.nodes[name].incarnation for name in missing}
        if len(self.last_measured) > 2 * len(topology.shards):
            self.last_measured = {
                number: each for number, each in self.last_measured.items() if number in topology.shards
            }
        return {name: self._last_reports[name] for name in topology.members}

    def forget_silence(self) -> None:
        """Let the next command wait again for the nodes that have not answered."""
        self._last_reports = {name: last for name, last in self._last_reports.items() if last.report is not None}

    def stop(self) -> None:
        """Stop polling."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._poller.poll(Topology(), None)
        self._last_reports.clear()
        self.last_measured = {}

    def _on_report(self, report: NodeReport) -> None:
        self._last_reports[report.name] = LastReport(report, steady_ms())
        self.last_measured |= {each.shard: each for each in report.shards}
        self._arrived.set()

    def _is_known_silent(self, topology: Topology, name: str) -> bool:
        """A node that has restarted since its silence is awaited again, or a plan would leave it out."""
        last = self._last_reports.get(name)
        if last is None or last.report is not None:
            return False
        return self._silent_incarnations[name] == topology.nodes[name].incarnation

    def _has_old_report(self, topology: Topology) -> bool:
        answering = (name for name, last in self._last_reports.items() if last.report and name in topology.members)
        return not all(self._is_fresh(topology, name, None) for name in answering)

    def _is_fresh(self, topology: Topology, name: str, since_ms: int | None) -> bool:
        last = self._last_reports.get(name)
        if last is None or last.report is None or last.report.incarnation != topology.nodes[name].incarnation:
            return False
        if since_ms is not None:
            return last.at_ms >= since_ms
        return steady_ms() - last.at_ms < 1000 * (POLL_INTERVAL_S + REPORT_TIMEOUT_S)
