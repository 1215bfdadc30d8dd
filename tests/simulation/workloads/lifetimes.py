"""`Lifetimes`: the nodes keep a watch's changes and a snapshot's rows as long as promised, and then free them.

An idle cluster is cheap to simulate, so these calls wait for the real times.
"""

import math
import time
from contextlib import suppress
from itertools import count

from shardkv import errors
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import OperatingSolo, equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

KEYS = [b"w%c" % letter for letter in b"0123456789"]
WATCH_KEEP_S = 10
SNAPSHOT_KEEP_S = 2
WATCH_END_S = 60 + WATCH_KEEP_S + 15
"""A new range lasts for a minute, whatever its `keep` is."""


def _take(watch, expected):
    """Return the expected number of events, and any that follow at once."""
    found = []
    while len(found) < expected and (more := watch.poll(10)):
        found += more
    return found + watch.poll(0.2)


class Lifetimes(OperatingSolo):
    keyspace = "lifetimes"
    calls_max = 6

    def __init__(self, story):
        super().__init__(story)
        self._rows, self._numbers = {}, count()
        self._has_waited_long = story.cluster.shape.replicas > 1

    def calls(self):
        return [self._resume_late, self._read_a_snapshot_slowly, self._abandon_a_watch]

    def _change(self):
        """Write some keys. Returns the events, without their versions and TTLs, and those by key."""
        events, details = [], {}
        for key in rng.sample(KEYS, 5):
            if key in self._rows and rng.random() < 0.3:
                self.db.delete(key)
                del self._rows[key]
                events.append(("delete", key, None))
            else:
                value, ttl = b"%d" % next(self._numbers), rng.choice([None, 100_000])
                details[key] = self.db.put(key, value, ttl=ttl), ttl or math.inf
                self._rows[key] = value
                events.append(("put", key, value))
        return events, details

    def _is_excused(self):
        return not self.cluster.progress.is_calm(scheduler.START_S) or (self.story.watchers is not None)

    def _resume_late(self):
        """A cursor that is nearly `keep` old gives exactly the changes since."""
        keys_only, watched_at = rng.random() < 0.3, scheduler.peek()
        with self.db.watch(prefix="w", keep=WATCH_KEEP_S, keys_only=keys_only) as watch:
            cursor = watch.cursor
        started_at, (events, details) = scheduler.peek(), self._change()
        self.db.put("w-brief", "", ttl=0.5)
        self.db.put("x-beside", "")
        events += [("put", b"w-brief", b""), ("expire", b"w-brief", None)]
        time.sleep(max(1, started_at + rng.choice([1, WATCH_KEEP_S - 2]) - scheduler.peek()))
        resumed_at = scheduler.peek()
        try:
            with self.db.watch(prefix="w", cursor=cursor, keys_only=keys_only) as watch:
                found = _take(watch, len(events))
        except errors.CursorExpired as error:
            has_new_kind = self.cluster.history.has_changed_kind(self.keyspace, since=watched_at)
            require(has_new_kind or self._is_excused(), f"A cursor expires before its `keep`: {error!r}")
            return
        expected = [(kind, key, None if keys_only else value) for kind, key, value in events]
        equal(sorted((e.kind, e.key, e.value) for e in found), sorted(expected), "The list of events")
        # A client cannot tell whether its request or the answer was delayed, and assumes the shorter TTL (W22).
        age_s_max = (scheduler.peek() - started_at) + (scheduler.peek() - resumed_at) + 0.01
        for event in (each for each in found if each.key in details):
            version, ttl = details[event.key]
            is_right = event.version == version and ttl - age_s_max <= event.ttl <= ttl
            require(is_right, f"{event} has not the version {version:#x} and the TTL {ttl}.")

    def _abandon_a_watch(self):
        """Its history ends, and its cursor then says so."""
        if self._has_waited_long:
            return
        self._has_waited_long = True
        with self.db.watch(prefix="w", keep=WATCH_KEEP_S) as watch:
            cursor = watch.cursor
        events, _ = self._change()
        time.sleep(WATCH_END_S)
        if not self.cluster.progress.is_calm(scheduler.START_S):
            return
        kept = self.admin.history(self.keyspace)
        equal([each for each in kept if each.keep_ms == 1000 * WATCH_KEEP_S], [], "The history of an abandoned watch")
        if not kept:
            with refused(errors.CursorExpired, "A cursor whose history has ended"):
                self.db.watch(prefix="w", cursor=cursor).poll(5)
            return
        # A follower of backups keeps the same changes, so the cursor may still work.
        with suppress(errors.CursorExpired), self.db.watch(prefix="w", cursor=cursor) as watch:
            found = _take(watch, len(events))
            equal(sorted((e.kind, e.key, e.value) for e in found), sorted(events), "The list of events")

    def _read_a_snapshot_slowly(self):
        """Each read renews it. Its keys do not expire, and a compaction leaves them. Without reads, it ends."""
        self._change()
        self.db.put("w-frozen", "", ttl=1)
        started_at = scheduler.peek()
        try:
            with self.db.snapshot(prefix="w", keep=SNAPSHOT_KEEP_S) as snapshot:
                rows = dict(snapshot.scan())
                equal({key: rows[key] for key in rows.keys() - {b"w-frozen"}}, self._rows, "A new snapshot")
                for _ in range(2):
                    self._change()
                    self.admin.compact()
                    time.sleep(0.6 * SNAPSHOT_KEEP_S)
                    equal(dict(snapshot.scan()), rows, "An old snapshot")
                time.sleep(2 * SNAPSHOT_KEEP_S + 2)
                if self.cluster.progress.is_steady(started_at):
                    with refused(errors.SnapshotLost, "A snapshot that was not read"):
                        dict(snapshot.scan())
        except errors.SnapshotLost as error:
            require(not self.cluster.progress.is_steady(started_at), f"A snapshot that is in use ends: {error!r}")
        self.db.delete("w-frozen")

    def check_everything(self):
        equal(dict(self.db.scan(prefix="w")), self._rows, "The content of the keyspace")
