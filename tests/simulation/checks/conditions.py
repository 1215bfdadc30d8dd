"""`Conditions`: when the injected faults have let a node sync its disk, and reach another node.

The waivers for power losses and for silent witnesses need that, and must not ask the timers of the product.
"""

from itertools import permutations

from tests.simulation.world import network, scheduler

SAMPLE_S = 0.04
"""Shorter than any fault."""
SYNC_MARGIN_S = 0.1
"""For "about" the sync interval, and the time of two syncs."""
CONTACT_S = 1.0
"""Two nodes that could talk for this long have exchanged heartbeats."""


class Conditions:
    def __init__(self, cluster):
        self._cluster = cluster
        self._hindered_at, self._worked_from = {}, {}
        """By node, or pair of nodes: the last sample with a fault; the start of the last period long enough without."""
        self._is_sampling = False
        if cluster.shape.durability == "interval":
            self.start()

    def start(self):
        if not self._is_sampling:
            self._is_sampling = True
            self._sample()

    def synced_until(self, name):
        """Return the time before which the durability promises that the writes of a node are on its disk."""
        return self._worked_from.get(name, 0.0) if self._cluster.shape.durability == "interval" else 0.0

    def last_contact(self, name, other):
        return self._worked_from.get((name, other), 0.0)

    def _sample(self):
        cluster = self._cluster
        sync_s = cluster.shape.engine.get("sync_interval_ms", 200) / 1000 + SYNC_MARGIN_S
        working = {name for name in cluster.machines if self._works(name)}
        for name in cluster.nodes:
            self._note(name, sync_s, works=name in working)
        has_metadata = {cluster.store_host, *cluster.metas} <= working
        for pair in permutations(cluster.nodes, 2) if cluster.copies.lost_nodes else ():
            links = permutations([*pair, *cluster.metas], 2)
            works = has_metadata and {*pair} <= working and not any(network.is_hindered(*link) for link in links)
            self._note(pair, CONTACT_S, works=works)
        scheduler.after(SAMPLE_S, self._sample)

    def _works(self, name):
        machine, since = self._cluster.machines[name], scheduler.peek() - SAMPLE_S
        disk = machine.disk
        is_started = (
            machine.runs and machine.started_at < since and (name not in self._cluster.nodes or machine.process)
        )
        is_held_up = max(machine.paused_until, disk.was_slow_until, disk.hangs_until) >= since or disk.slow_s
        return bool(is_started) and not is_held_up and disk.room is None and disk.failed_at < machine.started_at

    def _note(self, subject, period_s, *, works):
        now = scheduler.peek()
        if not works or subject not in self._hindered_at:
            self._hindered_at[subject] = now
        elif now - self._hindered_at[subject] > period_s + SAMPLE_S:
            self._worked_from[subject] = now - period_s
