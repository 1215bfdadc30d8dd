"""The application of defaults.py: ordinary calls at a fixed pace, whose live data levels off."""

import random
import threading
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass

import redis

from shardkv import ShardKVError, Table

TIMEOUT_S = 30
SESSIONS, SESSION_BYTES = 5000, 300
CACHED, CACHED_BYTES = 1000, (10_000, 100_000)
EVENT_BYTES, ORDERS, COUNTERS = 600, 2000, 200
STATES = ("open", "paid", "sent")


@dataclass
class Order:
    id: int
    state: str
    invoice: str
    note: str


ORDER_TABLE = Table("orders", Order, key=("id",), indexes={"by_state": "state"}, unique={"invoice": "invoice"})


class Application:
    """Runs in threads while it is entered. `ttl_s`: of its sessions and events."""

    def __init__(self, world, ttl_s):
        self.calls, self.failures = 0, Counter()
        self.changed_bytes = 0
        """The keys and values that it has written. Records and jobs count without their index entries and states."""
        self._live = {}
        """By key: its size, and when it expires."""
        self._ttl_s, self._stop, self._resources = ttl_s, threading.Event(), ExitStack()
        self._db = self._resources.enter_context(world.client(timeout=TIMEOUT_S))
        self._log = self._resources.enter_context(world.client(keyspace=world.new_keyspace("range"), timeout=TIMEOUT_S))
        host, _, port = world.address.rpartition(":")
        self._cache = self._resources.enter_context(redis.Redis(host, int(port), socket_timeout=TIMEOUT_S))
        self._queue = self._db.queue("mail")
        self._lock = threading.Lock()

    def __enter__(self):
        rates = {self._session: 8, self._cached: 8, self._count: 5, self._events: 3, self._order: 2, self._job: 1.5}
        watches = self._db.watch(prefix="count:"), self._db.table(ORDER_TABLE).watch(), self._log.watch(keys_only=True)
        threads = [threading.Thread(target=self._repeat, args=pair) for pair in rates.items()]
        threads += [threading.Thread(target=self._read, args=[watch]) for watch in watches]
        for thread in threads:
            thread.start()
            self._resources.callback(thread.join)
        self._resources.callback(self._stop.set)
        return self

    def __exit__(self, *_):
        self._resources.close()

    @property
    def live_bytes(self):
        with self._lock:
            self._live = {key: entry for key, entry in self._live.items() if entry[1] > time.monotonic()}
            return sum(size for size, _ in self._live.values())

    def _repeat(self, step, per_s):
        rng, due = random.Random(step.__name__), time.monotonic()
        while not self._stop.wait(due - time.monotonic()):
            due += 1 / per_s
            try:
                step(rng)
            except (ShardKVError, redis.RedisError) as error:
                self.failures[type(error).__name__] += 1

    def _read(self, watch):
        with watch:
            try:
                while not self._stop.is_set():
                    watch.poll(1)
            except ShardKVError as error:
                self.failures[type(error).__name__] += 1

    def _note(self, key, value_bytes, ttl_s=float("inf")):
        with self._lock:
            self.calls += 1
            self.changed_bytes += len(key) + value_bytes
            self._live[key] = len(key) + value_bytes, time.monotonic() + ttl_s

    def _session(self, rng):
        key = f"session:{rng.randrange(SESSIONS)}"
        self._db.get(key)
        self._db.put(key, rng.randbytes(SESSION_BYTES), ttl=self._ttl_s)
        self._note(key, SESSION_BYTES, self._ttl_s)

    def _cached(self, rng):
        key, value = f"cache:{rng.randrange(CACHED)}", rng.randbytes(rng.randrange(*CACHED_BYTES))
        self._cache.get(key)
        self._cache.set(key, value, ex=86_400)
        self._note(key, len(value))

    def _count(self, rng):
        key = f"count:{rng.randrange(COUNTERS)}"
        self._note(key, len(str(self._db.incr(key))))

    def _events(self, rng):
        rows = {f"event:{time.time_ns()}:{number}": rng.randbytes(EVENT_BYTES) for number in range(5)}
        self._log.put_many(rows, ttl=self._ttl_s)
        for key in rows:
            self._note(key, EVENT_BYTES, self._ttl_s)

    def _order(self, rng):
        order = Order(rng.randrange(ORDERS), rng.choice(STATES), rng.randbytes(8).hex(), "n" * 200)
        self._db.table(ORDER_TABLE).put(order)
        self._db.table(ORDER_TABLE).index("by_state").page(order.state, limit=20)
        self._note(f"orders:{order.id}", len(repr(order)))

    def _job(self, rng):
        self._queue.put("t" * 300)
        if job := self._queue.take(wait=5):
            job.finish()
        self._note("mail", 300, ttl_s=0)
