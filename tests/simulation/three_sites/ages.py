"""`WriteLog`: writes to each site that takes them, and checks the age that standbys report (check 3)."""

import time
from contextlib import suppress
from typing import NamedTuple

from shardkv import Client, ShardKVError
from tests.simulation.sites import start_program
from tests.simulation.story import expect
from tests.simulation.three_sites.moments import MomentLog
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

TOLERANCE_S = 5


class LoggedWrite(NamedTuple):
    started_at: float
    at: float
    keyspace: str
    key: bytes


class WriteLog:
    def __init__(self, ledger):
        self._ledger = ledger
        self.is_paused, self.moments = False, MomentLog()
        self._writes, self._linked_at = {}, {}
        """By site: its acknowledged writes, and when it last started to take writes or got another source."""

    def add(self, site):
        def observe(before, after):
            if (before.role.is_standby, before.role.keyspace) != (after.role.is_standby, after.role.keyspace):
                self._linked_at[site] = scheduler.peek()

        self._writes[site], self._linked_at[site] = [], 0
        site.cluster.observers.append(observe)
        start_program(f"writer-{site}", lambda: self._keep_writing(site))

    def _keep_writing(self, site):
        while True:
            time.sleep(rng.uniform(0.5, 1.5))
            if site.role.is_writable and site.keyspaces and not (site.is_lost or self.is_paused):
                keyspace, key = rng.choice(site.keyspaces), b"write:%d" % next(scheduler.serial)
                with suppress(ShardKVError), Client(site.cluster.addresses, keyspace=keyspace, timeout=2) as db:
                    started_at = scheduler.peek()
                    db.put(key, "x")
                    self._writes[site].append(LoggedWrite(started_at, scheduler.peek(), keyspace, key))
                    self.moments.note_write(site, db, key)

    def forget(self, site):
        """Its writes so far may have been undone, also one whose answer is still on its way."""
        self._writes[site], self._linked_at[site] = [], scheduler.peek()

    def check_age(self, site, *, may_hide):
        """`may_hide`: whether late objects can hide a wrong clock."""
        chain = self._ledger.chain_of(site)
        if site.is_lost or not chain or chain[-1].role.is_standby or site.role.is_rehearsal or may_hide:
            return
        with suppress(ShardKVError):
            asked_at, reported = scheduler.peek(), site.admin.status().site
            if reported.role != "standby" or reported.age_ms is None or chain != self._ledger.chain_of(site):
                return
            first = chain[-1]
            since = max(self._linked_at[each] for each in chain)
            due = [each for each in self._writes[first] if each.started_at > since and each.keyspace in first.keyspaces]
            due = [each for each in due if each.at < asked_at - reported.age_ms / 1000 - TOLERANCE_S]
            found = site.contents()
            lacking = [each for each in due if each.key not in found.get(each.keyspace, ())]
            expect(
                not lacking, f"The age of {site} is too low: {reported.age_ms} ms, at {asked_at}, without {lacking[:1]}"
            )
            scheduler.reached("a standby reports its age")
