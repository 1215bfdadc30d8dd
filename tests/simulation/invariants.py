"""Calls the checkers of a node after each of its steps, so that a fault shows where it starts, and needs no luck.

They cover the committer with its lanes and claims, the replicas, the stored parts of transactions, and the histories.
"""

from shardkv.errors import StorageError
from shardkv_node.engine.writes.history import History
from shardkv_node.transactions.stored import has_slots
from shardkv_node.watch.invariants import HistoryChecker
from tests.simulation import scheduler

FINDING = "An invariant is broken"
is_enabled = True
"""Most removals turn them off: a rule is needed only if a client would notice its absence."""


def check_after_each_step(machine):
    """Check the node that has just been created on a machine, for as long as it runs."""
    if is_enabled:
        machine.loop.after_step = _NodeInvariants(machine).check


class _NodeInvariants:
    def __init__(self, machine):
        self._loop, process = machine.loop, machine.process
        self._store, self._views = process._store, process._views
        self._shards = process._transactions._shards
        self._in_memory = (
            process._committer.check_invariants,
            process._replication.storage.check_invariants,
            process._replication.core.primary.check_invariants,
        )
        self._served = {}
        """By tablet."""
        process._ownership.on_begin.append(self._on_begin)
        process._ownership.on_end.append(lambda period: self._served.pop(period.tablet, None))

    def _on_begin(self, period):
        self._served[period.tablet] = _ServedShard(period, self._store.tablets.find(period.tablet))

    def check(self):
        if self._store.health.poisoned:  # it has given up in the middle of a step, and only its disk counts
            return
        try:
            for check in self._in_memory:
                check()
            for served in self._served.values():
                hidden = served.tablet.records
                if hidden is not None and hidden.last_version != served.checked_version:
                    served.checked_version = hidden.last_version
                    with scheduler.stopped_clock():
                        self._check_hidden_rows(served)
        except AssertionError as error:
            self._loop.after_step = None  # it would be found again after each step
            scheduler.found(f"{FINDING}: {error}, on {self._loop.name}.")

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
        self.checked_version = None
        self.history = None
