"""`ShardReporter`: reports a node's shards and changes, as part of its status (`shardkv.control.shards.node_report`).

Sizes are measured for a few shards at a time, so with thousands of shards they may be some seconds old. Invariant: a
report measures no size, unless the set of shards has changed.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic, thread_time, time_ns
from typing import Any

from shardkv import __version__
from shardkv.base import sizing
from shardkv.base.control_groups import cpu_quota
from shardkv.base.sizing import SHARED_BYTES_MIN
from shardkv.control.balance.load_split import LoadSplit
from shardkv.control.shards.node_report import ChangeReport, NodeReport, PartBounds, ShardReport
from shardkv.control.state.busy_shards import SHARD_SHARE_MIN
from shardkv.errors import ShardKVError, StorageError
from shardkv.metrics import Latency
from shardkv.topology.documents import TopologyBound
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.meter import Meter
from shardkv.transport.serving.server import reply_with
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call, route_of, shard_of
from shardkv.wire.messages import ReportRequest
from shardkv_node.engine.tablets.live_rows import LiveRows
from shardkv_node.engine.tablets.size import (
    grows_at_one_end,
    grows_evenly,
    has_expiry,
    newest_keys,
    size_of,
    tail_bound,
)
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.shard_changes.census import Census
from shardkv_node.shard_changes.reconciler import Reconciler
from shardkv_node.shard_changes.request_sample import RequestSample
from shardkv_node.shard_changes.sampler import Sampler
from shardkv_node.writes.claims.in_doubt_locks import ages_in_doubt

log = logging.getLogger(__name__)

MEASURE_SLICE_S = 0.002
"""Time on the event loop that one call of `measure` spends on sizes."""
MEASURED_SHARDS_MIN = 4
"""Shards that it measures in any case: the halves of the splits since the last call must not be reported as empty."""
TAIL_ROWS = 64
"""The newest keys, at the end of which a shard of ascending or descending keys is split."""
MIDDLE_KEY_SHARD_BYTES_MIN = SHARED_BYTES_MIN
"""Size from which the middle key of a shard is determined (range keyspaces only), since that may read from disk."""
MIDDLE_KEY_AGE_MAX_S = 30.0
MIDDLE_KEY_CHANGE_MAX = 1 / 16
"""The middle key and the census are renewed after that time, and whenever the size has changed by this share."""
EVEN_GROWTH_MAX = 1 / 4
"""`MIDDLE_KEY_CHANGE_MAX` for the middle key while the shard grows on both sides of it, which hardly moves it."""
CENSUS_CHANGE_MAX = 1 / 4
"""`MIDDLE_KEY_CHANGE_MAX` for the census of a shard with enough keys for a first split. Its count no longer matters."""
LIVE_SHARE_MIN = 3 / 4
"""With fewer live bytes, the middle key comes from their samples instead of the indexes of the tables."""
WAIT_MS_MAX = 10_000
"""Maximum time that a request waits until a topology is carried out."""
MEAN_S = 15.0
"""About how far back the mean load reaches: long enough that a burst moves no shard."""
BUSY_MEAN_S = 3.0
"""About how far back the mean of the node's busy time reaches. The controller waits until that has lasted."""
SAMPLED_BUSY_MIN = 0.1
"""Requests are only sampled while the node is this busy, or `split_busy_share` if that is less."""
IDLE_CORE_SHARE = 0.01
"""A node that uses less of a core does not read its CPU quota."""
FULL_LOAD_DISK_READS_S = 500
"""Disk reads per second that count as much as a whole core. Far below what an SSD can do: the point is that the cache
is too small for the reads, while those of the followers are unused."""
REPORTED_SHARE_MIN = 0.01
"""A keyspace whose scans of all shards take less of a core is left out of the report."""
JUDGED_SHARE = 3 / 4
"""From this share of the load that causes a split, the report says whether one would divide it."""


@dataclass(slots=True)
class _Mean:
    """A moving average of a rate. Unless `covered_s` is given, it starts with the first measurement."""

    rate: float = 0.0
    covered_s: float = 0.0
    is_brief: bool = False

    def add(self, amount: float, seconds: float) -> None:
        self.covered_s = min(self.covered_s + seconds, max(BUSY_MEAN_S if self.is_brief else MEAN_S, seconds))
        self.rate += (amount - self.rate * seconds) / self.covered_s


