"""`Quota`: the only writer of a keyspace with a maximum size. Each refusal and each eviction needs a reason."""

import time
from functools import partial
from itertools import count

from shardkv import KeyspaceFull, WriteBatch
from shardkv.backup.background import BackgroundCall
from tests.simulation.workloads.rows import PRECISION_S, require
from tests.simulation.workloads.solo import OperatingSolo, equal
from tests.simulation.world import scheduler, tiny_limits
from tests.simulation.world.scheduler import rng

MAX_BYTES = [30_000, 40_000]
VALUE_BYTES_MAX = 500
MARGIN = 0.1
RESERVE_BYTES = 16 << 10
"""Of each node, for writes that also delete."""
EVICTED_TO = 0.98
COUNT_S_MAX = 30
SETTLE_S = 1.3
"""Until the nodes have exchanged their sizes, and have evicted."""


def _size_of(rows):
    return sum(len(key) + len(value) for key, value in rows.items())


class Quota(OperatingSolo):
    keyspace = "quota"
    calls_max = 32

    def __init__(self, story):
        self._max_bytes, self._evicts = rng.choice(MAX_BYTES), rng.random() < 0.5
        super().__init__(story, max_bytes=self._max_bytes, when_full="evict" if self._evicts else "refuse")
        tiny_limits.count_sizes_slowly()
        self._rows = {}
        """Those that may exist, the least recently used first."""
        self._numbers = count()
        self._has_overflowed = False
        """Whether it was above the maximum while it evicted, since the model has last seen all rows."""
        self._freed_bytes = 0
        """By the transactions since then. Each shard frees its part in its own time."""

    def calls(self):
        return [*[self._write] * 8, self._fill, self._fill, self._delete, self._let_expire, self._resize, self._recount]

    @property
    def _size(self):
        return _size_of(self._rows)

    def _new_rows(self, number):
        keys = [b"%c%05d" % (rng.choice(b"0amz"), next(self._numbers)) for _ in range(number)]
        return {key: rng.randbytes(rng.randrange(VALUE_BYTES_MAX)) for key in keys}

    def _apply(self, rows, deleted=()):
        for key in (*rows, *deleted):
            self._rows.pop(key, None)
        self._rows |= rows
        self._has_overflowed |= self._evicts and self._size + self._freed_bytes > self._max_bytes

    def _write(self, rows=None):
        """Make one atomic write, which grows or shrinks the keyspace."""
        old = rng.sample(sorted(self._rows), min(len(self._rows), 0 if rows else rng.choice([0, 1, 3])))
        deleted = old[:1] if rng.random() < 0.3 else []
        rows = rows or self._new_rows(rng.choice([0, 1, 3]) if old else 1)
        rows |= {key: rng.randbytes(rng.randrange(VALUE_BYTES_MAX)) for key in old if key not in deleted}
        growth = _size_of(rows) - _size_of({key: self._rows[key] for key in old})
        batch, started_at, after = WriteBatch(), scheduler.peek(), self._size + growth
        batch.put_many([*rows], [*rows.values()], ttl=rng.choice([None, 100_000]))
        for key in deleted:
            batch.delete(key)
        try:
            self.db.write(batch)
        except KeyspaceFull as error:
            # Cut off from the others, a node goes by the sizes that it has last heard.
            has_reason = after > self._max_bytes or not self.cluster.progress.is_steady(started_at - SETTLE_S)
            require(not self._evicts and growth > 0 and has_reason, f"At {self._size} + {growth} bytes: {error!r}")
            return False
        if growth > 0 and not self._evicts and self.cluster.progress.is_calm(scheduler.START_S):
            is_alone = len(self.cluster.topology.keyspaces[self.keyspace].shards) == 1
            is_exact = is_alone and self.cluster.progress.is_steady(started_at)
            most = self._max_bytes if is_exact else (1 + MARGIN) * self._max_bytes + growth
            most += RESERVE_BYTES * len(self.cluster.nodes) * bool(deleted)
            require(after <= most, f"A write takes the keyspace to {after} of {self._max_bytes} bytes.")
        if len(rows) + len(deleted) > 1:
            self._freed_bytes += sum(max(0, len(self._rows[key]) - len(rows.get(key, b""))) for key in old)
            self._freed_bytes += sum(map(len, deleted))
        self._apply(rows, deleted)
        return True

    def _fill(self):
        """Write until that is refused, or until keys must go. Those that were just used stay."""
        started_at = scheduler.peek()
        while self._size < 0.8 * self._max_bytes and self._write(self._new_rows(20)):
            pass
        if not self._evicts:
            while self._size < 1.5 * self._max_bytes and self._write(self._new_rows(6)):
                pass
            return
        self.check_everything()
        used, evicted = list(self._rows)[:5], self._reported_evictions()
        self._apply(self.db.get_many(used))
        time.sleep(0.3)
        while self._size < 1.1 * self._max_bytes:
            self._write(self._new_rows(8))
        recent, number = {*used, *list(self._rows)[-8:]}, len(self._rows)
        self.check_everything()
        evicted = self._reported_evictions() - evicted
        if self.cluster.progress.is_steady(started_at - SETTLE_S):
            equal(sorted(recent - self._rows.keys()), [], "The list of evicted keys that were just used")
            equal(evicted, number - len(self._rows), "The reported number of evicted keys")
            least = (EVICTED_TO - MARGIN) * self._max_bytes  # each node evicts by sizes that are a moment old
            require(self._size >= least, f"Eviction leaves {self._size} of {self._max_bytes} bytes.")

    def _reported_evictions(self):
        """Wait for new reports. One that is made during an eviction has the new size, but does not count it yet."""
        time.sleep(SETTLE_S)
        return self._listed().evicted_keys

    def _listed(self):
        [listed] = (each for each in self.admin.keyspaces() if each.name == self.keyspace)
        return listed

    def _delete(self):
        if self._has_overflowed:
            self.check_everything()
        keys = rng.sample(sorted(self._rows), len(self._rows) // rng.choice([2, 20]))
        equal(self.db.delete_many(keys), len(keys), "The number of deleted keys")
        self._apply({}, keys)

    def _let_expire(self):
        """Keys stop counting when they expire, unless their TTL was removed."""
        if self._has_overflowed:
            self.check_everything()
        keys = rng.sample(sorted(self._rows), min(len(self._rows), 4))
        for key in keys:
            equal(self.db.expire(key, 0.2), True, f"Whether {key} exists")
            if rng.random() < 0.3 and self.db.persist(key):
                continue
            del self._rows[key]
        time.sleep(0.2 + PRECISION_S)
        self.check_everything()

    def _resize(self):
        self._max_bytes, evicts = rng.choice(MAX_BYTES), rng.random() < 0.5
        self.admin.set_size(self.keyspace, self._max_bytes, when_full="evict" if evicts else "refuse")
        # The nodes take the new maximum and the new mode together.
        self._evicts = evicts
        self._apply({})
        self.check_everything()

    def _recount(self):
        """The nodes count the size anew, while keys are written before, at and behind their place."""
        if self._has_overflowed:
            self.check_everything()
        self.admin.set_size(self.keyspace, 0)
        self._evicts = False
        time.sleep(0.05)
        rows = self._new_rows(25)
        rows |= {key + b"\0": b"a step may end between neighbors" for key in (*rows, *self._rows)}
        self.db.put_many(rows)
        self._apply(rows)
        # A keyspace that refuses would hold the writes back until it is counted.
        counting = BackgroundCall(partial(self.admin.set_size, self.keyspace, "1G", when_full="evict"))
        for _ in range(8):
            self._apply({key: rng.randbytes(max(0, len(old) + rng.randint(-9, 9))) for key, old in self._rows.items()})
            self.db.put_many(self._rows)
        counting.result()
        self.db.delete_many(rows)
        self._apply({}, rows)
        self._resize()

    def check_everything(self):
        started_at = scheduler.peek()
        if self._has_overflowed:  # a keyspace evicts only once its size is known
            self._wait_until_counted(started_at)
        time.sleep(SETTLE_S)
        found = dict(self.db.scan())
        self._freed_bytes = 0
        require(found.items() <= self._rows.items(), "The keyspace has a row that was refused, deleted or replaced.")
        is_calm = self.cluster.progress.is_calm(scheduler.START_S)
        if not self._has_overflowed:
            equal(sorted(self._rows.keys() - found.keys()), [], f"At {self._size} bytes, the list of evicted keys")
        self._rows = {key: value for key, value in self._rows.items() if key in found}
        if self.cluster.progress.is_steady(started_at):
            listed, mode = self._listed(), "evict" if self._evicts else "refuse"
            equal((listed.max_bytes, listed.when_full), (self._max_bytes, mode), "The listed limit")
            require(not self._evicts or self._size <= self._max_bytes, f"It stays at {self._size} bytes.")
            self._expect_reported_size(started_at)
        self._has_overflowed &= not (is_calm and self.cluster.progress.is_steady(started_at))

    def _wait_until_counted(self, started_at):
        """These nodes count slowly, most of all with short pages."""
        while self.cluster.progress.is_steady(started_at):
            if self._listed().used_bytes is not None:
                return
            require(scheduler.peek() < started_at + COUNT_S_MAX, "The size is never counted.")
            time.sleep(0.2)

    def _expect_reported_size(self, started_at):
        for _ in range(6):
            used = self._listed().used_bytes
            if used == self._size or not self.cluster.progress.is_steady(started_at):
                return
            time.sleep(0.5)
            if used is None:
                self._wait_until_counted(started_at)
        equal(used, self._size, "The reported size")

    def clean_up(self):
        """The last checks of a story write to every keyspace."""
        self.story.admin.set_size(self.keyspace, 0)
