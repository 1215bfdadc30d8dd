"""`MomentLog`: what each keyspace had after each write, to tell a moment from a mix of two histories (check 5)."""

from contextlib import suppress

from shardkv import Client, ShardKVError
from tests.simulation.story import expect
from tests.simulation.world import scheduler

PREFIX = b"write:"


def _written(reader):
    return {key for key, _ in reader.scan(prefix=PREFIX)}


class MomentLog:
    """Each write adds a key with a higher number. A moment is known by its newest key, if that write was noted."""

    def __init__(self):
        self._after = {}

    def note_write(self, site, db, key):
        """The writes of a rehearsal are left out: an operator can mix those with later changes."""
        if key in (found := _written(db)) and not site.role.is_rehearsal:
            self._after[key] = found

    def check(self, site):
        if site.is_lost or not site.role.is_standby or site.role.is_rehearsal:
            return
        with suppress(ShardKVError):
            status = site.admin.status()
            for name in [] if status.advice or not status.site.taken_ms else site.keyspaces:
                with Client(site.cluster.addresses, keyspace=name, timeout=2) as db, db.snapshot() as snapshot:
                    self._check_keys(site, _written(snapshot))

    def _check_keys(self, site, found):
        newest = max(found, key=lambda key: int(key.removeprefix(PREFIX)), default=None)
        if newest in self._after and not site.role.is_rehearsal:
            # Only noted writes count: one with an unknown outcome may arrive later.
            differing = (found ^ self._after[newest]) & self._after.keys()
            expect(not differing, f"{site} reports no problem, but has no moment of its source: {sorted(differing)}")
            scheduler.reached("a standby has a moment of its source")
