"""`Contents`: each write leaves the right value, expiry, version, size and event, and upkeep changes none of them."""

from contextlib import contextmanager
from functools import partial

from shardkv import errors
from shardkv.limits import DEFAULT_LIMITS
from tests.simulation.effects import upkeep
from tests.simulation.effects.audit import BRIEF_TTL_S, LONG_TTLS_S, ROOMY_BYTES, SHORT_TTL_S, SLOW_S, Audit
from tests.simulation.workloads.ledger import TIMEOUT_S, since
from tests.simulation.workloads.rows import PRECISION_S, require
from tests.simulation.workloads.solo import equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

LIMITS = [{"max_bytes": ROOMY_BYTES}, {"max_bytes": ROOMY_BYTES, "cache": True}, {}]
OPEN_RANGES = [{}, {"prefix": b""}, {"start": b"a"}, {"stop": b"z"}, {"start": b"", "stop": b"z"}]


class Contents(Audit):
    keyspace = "3"

    def run(self):
        self._limit = LIMITS[self.turn % len(LIMITS)]
        self.create_keyspace(may_replicate=rng.random() < 0.7, **self._limit)
        writes = self.prepare()
        if rng.random() < 0.7:  # the old rows are then in tables and caches, and must not return from there
            upkeep.flush(self)
            self.compare("Before the writes")
        with self._watching(), self.slow_replica():
            self.write(writes, ttls=[SHORT_TTL_S, *LONG_TTLS_S])
            self._pile_up()
            self._persist_just_in_time()
        self._make_mistakes()
        soon = scheduler.peek() + SHORT_TTL_S
        short_lived = [key for key, row in self.rows.rows.items() if row.expiry[1] <= soon]
        self._compare_all("After the writes")
        self.read(rng.sample(self.keys, len(self.keys)))
        for step in rng.sample([upkeep.flush, upkeep.CHANGES[self.turn % len(upkeep.CHANGES)]], 2):
            step(self)
            self.compare(f"After a {step.__name__}")
        self._shadow_old_rows()
        scheduler.run(max(0, soon + 2 * PRECISION_S - scheduler.peek()))
        self.read(short_lived)
        self._compare_all("After some keys have expired")
        rng.choice([upkeep.compact, upkeep.compact, Contents._drop_a_range])(self)
        self._compare_all("After a compaction or a drop")
        if self.replicas > 1:
            different = [each for each in self.admin.verify(keyspace=self.keyspace) if each.state == "different"]
            equal(different, [], "The list of shards whose replicas differ")

    def _compare_all(self, when):
        self.compare(when)
        if self._limit:
            self.compare_size(when)

    def _make_mistakes(self):
        """Each is refused. The next comparison shows that it has changed nothing."""
        db, key = self.db, self.keys[0]
        too_long = bytes(DEFAULT_LIMITS.key_bytes_max + 1)
        mistakes = [partial(db.delete_range, **bounds) for bounds in OPEN_RANGES]
        mistakes += [partial(db.put_many, {key: "refused", bad: ""}) for bad in (b"", too_long)]
        mistakes += [partial(db.put, key, "refused", ttl=ttl) for ttl in (0, -1, float("nan"))]
        mistakes.append(partial(db.put, key, bytes(DEFAULT_LIMITS.value_bytes_max + 1)))
        for number, mistake in enumerate(mistakes):
            with refused(errors.RequestError, f"Mistake {number}, a {mistake.func.__name__},"):
                mistake()

    def _pile_up(self):
        """Writes of one key that share a group, or follow one that is in flight, build on each other."""
        key, started_at, ttl = self.new_key(name="counter"), scheduler.peek(), LONG_TTLS_S[0]
        db = self.callers.call(key).db
        sums = self.callers.run([partial(db.incr, key, 30, ttl_if_new=ttl)] * 4)
        equal(sorted(sums), [30, 60, 90, 120], "The list of concurrent sums")
        self.rows.put(key, b"120", since(started_at), ttl=ttl)
        self._get(self.db, self.rows, [key])
        started_at, ttl = scheduler.peek(), LONG_TTLS_S[1]
        add = partial(db.incr, key, 300)
        self.callers.run([add, partial(db.expire, key, ttl), add, add])
        self.rows.put(key, b"1020", since(started_at), ttl=ttl)

    def _persist_just_in_time(self):
        """Beside a slow replica, the old row expires while the new one is in flight."""
        key, value = self.new_key(name="persisted late"), self.new_value()
        self.put({key: value}, {key: 1.5 * SLOW_S})
        started_at = scheduler.peek()
        exists = self.db.persist(key)
        if self.rows.saw(key, since(started_at), exists=exists):
            self.rows.put(key, value, None)

    def _shadow_old_rows(self):
        """Write tables in which all rows have a TTL. No old row may return, and no row may leave with the first."""
        upkeep.flush(self)
        ttls_s = rng.sample([BRIEF_TTL_S, 0.4, LONG_TTLS_S[0]], 2)  # they end before the flush, after it, or never
        ttls = {key: rng.choice(ttls_s) for key in rng.sample(self.keys, 12)}
        self.put({key: self.new_value() for key in ttls}, ttls)
        scheduler.run(2 * BRIEF_TTL_S)
        upkeep.flush(self)
        self._get(self.db, self.rows, [*ttls])  # they expire in the caches too
        scheduler.run(0.4)

    def _drop_a_range(self):
        upkeep.finish(self, self.admin.drop_range(self.keyspace, prefix=b"m"))
        self.rows.delete(*(key for key in self.keys if key.startswith(b"m")))

    @contextmanager
    def _watching(self):
        """The events of the block lead to the same rows. Some runs have no watch, since it changes the write path."""
        if self.story.watchers or rng.random() < 0.4:  # those watchers may have left a tiny history
            yield
            return
        mirror = {}
        with self.db.watch(initial=True) as watch:
            self._catch_up(watch, mirror)
            yield
            self._catch_up(watch, mirror)

    def _catch_up(self, watch, mirror):
        started_at = scheduler.peek()
        while mirror != {key: (value, version) for key, value, version in self.db.scan(with_version=True)}:
            require(scheduler.peek() < started_at + TIMEOUT_S, "The events of a watch do not lead to the rows.")
            for event in watch.poll(0.5) + watch.poll(0.1):
                if event.kind == "put":
                    mirror[event.key] = event.value, event.version
                else:
                    mirror.pop(event.key, None)
