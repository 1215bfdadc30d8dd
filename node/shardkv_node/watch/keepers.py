"""`Keepers`: a keeper for each served shard with a history, and the limit on the size of all of them (W2).

Invariant: a shard with recorded ranges is in `Recorder.recorded` from before it is served until its last write was
sequenced. A node without any history has no timer here, and its writes pay nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

from shardkv.errors import DiskFull, ShardKVError, ShardUnavailable
from shardkv.topology.view import Topology
from shardkv.transport.loop import tick_of
from shardkv_node.committer import Committer
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.history import History
from shardkv_node.ownership import Ownership, Period
from shardkv_node.watch.keeper import Keeper

CHECK_INTERVAL_S = 1.0
FIRST_MINUTE_MS = 60_000
RETURN_MS = 5_000
"""Time for watchers to return after the start of the node, and after an outage of a shard or a pause of the node."""


class Keepers:
    """The keepers of one node. `bytes_max`: for the histories of all shards that it serves."""

    def __init__(
        self, store: Store, ownership: Ownership, committer: Committer, topology: Callable[[], Topology], bytes_max: int
    ) -> None:
        self.by_tablet: dict[int, Keeper] = {}
        self._store, self._committer, self._topology, self._bytes_max = store, committer, topology, bytes_max
        self._recorder = store.writer.history
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._started_ms = store.time_ms()
        self._timer: asyncio.TimerHandle | None = None
        self._recorder.on_applied = self._on_applied
        ownership.on_begin.append(self._on_begin)
        ownership.on_end.append(self._on_end)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        while self.by_tablet:
            self.by_tablet.popitem()[1].stop()

    def start(self, period: Period) -> Keeper:
        """Record a served shard that has no keeper. Raises ShardUnavailable if it does not exist any more."""
        history = self._history_of(period)
        if history is None:
            raise ShardUnavailable(f"Shard {period.shard} was split, merged or dropped.")
        return self._keep(history)

    def _history_of(self, period: Period) -> History | None:
        shard = self._topology().shards.get(period.shard)
        tablet = self._store.catalog.tablets.get(period.tablet)
        return None if shard is None or tablet is None else History(shard.id, (shard.start, shard.stop), tablet)

    def _keep(self, history: History) -> Keeper:
        self._recorder.recorded[history.tablet.number] = history
        keeper = self.by_tablet[history.tablet.number] = Keeper(self._store, self._committer, history, self._retire)
        keeper.ageless_until_ms = max(self._started_ms + FIRST_MINUTE_MS, self._store.time_ms() + RETURN_MS)
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check, self._loop.time())
        return keeper

    def _on_begin(self, period: Period) -> None:
        # A range may also be in a write that was accepted in the previous period, and is not applied yet.
        history = self._recorder.recorded.get(period.tablet)
        if history is not None or ((history := self._history_of(period)) and _may_have_rows(history)):
            self._keep(history)

    def _on_end(self, period: Period) -> None:
        if keeper := self.by_tablet.pop(period.tablet, None):
            keeper.stop()
            self._tick.defer(partial(self._committer.barrier, partial(self._forget, period.tablet), period.tablet))

    def _retire(self, keeper: Keeper) -> None:
        self.by_tablet.pop(keeper.history.tablet.number).stop()
        self._forget(keeper.history.tablet.number)

    def _forget(self, tablet: int) -> None:
        if tablet not in self.by_tablet:
            self._recorder.recorded.pop(tablet, None)

    def _on_applied(self, timers: dict[int, int]) -> None:
        for tablet, expiry_ms in timers.items():
            if keeper := self.by_tablet.get(tablet):
                if expiry_ms:
                    keeper.on_timer_set(expiry_ms)
                if keeper.waiting:
                    self._tick.defer(keeper.waiting.follow)

    def sizes(self) -> list[int]:
        """Return the size of each history that can be read."""
        sizes = []
        for keeper in self.by_tablet.values():
            with suppress(ShardKVError):
                sizes.append(keeper.size)
        return sizes

    def _check(self, scheduled_at: float) -> None:
        """Share the limit among the shards, and notice a full disk or a pause."""
        now = self._loop.time()
        self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check, now) if self.by_tablet else None
        share = fair_share(self.sizes(), self._bytes_max)
        is_disk_full = isinstance(self._store.admission.refusal(), DiskFull)
        for tablet, keeper in self.by_tablet.items():
            if now - scheduled_at > 3 * CHECK_INTERVAL_S:
                keeper.ageless_until_ms = max(keeper.ageless_until_ms, self._store.time_ms() + RETURN_MS)
            keeper.limit(share, is_disk_full=is_disk_full or tablet in self._committer.restricted)


def _may_have_rows(history: History) -> bool:
    try:
        head = history.head()
        return bool(history.ranges().entries or head.own_bytes or head.inherited_bytes)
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
