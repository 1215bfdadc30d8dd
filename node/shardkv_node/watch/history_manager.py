"""`HistoryManager`: a maintainer for each served history, and the limit on all histories of a node (W2, W27).

Invariant: a shard with recorded ranges is in `Recorder.recorded` from before it is served until its last write was
sequenced. The writes of a node without any history pay nothing.
"""

import asyncio
from functools import partial
from math import inf

from shardkv.errors import DiskFull, ShardKVError, ShardUnavailable
from shardkv.transport.loop import tick_of
from shardkv.wire.history import LimitHistory
from shardkv.wire.messages import SKIP_ROWS, Op
from shardkv_node.engine.writes.history import History, HistoryEffects
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.peers import Peers
from shardkv_node.watch.history_io import HistoryIO
from shardkv_node.watch.history_maintainer import HistoryMaintainer
from shardkv_node.watch.history_sizes import HistorySizes, too_large_elsewhere
from shardkv_node.watch.open_ranges import OpenRanges
from shardkv_node.watch.pruning import Pruning
from shardkv_node.watch.rate_limiter import HistoryRateLimiter
from shardkv_node.watch.retention_holds import RetentionHolds

CHECK_INTERVAL_S = 1.0
IDLE_CHECK_INTERVAL_S = 5.0
"""On a node without any history. One may arrive at any time, in a shard that it follows."""
FIRST_MINUTE_MS = 60_000
RETURN_MS = 5_000
"""Time for watchers to return after the start of the node, and after an outage of a shard or a pause of the node."""


