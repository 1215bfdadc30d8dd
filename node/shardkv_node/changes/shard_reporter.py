"""`ShardReporter`: reports the shards and changes of a node, as part of its status (`shardkv.control.node_report`).

Sizes are measured for a few shards at a time, so with thousands of shards they may be some seconds old. Invariant: a
report only assembles earlier measurements, unless the set of shards has changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic, time_ns
from typing import Any

from shardkv import __version__
from shardkv.control.node_report import NodeReport, ShardReport
from shardkv.errors import ShardKVError, StorageError
from shardkv.metrics import Latency
from shardkv.topology.documents import TopologyBound
from shardkv.transport.loop import Tasks
from shardkv.transport.server import reply_with
from shardkv.transport.server_connection import ServerConnection
from shardkv.wire.frames import Call, route_of
from shardkv.wire.messages import ReportRequest
from shardkv_node.changes.reconciler import Reconciler
from shardkv_node.claims.doubt import ages_in_doubt
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.runtime.node_context import NodeContext

log = logging.getLogger(__name__)

MEASURE_SLICE_S = 0.002
"""Time on the event loop that one call of `measure` spends on sizes."""
MIDDLE_KEY_SHARD_BYTES_MIN = 16 * 1024 * 1024
"""Size from which the middle key of a shard is determined (range keyspaces only), since that may read from disk."""
MIDDLE_KEY_AGE_MAX_S = 30.0
WAIT_MS_MAX = 10_000
"""Maximum time that a request waits until a topology is carried out."""


@dataclass(slots=True)
class _ShardStats:
    """The latest measurements of one shard."""

    bytes: int = 0
    ops_s: float = 0.0
    requests: int = 0
    measured_at: float = 0.0
    middle: TopologyBound | None = None
    middle_at: float = 0.0


class ShardReporter:
    """The reports of one node. Call `measure` about once per second."""

    def __init__(self, context: NodeContext, reconciler: Reconciler, replication: Callable[[], dict[str, Any]]) -> None:
        self._replication = replication
        self._context = context
        self._reconciler = reconciler
        self._store = context.store
        self._ownership = context.ownership
        self._stats: dict[int, _ShardStats] = {}
        self._unmeasured: list[int] = []
        """Shards whose size is still to be measured in this pass."""
        self.latency: Callable[[], Latency | None] = lambda: None
        """Returns the latency that the server of this node measures."""
        self.watches: Callable[[], dict[str, Any]] = dict
        """Returns the fields of the report that are about watches."""
        self._waiting = Tasks()
        """Requests that wait until a topology is carried out."""

    def measure(self) -> None:
        """Update the request rates of all shards, and the sizes of some."""
        served = self._ownership.request_counts()
        now = monotonic()
        for shard in self._stats.keys() - served.keys():
            del self._stats[shard]
        for shard, (_, requests) in served.items():
            stats = self._stats.get(shard)
            if stats is None:
                stats = self._stats[shard] = _ShardStats()
                self._unmeasured.append(shard)
            elif now > stats.measured_at:
                stats.ops_s = max(0, requests - stats.requests) / (now - stats.measured_at)
            stats.requests, stats.measured_at = requests, now
        self._measure_sizes(served, now + MEASURE_SLICE_S)

    def _measure_sizes(self, served: dict[int, tuple[int, int]], until: float) -> None:
        if not self._unmeasured:
            self._unmeasured = list(served)
        while self._unmeasured and monotonic() < until:
            shard = self._unmeasured.pop()
            if shard in served and shard in self._stats:
                self._measure_size(shard, served[shard][0], self._stats[shard])

    def _measure_size(self, shard: int, tablet: int, stats: _ShardStats) -> None:
        size = self._store.tablets.size(tablet)
        stats.bytes = size.data_bytes
        now = monotonic()
        is_large = size.stored_bytes >= MIDDLE_KEY_SHARD_BYTES_MIN
        if is_large and now - stats.middle_at > MIDDLE_KEY_AGE_MAX_S and self._is_range_shard(shard):
            stats.middle_at = now
            try:
                stats.middle = self._store.tablets.middle_key(tablet)
            except ShardKVError as error:
                log.warning("middle_key_not_found shard=%d reason=%r", shard, error.message)

    def _is_range_shard(self, shard: int) -> bool:
        topology = self._context.views.newest
        document = topology.shards.get(shard)
        keyspace = topology.keyspaces.get(document.keyspace) if document is not None else None
        return keyspace is not None and keyspace.partition == "range"

    def answer(self, connection: ServerConnection, request: Call) -> None:
        """Answer a STATUS request that has a `ReportRequest`."""
        answer = self._awaited_report(ReportRequest.decode(request.payload))
        self._waiting.start(reply_with(connection, request.id, answer))

    async def _awaited_report(self, request: ReportRequest) -> dict[str, Any]:
        with suppress(TimeoutError):
            async with asyncio.timeout(min(request.wait_ms, WAIT_MS_MAX) / 1000):
                await self._reconciler.wait_carried_out(request.revision)
        return {"report": self.report(request.shards), "replication": self._replication()}

    def report(self, only: list[int] | None = None) -> NodeReport:
        """Return the report of this node, with the sizes of all shards or `only` of these."""
        if only is None and self._stats.keys() != self._ownership.shards.keys():
            self.measure()
        served = self._stats if only is None else [each for each in only if self._ownership.epoch_of(each) is not None]
        me, ages = self._context.me(), ages_in_doubt(self._context.committer.claims)
        return NodeReport(
            name=me.name,
            incarnation=me.incarnation if me.cluster_id else 0,  # an empty directory must not pass for the first start
            revision=self._ownership.revision,
            shards=[self._describe(shard) for shard in served],
            changes=self._reconciler.change_reports(),
            kept=sorted(self._reconciler.kept),
            fenced=self._reconciler.fenced,
            missing=sorted(self._reconciler.missing),
            free_bytes=_free_bytes(self._context.vfs, self._store.directory),
            wall_ms=time_ns() // 1_000_000,
            only=only,
            last_version=None if only is None else self._last_version(served),
            history=self._reconciler.history,
            tablets=self._reconciler.idle_tablets(),
            latency=self.latency(),
            outdated=self._context.views.outdated,
            version=__version__,
            disk_full=self._refusal(),
            locks_in_doubt=len(ages),
            in_doubt_s=max(ages, default=0.0),
            **self.watches(),
        )

    def _refusal(self) -> str:
        try:
            error = self._store.admission.refusal()
        except StorageError as failure:
            error = failure
        return "" if error is None else error.message

    def _describe(self, shard: int) -> ShardReport:
        stats = self._stats.get(shard) or _ShardStats()
        return ShardReport(shard, stats.bytes, stats.ops_s, stats.middle)

    def _last_version(self, shards: Iterable[int]) -> int:
        tablets = (self._ownership.tablets[route_of(each, self._ownership.epoch_of(each) or 0)] for each in shards)
        return max((self._store.tablets.last_versions(tablet)[0] for tablet in tablets), default=0)

    def status(self) -> dict[str, Any]:
        """Return the entries that this report adds to the node's status."""
        return {"report": self.report(), "missing": self._reconciler.missing, "replication": self._replication()}


def _free_bytes(vfs: Vfs, directory: str) -> int | None:
    with suppress(StorageError):
        return vfs.free_bytes(directory)
    return None
