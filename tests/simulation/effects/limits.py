"""`Limits`: a full keyspace refuses exactly the writes that add bytes, and a cache evicts only what it must."""

from functools import partial

from shardkv import KeyspaceFull, WriteBatch, errors
from tests.simulation.effects import upkeep
from tests.simulation.effects.audit import ROOMY_BYTES, Audit
from tests.simulation.effects.callers import REDIS_ERRORS
from tests.simulation.workloads.quotas import EVICTED_TO, MARGIN, RESERVE_BYTES, SETTLE_S
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

MAX_BYTES = 20_000
ROW_BYTES = 200
TAG = b"t{one shard}"
USES = ["get", "get_many", "GET", "TOUCH", "tx get"]
"""The reads that protect a key from eviction."""


def _refusal_when_full(write, row, call):
    if write.value == "rename":  # it deletes too, and so may use the reserve
        return None
    value = write.value_after(row, call)
    grows = value is not None and (row is None or len(value) > len(row.value))
    return KeyspaceFull if grows or write.value == "copy" else None


class Limits(Audit):
    keyspace = "5"

    def run(self):
        self.create_keyspace(may_replicate=rng.random() < 0.7)
        self._write_when_full()
        self._use_the_last_bytes()
        self._evict()
        self._stop_evicting()

    def _set_size(self, expected, *arguments, **options):
        """`expected`: the maximum, `when_full` and `cache`."""
        listed = self.admin.set_size(self.keyspace, *arguments, **options)
        equal((listed.max_bytes, listed.when_full, listed.cache), expected, f"The limit after {arguments} {options}")

    def _new_rows(self, number, prefix=TAG):
        keys = [self.new_key(prefix) for _ in range(number)]
        return {key: rng.randbytes(ROW_BYTES - len(key)) for key in keys}

    def _settle(self, when):
        """Wait until all primaries know the size."""
        self.compare_size(when)
        scheduler.run(SETTLE_S)

    def _expect_warning(self, *, is_due):
        warns = any(text.startswith(f"Keyspace {self.keyspace} holds") for text in self.admin.status().advice)
        equal(warns, is_due, "Whether the status warns of a full keyspace")

    def _write_when_full(self):
        """The ballast alone is above the maximum, so the order of the writes does not matter."""
        ballast = {self.new_key(name="ballast"): rng.randbytes(MAX_BYTES // 4) for _ in range(4)}
        self.put(ballast)
        writes = self.prepare()
        if rng.random() < 0.5:
            upkeep.flush(self)
        self._set_size((MAX_BYTES, "refuse", False), MAX_BYTES)
        if rng.random() < 0.5:
            rng.choice(upkeep.CHANGES)(self)
            scheduler.run(SETTLE_S)  # or the reported size may be that of the last primary
        self._settle("With a new limit")
        if self.cluster.shape.router.get("redis_atomic") is False:
            # A MULTI has then run in its other shard, where it deletes an absent key. `compare` checks the rows.
            self.callers.redis_errors = REDIS_ERRORS | {
                f"others not: Keyspace '{self.keyspace}' has no room": KeyspaceFull
            }
        self.write(writes, refusal_of=_refusal_when_full)
        self.callers.redis_errors = REDIS_ERRORS
        batch = WriteBatch()
        batch.delete(next(iter(ballast)))
        batch.put(self.new_key(), bytes(MAX_BYTES // 4 + RESERVE_BYTES + 100))
        with refused(KeyspaceFull, "A write that deletes, but exceeds the reserve"):
            self.db.write(batch)
        self.compare("In a full keyspace")

    def _use_the_last_bytes(self):
        """Of several writes at once, as many succeed as fit. A delete or an expiry in any shard makes room."""
        max_bytes = self.size + 2 * ROW_BYTES
        self._set_size((max_bytes, "refuse", False), max_bytes)
        self._settle("In a full keyspace")
        self._expect_warning(is_due=True)
        rows = self._new_rows(6)
        db = self.callers.call(b"").db
        with self.slow_replica():
            results = self.callers.run([partial(db.put, *row) for row in rows.items()])
        accepted = [key for key, result in zip(rows, results, strict=True) if isinstance(result, int)]
        equal(len(accepted), 2, "With room for two, the number of accepted writes")
        for key in accepted:
            self.rows.put(key, rows[key], None)
        for is_transaction in False, True:
            put, value = partial(self.db.put, accepted[0], keep_ttl=is_transaction), rows[accepted[0]]
            with refused(KeyspaceFull, "The last byte", is_due=False):
                put(value[1:])
                put(value)
            with refused(KeyspaceFull, "One byte too many"):
                put(value + b"x")
        scheduler.run(0.3)  # until the slow messages have arrived
        rng.choice([self.db.delete, partial(self.db.expire, seconds=0.05)])(accepted[0])
        self.rows.delete(accepted[0])
        scheduler.run(0.06)
        with refused(KeyspaceFull, "A write for which there is room again", is_due=False):
            self.put(self._new_rows(1, prefix=None))
        self.compare("At the maximum")

    def _evict(self):
        """The keys are in one shard, where the order of their uses is exact. Its hand meets the used ones first."""
        self.db.delete_many(self.keys)
        self.rows.delete(*self.keys)
        self.keys.clear()
        self._settle("Without keys")
        self._is_cache = bool(self.turn % 2)
        options = {"cache": True} if self._is_cache else {"when_full": "evict"}
        self._set_size((ROOMY_BYTES, "evict", self._is_cache), ROOMY_BYTES, **options)
        old = self._new_rows(MAX_BYTES // ROW_BYTES)
        self.put(old, dict.fromkeys([*old][::2], 6000))
        self._set_size((MAX_BYTES, "evict", self._is_cache), MAX_BYTES)
        with refused(KeyspaceFull, "A write that is larger than its cache"):
            self.db.put(self.new_key(), bytes(MAX_BYTES))
        self._settle("In a cache at its maximum")
        self._expect_warning(is_due=False)
        rewritten, *read = [*old][: 1 + len(USES)]
        for key, name in zip(read, USES, strict=True):  # a lone read takes a shorter way
            self.read([key], [name])
        new = self._new_rows(10) | {rewritten: old[rewritten]}
        with self.slow_replica():
            self.put(new)
            self.await_report(lambda: (self.db.count() <= len(old), True), "Whether a cache returns to its maximum")
        scheduler.run(SETTLE_S)
        evicted = self.rows.rows.keys() - {*self.db.scan(keys_only=True)}
        equal(sorted(evicted & {*read, *new}), [], "The list of evicted keys that were just used")
        self.rows.delete(*evicted)
        require(self.size >= (EVICTED_TO - MARGIN / 2) * MAX_BYTES, f"Eviction leaves only {self.size} bytes.")
        self.await_report(lambda: (self.listed().evicted_keys, len(evicted)), "The reported number of evicted keys")

    def _stop_evicting(self):
        if self._is_cache:
            with refused(errors.InvalidArgument, "A cache that refuses"):
                self.admin.set_size(self.keyspace, when_full="refuse")
        options = {"cache": False} if self._is_cache else {"when_full": "refuse"}
        self._set_size((MAX_BYTES // 2, "refuse", False), MAX_BYTES // 2, **options)
        with refused(KeyspaceFull, "A write above a lowered maximum"):
            self.put(self._new_rows(1))
        self.compare_size("After evictions")
        self._set_size((None, None, False), 0)
        with refused(KeyspaceFull, "A write without a limit", is_due=False):
            self.put(self._new_rows(1))
        self.compare("After evictions")
