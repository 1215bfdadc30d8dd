"""The slowest gets and puts beside flushes and compactions, compared with PostgreSQL."""

import itertools
import multiprocessing
import random
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager

import psycopg

from shardkv import Client
from tests.bench.figures import Effort, comparison, cost_comparison
from tests.bench.postgres import postgres_store
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import launched

KEYS, BATCH_KEYS = 300_000, 100
RATES = {"get": 400, "put": 80, "batch": 75}
"""Calls per second."""
THREADS = {"get": 16, "put": 16, "batch": 8}
SECONDS, CAPACITY_SECONDS = 132, 20
CAPACITY_CALLERS = 6
CONNECT_S = 2.0
SHARES = (50, 99, 99.9)
POSTGRES_SETTINGS = ("shared_buffers=512MB",)
"""About the memory of three nodes."""
UPSERT = "INSERT INTO kv SELECT * FROM unnest(%b::bytea[], %b::bytea[]) ON CONFLICT (k) DO UPDATE SET v = excluded.v"
NOISE = random.Random(0).randbytes(1 << 22)


def key(number):
    return b"key:%012d" % number


def value():
    """Return 1,000 bytes that compress to half."""
    start = random.randrange(len(NOISE) - 500)
    return NOISE[start : start + 500] * 2


@contextmanager
def connected(address):
    """Yield the functions that get a key, put a key, and put lists of keys and values."""
    if address.startswith("shardkv"):
        with Client(address, timeout=TIMEOUT_S) as db:
            yield db.get, db.put, db.batch_put
        return
    with psycopg.connect(address, autocommit=True, prepare_threshold=0) as db:
        db.execute("SET default_transaction_isolation = 'read committed'")
        yield (
            lambda k: db.execute("SELECT v FROM kv WHERE k = %b", (k,), binary=True).fetchone(),
            lambda k, v: db.execute("UPDATE kv SET v = %b WHERE k = %b", (v, k)),
            lambda keys, values: db.execute(UPSERT, (keys, values)),
        )


@contextmanager
def calls_to(address, keys):
    """Yield a function for each kind of call."""
    with connected(address) as (get, put, put_many):

        def batch():
            numbers = sorted(random.sample(range(keys), BATCH_KEYS))  # PostgreSQL would otherwise deadlock
            put_many([*map(key, numbers)], [value() for _ in numbers])

        for number in range(30):  # until a client has its connections to the nodes
            get(key(number))
        yield {
            "get": lambda: get(key(random.randrange(keys))),
            "put": lambda: put(key(random.randrange(keys)), value()),
            "batch": batch,
        }


def latencies_ms(address, keys, kind, start, seconds):
    """Send calls at their rate. A latency counts from when the call was due, however late a thread was free for it."""
    sys.setswitchinterval(2e-4)
    numbers, found = itertools.count(), []

    def send(_):
        with calls_to(address, keys) as calls:
            while (due := start + next(numbers) / RATES[kind]) < start + seconds:
                time.sleep(max(0.0, due - time.monotonic()))
                calls[kind]()
                found.append(1000 * (time.monotonic() - due))

    with ThreadPoolExecutor(THREADS[kind]) as threads:
        list(threads.map(send, range(THREADS[kind])))
    return sorted(found)


def closed_loop_rate(address, keys, seconds):
    """Send the same mix without pauses, and return the calls per second."""
    with calls_to(address, keys) as calls:
        started, count = time.monotonic(), 0
        while time.monotonic() < started + seconds:
            calls[random.choices([*RATES], [*RATES.values()])[0]]()
            count += 1
        return count / (time.monotonic() - started)


def load(store, keys):
    if store.admin is None:
        with psycopg.connect(store.address, autocommit=True) as db:
            db.execute("CREATE TABLE kv (k bytea PRIMARY KEY, v bytea)")
    with connected(store.address) as (_, _, put_many):
        for numbers in itertools.batched(range(keys), 1000, strict=False):
            put_many([*map(key, numbers)], [value() for _ in numbers])
    finish_writing(store)


def finish_writing(store):
    """Keep the background work of one store out of the other's turn."""
    if store.admin is None:
        with psycopg.connect(store.address, autocommit=True) as db:
            db.execute("CHECKPOINT")
    store.settle()


def beside_writes(effort: Effort) -> Iterator[str]:
    def turn(store):
        start, figures = time.monotonic() + CONNECT_S, {}
        runs = {kind: pool.submit(latencies_ms, store.address, keys, kind, start, seconds) for kind in RATES}
        for kind, run in runs.items():
            times = run.result()
            figures |= {f"{kind}, p{share:g}, ms": times[int(len(times) * share / 100)] for share in SHARES}
        arguments = store.address, keys, CAPACITY_SECONDS * effort.scale
        loops = [pool.submit(closed_loop_rate, *arguments) for _ in range(CAPACITY_CALLERS)]
        figures["capacity"] = sum(each.result() for each in loops)
        finish_writing(store)
        return figures

    keys, seconds = effort.scaled(KEYS, least=1000), effort.scaled(SECONDS)
    yield f"""Three nodes with one copy, and one PostgreSQL server, use Unix sockets. Each store has {keys:,} values of
        1,000 bytes. For {seconds} s it gets {RATES["get"]} gets, {RATES["put"]} puts and {RATES["batch"]} batches of
        {BATCH_KEYS} puts a second, on random keys. A latency counts from the time at which the call was due."""
    context = multiprocessing.get_context("spawn")
    with (
        launched() as ours,
        postgres_store(0, sockets=True, settings=POSTGRES_SETTINGS) as postgres,
        ProcessPoolExecutor(CAPACITY_CALLERS, context, context.Barrier(CAPACITY_CALLERS).wait) as pool,
    ):
        for store in (postgres, ours):
            load(store, keys)
        list(pool.map(key, range(CAPACITY_CALLERS)))  # starts all processes, and imports this module there
        before = ours.background_jobs()
        sides = effort.turns(turn, [ours, postgres])
        jobs = ours.background_jobs() - before
    rows = defaultdict(list)
    for turns in sides:
        for title in turns[0]:
            rows[title].append([figures[title] for figures in turns])
    capacity = rows.pop("capacity")
    yield cost_comparison(["PostgreSQL"], rows)
    yield comparison("calls per second", ["PostgreSQL"], {f"{CAPACITY_CALLERS} callers without pauses": capacity})
    yield f"In all turns, shardkv ran {jobs['flushes']:,} flushes and {jobs['compactions']:,} compactions."