@dataclass(slots=True)
class _ShardStats:
    """The latest measurements of one shard."""

    keyspace: str = ""
    """Only known for a range shard that was measured."""
    bytes: int = 0
    stored_bytes: int | None = None
    """None until its size is measured."""
    live_rows: LiveRows | None = None
    ops_s: float = 0.0
    requests: int = 0
    measured_at: float = 0.0
    middle: TopologyBound | None = None
    middle_at: float = 0.0
    middle_of_bytes: int = 0
    """When `middle` was determined, and the size at that time."""
    keys: int = 0
    part_bounds: PartBounds | None = None
    census: Census | None = None
    """The one in progress."""
    census_at: float = 0.0
    census_of_rows: int = 0
    census_of_version: int = 0
    """When the last census was started, and the rows and the last version of the tablet at that time."""
    grows_at_one_end: bool = False
    has_rows: bool = False
    mean_ops: _Mean = field(default_factory=_Mean)

    def finish_census(self) -> None:
        """Store the result of the census, if it has one."""
        if self.census is not None and self.census.is_current:
            self.keys, self.part_bounds, self.census = self.census.keys, self.census.part_bounds, None


class _KeyspaceMeans:
    """The mean rate of an amount in each keyspace."""

    def __init__(self) -> None:
        self.take: Callable[[], Mapping[str, float]] = dict
        """Returns the amounts since its last call."""
        self._means: dict[str, _Mean] = {}

    def measure(self, seconds: float) -> None:
        amounts = self.take()
        for keyspace in {*amounts, *self._means}:
            mean = self._means.setdefault(keyspace, _Mean(covered_s=MEAN_S))
            mean.add(amounts.get(keyspace, 0.0), seconds)
            if keyspace not in amounts and mean.rate < REPORTED_SHARE_MIN:
                del self._means[keyspace]

    def rates(self) -> dict[str, float]:
        return {name: mean.rate for name, mean in self._means.items() if mean.rate >= REPORTED_SHARE_MIN}


