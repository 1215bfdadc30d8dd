"""Calls the checkers of a node after each of its steps, so that a fault shows where it starts, and needs no luck.

They cover the committer with its lanes and claims, the replicas, the prepare records of transactions, the histories,
and the sizes of shards.
"""

from contextlib import suppress
from itertools import count
from unittest.mock import patch

from shardkv.errors import StorageError
from shardkv_node.engine.writes.history import History
from shardkv_node.sizes.shard import row_of
from shardkv_node.sizes.unevictable_rows import RowKind
from shardkv_node.transactions.record_format import has_slots
from shardkv_node.watch.invariants import HistoryChecker
from tests.simulation.world import scheduler

FINDING = "An invariant is broken"
GROUPS_PER_SIZE_CHECK = 10
"""It reads the whole shard."""
EARLY_MS = 5_000
"""A row may stop counting this long before it expires: over 1/256 of any TTL that can end within a story."""
steps_per_check = 1
"""Random seeds raise it: what is broken mostly stays so, and the checks take a tenth of their time."""
is_enabled = True
"""Most removals turn them off: a rule is needed only if a client would notice its absence."""


def check_after_each_step(machine):
    """Check the node that has just been created on a machine, for as long as it runs."""
    if is_enabled:
        machine.loop.after_step = _NodeInvariants(machine).check


def live_rows(store, tablet, shard):
    """Return the size, expiry and kind of each row that is live, without moving the clock of the store."""
    rows, start = [], b""
    with patch.object(store.clock, "now_ms", lambda: 0):
        while start is not None:
            page = store.scan_page([tablet], start, None, with_expiries=True, bytes_max=1 << 30, shards=[shard])
            rows += map(row_of, page.keys, page.values, page.expiries, strict=False)
            start = page.frontier
    return rows


class _NodeInvariants:
    def __init__(self, machine):
        self._loop, self._disk, process = machine.loop, machine.disk, machine.process
        self._store, self._views = process._store, process._views
        self._shards = process._transactions._shards
        self._sizes, self._committer = process._sizes, process._committer
        self._in_memory = (
            process._committer.check_invariants,
            process._replication.storage.check_invariants,
            process._replication.core.primary.check_invariants,
        )
        self._steps = count()
        self._served = {}
        """By tablet."""
        process._ownership.on_begin.append(self._on_begin)
        process._ownership.on_end.append(lambda period: self._served.pop(period.tablet, None))

    def _on_begin(self, period):
        self._served[period.tablet] = _ServedShard(period, self._store.tablets.find(period.tablet))

    def check(self):
        if next(self._steps) % steps_per_check:
            return
        if self._store.health.poisoned:  # it has given up in the middle of a step, and only its disk counts
            return
        reads_on_loop = self._disk.reads_on_loop
        try:
            for check in self._in_memory:
                check()
            for served in self._served.values():
                hidden = served.tablet.records
                if hidden is not None and hidden.last_version != served.checked_version:
                    served.checked_version = hidden.last_version
                    with scheduler.stopped_clock():
                        self._check_hidden_rows(served)
            for tablet in self._committer.sized:
                self._check_size(self._served[tablet])
        except AssertionError as error:
            self._loop.after_step = None  # it would be found again after each step
            scheduler.found(f"{FINDING}: {error}, on {self._loop.name}.")
        self._disk.reads_on_loop = reads_on_loop  # those of the checks are not the node's

    def _check_size(self, served):
        tablet, shard = served.tablet, self._views.newest.shards.get(served.period.shard)
        size = self._sizes._served[tablet.number][1].size
        if tablet.last_version == served.sized_version or self._committer.in_flight_for(tablet.number):
            return
        if not (size.is_counted and served.period.is_settled and shard):
            return
        served.sized_version = tablet.last_version
        if next(served.sized_groups) % GROUPS_PER_SIZE_CHECK == 0:
            with scheduler.stopped_clock(), suppress(StorageError):
                now_ms = self._store.time_ms()
                size.expire()
                rows = live_rows(self._store, tablet.number, shard)
                parts = [(f"{kind.name} ", part, {kind}) for kind, part in size._parts.items()]
                for name, counted, kinds in ("", size.live, {*RowKind}), *parts:
                    most = sum(row[0] for row in rows if row[2] in kinds)
                    least = sum(row[0] for row in rows if row[2] in kinds and not 0 < row[1] <= now_ms + EARLY_MS)
                    assert least <= counted.total <= most, (
                        f"shard {shard.id} has {most} {name}bytes, not {counted.total}"
                    )

    def _check_hidden_rows(self, served):
        period = served.period
        shard = self._views.newest.shards.get(period.shard)
        try:
            if period.is_settled and has_slots(served.tablet):
                self._shards.check_invariants(period)
            if shard is not None:
                if served.history is None:
                    served.history = HistoryChecker(History(shard.id, (shard.start, shard.stop), served.tablet))
                served.history.check_invariants(is_recorded=period.tablet in self._store.writer.history.recorded)
        except StorageError:  # a fault has damaged a table
            served.history = None


class _ServedShard:
    def __init__(self, period, tablet):
        self.period, self.tablet = period, tablet
        self.checked_version = self.sized_version = None
        self.sized_groups = count()
        self.history = None