class HistoryManager:
    """The maintainers of one node. `bytes_max` limits the histories of all shards that it serves or follows."""

    def __init__(self, context: NodeContext, peers: Peers, bytes_max: int) -> None:
        self.by_tablet: dict[int, HistoryMaintainer] = {}
        store, ownership = context.store, context.ownership
        self._store, self._committer, self._views = store, context.committer, context.views
        self._peers, self._name, self._bytes_max = peers, context.me().name, bytes_max
        self._recorder = store.writer.history
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._disk = context.disk
        self.sizes = HistorySizes(store, context.disk)
        self._limiter = HistoryRateLimiter()
        self._started_ms = store.time_ms()
        self._timer = self._check_later(IDLE_CHECK_INTERVAL_S)
        self._asked: dict[int, int] = {}
        """By shard: the smallest size that a follower has asked for since the last check."""
        self._recorder.on_applied = self._on_applied
        ownership.on_begin.append(self._on_begin)
        ownership.on_end.append(self._on_end)

    def close(self) -> None:
        self._timer.cancel()
        while self.by_tablet:
            self.by_tablet.popitem()[1].stop()

    def start(self, period: ServingPeriod) -> HistoryMaintainer:
        """Record a served shard that has no maintainer. Raises ShardUnavailable if it does not exist any more."""
        history = self._history_of(period)
        if history is None:
            raise ShardUnavailable(f"Shard {period.shard} was split, merged or dropped.")
        return self._keep(history)

    def _history_of(self, period: ServingPeriod) -> History | None:
        shard = self._views.newest.shards.get(period.shard)
        tablet = self._store.catalog.tablets.get(period.tablet)
        return None if shard is None or tablet is None else History(shard.id, (shard.start, shard.stop), tablet)

    def _keep(self, history: History) -> HistoryMaintainer:
        self._recorder.recorded[history.tablet.number] = history
        io = HistoryIO(self._store, self._committer, self._limiter, history, self._disk)
        holds, open_ranges = RetentionHolds(history), OpenRanges(history)
        pruning = Pruning(io, self._knows_skip_rows)
        maintainer = self.by_tablet[history.tablet.number] = HistoryMaintainer(
            io, holds, open_ranges, pruning, self._retire
        )
        maintainer.ageless_until_ms = max(self._started_ms + FIRST_MINUTE_MS, self._store.time_ms() + RETURN_MS)
        if self._check_at > self._loop.time() + CHECK_INTERVAL_S:
            self._timer.cancel()
            self._timer = self._check_later(CHECK_INTERVAL_S)
        return maintainer

    def _knows_skip_rows(self) -> bool:
        return not self._views.newest.lacking(SKIP_ROWS)

    def _on_begin(self, period: ServingPeriod) -> None:
        # A range may also be in a write that was accepted in the previous period, and is not applied yet.
        history = self._recorder.recorded.get(period.tablet)
        if history is not None or ((history := self._history_of(period)) and _may_have_rows(history)):
            self._keep(history)

    def _on_end(self, period: ServingPeriod) -> None:
        if maintainer := self.by_tablet.pop(period.tablet, None):
            maintainer.stop()
            self._tick.defer(partial(self._committer.barrier, partial(self._forget, period.tablet), period.tablet))

    def _retire(self, maintainer: HistoryMaintainer) -> None:
        self.by_tablet.pop(maintainer.history.tablet.number).stop()
        self._forget(maintainer.history.tablet.number)

    def _forget(self, tablet: int) -> None:
        if tablet not in self.by_tablet:
            self._recorder.recorded.pop(tablet, None)

    def _on_applied(self, effects: dict[int, HistoryEffects]) -> None:
        for tablet, of_tablet in effects.items():
            if maintainer := self.by_tablet.get(tablet):
                maintainer.on_applied(of_tablet)
                if maintainer.waiting:
                    self._tick.defer(maintainer.waiting.follow)

    def on_limit(self, request: LimitHistory) -> None:
        """Take note of what a follower asks for. It asks again for as long as it has too much."""
        for shard in request.shards:
            self._asked[shard] = min(request.bytes_max, self._asked.get(shard, request.bytes_max))

    def _check_later(self, delay_s: float) -> asyncio.TimerHandle:
        self._check_at: float = self._loop.time() + delay_s
        return self._loop.call_later(delay_s, self._check)

    def _check(self) -> None:
        """Share the limit among the shards, and notice a full disk or a pause."""
        was_paused, sizes = self._loop.time() - self._check_at > 2 * CHECK_INTERVAL_S, self.sizes.by_shard()
        self._timer = self._check_later(CHECK_INTERVAL_S if sizes or self.by_tablet else IDLE_CHECK_INTERVAL_S)
        share = fair_share([size.counted for size in sizes.values()], self._bytes_max)
        asked, self._asked = self._asked, {}
        if self._bytes_max:  # a node that refuses watches must not end those of other primaries
            for (primary, limit), shards in too_large_elsewhere(sizes, share, self._views.newest, self._name).items():
                self._peers.call(primary, Op.LIMIT_HISTORY, LimitHistory(shards, limit))
        is_disk_full = bool(self.by_tablet) and isinstance(self._store.admission.refusal(), DiskFull)
        for tablet, maintainer in self.by_tablet.items():
            if was_paused:
                maintainer.ageless_until_ms = max(maintainer.ageless_until_ms, self._store.time_ms() + RETURN_MS)
            size = sizes.get(maintainer.history.shard)
            bytes_max = min(share if size is None else size.limit(share), asked.get(maintainer.history.shard, inf))
            maintainer.limit(bytes_max, is_disk_full=is_disk_full or tablet in self._committer.restricted)


def _may_have_rows(history: History) -> bool:
    try:
        head = history.head()
        history.holds()  # from now on, this row needs no disk either
        return bool(history.ranges().entries or not head.is_empty)
    except ShardKVError:  # writes then fail too, instead of going unrecorded
        return True


def fair_share(sizes: list[int], total_max: int) -> float:
    """Return the size to which the largest of these must be cut, so that all fit. inf: they do."""
    left = total_max
    for number, size in enumerate(sorted(sizes)):
        if size * (len(sizes) - number) > left:
            return left // (len(sizes) - number)
        left -= size
    return inf