class ShardReporter:
    """The reports of one node. Call `measure` about once per second."""

    def __init__(self, context: NodeContext, reconciler: Reconciler, replication: Callable[[], dict[str, Any]]) -> None:
        self._replication = replication
        self._context = context
        self._reconciler = reconciler
        self._store = context.store
        self._ownership = context.ownership
        self._stats: dict[int, _ShardStats] = {}
        self._sampler = Sampler(context.store, context.disk)
        self._unmeasured: list[int] = []
        """Shards whose size is still to be measured in this pass."""
        self._keyspace_bytes = Counter[str]()
        """The size of the shards of each keyspace on this node, at the start of this pass."""
        self._stored_bytes: int | None = None
        self._busy = _Mean(covered_s=BUSY_MEAN_S, is_brief=True)  # the work of starting is no load
        self._cpu_s = thread_time()
        self._cpu_at = monotonic()
        self._disk_reads = context.disk.fetcher.pieces
        self._load: float | None = None
        self._mean_load = _Mean()
        self._sample: RequestSample | None = None
        self._load_splits: dict[int, LoadSplit] = {}
        self._latency: Callable[[], Latency | None] = lambda: None
        """Returns the latency that the server of this node measures."""
        self.watches: Callable[[], dict[str, Any]] = dict
        """Returns the fields of the report that are about watches."""
        self.disk_use: Callable[[], dict[str, Any]] = dict
        """Returns those about the size of its files."""
        self.live_bytes: Callable[[int], int | None] = lambda tablet: None
        """Returns the exact size of a tablet whose keyspace has a maximum."""
        self.copies: Callable[[], list[ChangeReport]] = list
        """Returns the progress of changes of kind."""
        self.evicted_keys: Mapping[str, int] = {}
        self.full_keyspaces: Callable[[], list[str]] = list
        self.hash_scans, self.parted_commits = _KeyspaceMeans(), _KeyspaceMeans()
        self.slowdowns: list[str] = []
        self._disk_use: dict[str, Any] = {}
        self._waiting = Tasks()
        """Requests that wait until a topology is carried out."""

    def attach(self, meter: Meter) -> None:
        """Use the meter of this node's server, for its latency and for samples of its requests."""
        self._latency = meter.latency
        self._pressure = meter.pressure
        self._sample = RequestSample(meter)

    def measure(self) -> None:
        """Update the load of the node and of all shards, and the sizes of some."""
        self._measure_shards()
        self._measure_busy()
        self._disk_use = self.disk_use()
        self._stored_bytes = self._store.catalog.files.size_bytes

    def _measure_busy(self) -> None:
        now = monotonic()
        cpu_s = thread_time()
        if now > self._cpu_at:
            busy_s = self._busy_seconds(cpu_s - self._cpu_s, now - self._cpu_at)
            self._busy.add(min(busy_s, now - self._cpu_at), now - self._cpu_at)
            self._measure_load(busy_s, now - self._cpu_at)
            self.hash_scans.measure(now - self._cpu_at)
            self.parted_commits.measure(now - self._cpu_at)
        self._cpu_s = cpu_s
        self._cpu_at = now
        self._load_splits = {}
        if self._sample is None:
            return
        if self._busy.rate < min(SAMPLED_BUSY_MIN, self._context.views.newest.settings.split_busy_share):
            self._sample.stop()
            return
        for shard in self._hot_shards():
            if (document := self._context.views.newest.shards.get(shard)) is not None:
                self._load_splits[shard] = self._sample.judge(document, self._store.groups.last_version)
        self._sample.start_round()

    def _hot_shards(self) -> list[int]:
        settings = self._context.views.newest.settings
        rates = {shard: stats.mean_ops.rate for shard, stats in self._stats.items()}
        ops_min: float = settings.split_ops_s
        if self._busy.rate >= JUDGED_SHARE * settings.split_busy_share:
            ops_min = min(ops_min, SHARD_SHARE_MIN * sum(rates.values()))
        return [shard for shard, rate in rates.items() if rate > JUDGED_SHARE * ops_min]

    def _busy_seconds(self, cpu_s: float, seconds: float) -> float:
        """Return the part of these seconds that the CPU time fills, on a whole core or under a smaller quota."""
        if cpu_s < IDLE_CORE_SHARE * seconds:
            return cpu_s
        # Under a quota, a storage worker takes half of the time. A loop that has no time left must still count as busy.
        return cpu_s / min(1.0, cpu_quota() / (2 if self._store.jobs.runner.is_working else 1))

    def _measure_load(self, busy_s: float, seconds: float) -> None:
        before, self._disk_reads = self._disk_reads, self._context.disk.fetcher.pieces
        if not self._context.views.newest.settings.gather_primaries:
            self._load, self._mean_load = None, _Mean()
            return
        loaded_s = max(busy_s, (self._disk_reads - before) / FULL_LOAD_DISK_READS_S)
        self._load = loaded_s / seconds
        self._mean_load.add(loaded_s, seconds)

    def _measure_shards(self) -> None:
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
                added = max(0, requests - stats.requests)
                stats.ops_s = added / (now - stats.measured_at)
                stats.mean_ops.add(added, now - stats.measured_at)
            stats.requests, stats.measured_at = requests, now
        self._measure_sizes(served, now + MEASURE_SLICE_S)

    def _measure_sizes(self, served: dict[int, tuple[int, int]], until: float) -> None:
        if not self._unmeasured:
            self._unmeasured = list(served)
            self._keyspace_bytes.clear()
            for stats in self._stats.values():
                self._keyspace_bytes[stats.keyspace] += stats.bytes
        left_max = len(self._unmeasured) - MEASURED_SHARDS_MIN
        while self._unmeasured and (len(self._unmeasured) > left_max or monotonic() < until):
            shard = self._unmeasured.pop()
            if shard in served and shard in self._stats:
                self._measure_size(shard, served[shard][0], self._stats[shard])

    def _measure_size(self, shard: int, tablet: int, stats: _ShardStats) -> None:
        size, rows = self._store.tablets.size(tablet), self._live_rows(shard, tablet, stats)
        stats.bytes, memory_bytes = rows.size()
        hidden = self._store.tablets.find(tablet).records
        stats.stored_bytes = size.stored_bytes + memory_bytes + (0 if hidden is None else size_of(hidden).disk_bytes)
        document = self._context.views.newest.shards.get(shard)
        if document is None or not isinstance(document.start, bytes):
            return
        stats.keyspace = document.keyspace
        try:
            if stats.bytes >= MIDDLE_KEY_SHARD_BYTES_MIN:
                self._update_middle(rows, size.data_bytes, stats)
            self._update_census(tablet, size.rows, stats)
            if document.awaits_data and stats.bytes and not stats.has_rows:
                # The size proves nothing: after a split, it includes shared blocks that have no row of this shard.
                page = self._store.scan_page([tablet], b"", None, limit=1, keys_only=True, shards=[document])
                stats.has_rows = bool(page.keys) or page.frontier is not None
        except ShardKVError as error:
            log.warning("shard_not_measured shard=%d reason=%r", shard, error.message)

    def _live_rows(self, shard: int, number: int, stats: _ShardStats) -> LiveRows:
        """Return the samples of a shard. If they are out of date, measure it again once they are not."""
        tablet = self._store.tablets.find(number)
        rows = stats.live_rows if stats.live_rows is not None and stats.live_rows.tablet is tablet else LiveRows(tablet)
        if not rows.is_current:
            measure = partial(self._measure_size, shard, number, stats)
            self._sampler.request(rows, measure, is_new=rows is not stats.live_rows)
        stats.live_rows = rows
        return rows

    def _update_middle(self, rows: LiveRows, written_bytes: int, stats: _ShardStats) -> None:
        now = monotonic()
        added_bytes = stats.bytes - stats.middle_of_bytes
        is_even = added_bytes > 0 and isinstance(stats.middle, bytes) and grows_evenly(rows.tablet, stats.middle)
        has_changed = abs(added_bytes) > (EVEN_GROWTH_MAX if is_even else MIDDLE_KEY_CHANGE_MAX) * stats.middle_of_bytes
        if has_changed or now - stats.middle_at > MIDDLE_KEY_AGE_MAX_S:
            stats.middle_at, stats.middle_of_bytes = now, stats.bytes
            middle = rows.middle() if stats.bytes < LIVE_SHARE_MIN * written_bytes and rows.is_current else None
            stats.middle = middle = middle or self._store.tablets.middle_key(rows.tablet.number)
            stats.grows_at_one_end = middle is not None and grows_at_one_end(rows.tablet, middle)

    def _needs_census(self, stats: _ShardStats) -> bool:
        """A keyspace that is large on this node is split for its size, for which a middle key is enough."""
        is_large = max(stats.bytes, self._keyspace_bytes[stats.keyspace]) >= sizing.RANGE_SPLIT_BYTES_MIN
        return stats.bytes > 0 and (stats.bytes < MIDDLE_KEY_SHARD_BYTES_MIN or not is_large)

    def _update_census(self, number: int, rows: int, stats: _ShardStats) -> None:
        if not self._needs_census(stats):
            stats.keys = rows if stats.bytes else 0
            stats.part_bounds, stats.census, stats.census_of_rows = None, None, 0
            return
        now, tablet = monotonic(), self._store.tablets.find(number)
        is_old = tablet.last_version != stats.census_of_version and now - stats.census_at > MIDDLE_KEY_AGE_MAX_S
        change_max = MIDDLE_KEY_CHANGE_MAX if stats.keys < sizing.SPREAD_KEYS else CENSUS_CHANGE_MAX
        is_due = is_old or abs(rows - stats.census_of_rows) > change_max * stats.census_of_rows
        if is_new := not stats.census_of_rows:
            stats.keys = rows
        if is_due if stats.census is None else stats.census.tablet is not tablet:
            stats.census = Census(tablet, self._store.groups.last_version)
            stats.census_at, stats.census_of_rows, stats.census_of_version = now, rows, tablet.last_version
        if stats.census is not None:
            self._sampler.request(stats.census, stats.finish_census, is_new=is_new)

    def answer(self, opened: OpenRequest, request: Call) -> None:
        """Answer a STATUS request that has a `ReportRequest`."""
        answer = self._awaited_report(ReportRequest.decode(request.payload))
        self._waiting.start(reply_with(opened, answer))

    async def _awaited_report(self, request: ReportRequest) -> dict[str, Any]:
        with suppress(TimeoutError):
            async with asyncio.timeout(min(request.wait_ms, WAIT_MS_MAX) / 1000):
                await self._reconciler.wait_carried_out(request.revision)
        if request.shards is None:
            self._measure_new_shards()
            await self._sampler.hurry()
        return {"report": self.report(request.shards), "replication": self._replication()}

    def _measure_new_shards(self) -> None:
        if self._stats.keys() != self._ownership.shards.keys():
            self._measure_shards()

    def report(self, only: list[int] | None = None) -> NodeReport:
        """Return the report of this node, with the sizes of all shards or `only` of these."""
        if only is None:
            self._measure_new_shards()
        served = self._stats if only is None else [each for each in only if self._ownership.epoch_of(each) is not None]
        me, ages = self._context.me(), ages_in_doubt(self._context.committer.claims)
        return NodeReport(
            name=me.name,
            incarnation=me.incarnation if me.cluster_id else 0,  # an empty directory must not pass for the first start
            revision=self._ownership.revision,
            shards=[self._describe(shard) for shard in served],
            changes=self._reconciler.change_reports() + self.copies(),
            kept=sorted(self._reconciler.kept),
            fenced=self._reconciler.fenced,
            missing=sorted(self._reconciler.missing),
            wall_ms=time_ns() // 1_000_000,
            only=only,
            last_version=None if only is None else self._last_version(served),
            history=self._reconciler.history,
            tablets=self._reconciler.idle_tablets(),
            latency=self._latency(),
            pressure=self._pressure(),
            outdated=self._context.views.outdated,
            version=__version__,
            disk_full=self._refusal(),
            locks_in_doubt=len(ages),
            in_doubt_s=max(ages, default=0.0),
            busy=min(1.0, self._busy.rate),
            load=self._load,
            mean_load=None if self._load is None else self._mean_load.rate,
            evicted_keys=dict(self.evicted_keys),
            full_keyspaces=self.full_keyspaces(),
            slowdowns=self.slowdowns,
            hash_scans=self.hash_scans.rates(),
            parted_commits=self.parted_commits.rates(),
            damaged=self._damaged_shards(),
            **self._disk(),
            **(self._disk_use or self.disk_use()),
            **self.watches(),
        )

    def _damaged_shards(self) -> list[int]:
        damaged = self._store.damaged_tablets()
        if not damaged:
            return []
        return sorted(shard_of(route) for route, tablet in self._ownership.tablets.items() if tablet in damaged)

    def _disk(self) -> dict[str, Any]:
        """Return the fields of the report that are about its disk; none if that cannot be checked."""
        try:
            file_system = self._context.vfs.file_system(self._store.directory)
        except StorageError:
            return {}
        return {
            "free_bytes": file_system.free_bytes,
            "disk_bytes": file_system.size_bytes,
            "file_system": file_system.identity,
            "reserve_bytes": self._store.options.disk_reserve_bytes,
            "stored_bytes": self._stored_bytes,
        }

    def _refusal(self) -> str:
        try:
            error = self._store.admission.refusal()
        except StorageError as failure:
            error = failure
        return "" if error is None else error.message

    def _describe(self, shard: int) -> ShardReport:
        stats = self._stats.get(shard) or _ShardStats()
        split = self._load_splits.get(shard, LoadSplit())
        period = self._ownership.period_of(shard)
        tail, expires = (None, False) if period is None else self._tail(period.tablet, stats)
        return ShardReport(
            shard=shard,
            bytes=stats.bytes,
            ops_s=stats.ops_s,
            middle=stats.middle,
            mean_ops_s=stats.mean_ops.rate,
            load_middle=split.middle,
            split_obstacle=split.obstacle,
            stored_bytes=stats.stored_bytes,
            live_bytes=None if period is None else self.live_bytes(period.tablet),
            has_rows=stats.has_rows,
            tail=tail,
            expires=expires,
            keys=stats.keys,
            part_bounds=stats.part_bounds,
        )

    def _tail(self, number: int, stats: _ShardStats) -> tuple[bytes | None, bool]:
        """Return these two fields of `ShardReport`. They are read now: what follows an older key would have to move."""
        if not stats.grows_at_one_end or not isinstance(stats.middle, bytes):
            return None, False
        tablet = self._store.tablets.find(number)
        keys = newest_keys(tablet, TAIL_ROWS)
        tail = tail_bound(keys, stats.middle)
        return tail, tail is not None and has_expiry(tablet, keys[0])

    def _last_version(self, shards: Iterable[int]) -> int:
        tablets = (self._ownership.tablets[route_of(each, self._ownership.epoch_of(each) or 0)] for each in shards)
        return max((self._store.tablets.last_versions(tablet)[0] for tablet in tablets), default=0)

    def status(self) -> dict[str, Any]:
        """Return the entries that this report adds to the node's status."""
        return {"report": self.report(), "missing": self._reconciler.missing, "replication": self._replication()}
