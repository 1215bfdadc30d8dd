"""Queues, against a Redis list with LMOVE and LREM, and PostgreSQL with SKIP LOCKED."""

import multiprocessing
import time
from collections.abc import Iterator
from functools import partial

from shardkv import Client
from tests.bench.figures import Effort, comparison
from tests.bench.postgres import postgres_store
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import launched, networked, redis_store

WORKS = [(1, 1, 400), (8, 1, 1200), (8, 50, 12_000)]
"""Workers, jobs at a time, and jobs in a turn."""


def _payloads(count):
    return [b"%0100d" % number for number in range(count)]


class OurQueue:
    def __init__(self, address):
        self._queue = Client(address, timeout=TIMEOUT_S).queue("jobs")

    def fill(self, payloads):
        self._queue.put_many(payloads)

    def work(self, count):
        jobs = self._queue.take_many(count)
        self._queue.finish_many(jobs)
        return [job.payload for job in jobs]


class RedisList:
    def __init__(self, address):
        import redis

        self._db = redis.Redis.from_url(address)

    def fill(self, payloads):
        self._db.rpush("jobs", *payloads)

    def work(self, count):
        pipe = self._db.pipeline(transaction=False)
        for _ in range(count):
            pipe.lmove("jobs", "taken")
        jobs = [job for job in pipe.execute() if job]
        for job in jobs:
            pipe.lrem("taken", 1, job)
        pipe.execute()
        return jobs


class PostgresTable:
    """Like the others, it commits the take and the finish separately."""

    def __init__(self, address):
        import psycopg

        self._db = psycopg.connect(address, autocommit=True)
        self._db.execute("SET default_transaction_isolation = 'read committed'")

    def fill(self, payloads):
        self._db.execute("DROP TABLE IF EXISTS jobs")
        self._db.execute("CREATE TABLE jobs (id bigserial PRIMARY KEY, due timestamptz DEFAULT now(), payload bytea)")
        self._db.execute("CREATE INDEX ON jobs (due, id)")
        self._db.execute("INSERT INTO jobs (payload) SELECT unnest(%b::bytea[])", (payloads,))
        self._db.execute("ANALYZE jobs")

    def work(self, count):
        first = f"SELECT id FROM jobs WHERE due <= now() ORDER BY due, id LIMIT {count} FOR UPDATE SKIP LOCKED"
        take = f"UPDATE jobs SET due = now() + '30 s' WHERE id = ANY(ARRAY({first})) RETURNING id, payload"
        rows = self._db.execute(take).fetchall()
        self._db.execute("DELETE FROM jobs WHERE id = ANY(%s::bigint[])", ([id for id, _ in rows],))
        return [payload for _, payload in rows]


def _drain(kind, address, count, start, results):
    worker, taken = kind(address), []
    for _ in range(10):  # connections and routes
        worker.work(count)
    start.wait()  # until all are connected
    start.wait()  # until the queue is filled
    while jobs := worker.work(count):
        taken += jobs
    results.put((time.monotonic(), taken))


def _jobs_per_s(workers, count, total, side):
    kind, address = side
    payloads, filler = _payloads(total), kind(address)
    if kind is PostgresTable:
        filler.fill([])
    start, results = multiprocessing.Barrier(workers + 1), multiprocessing.Queue()
    processes = [
        multiprocessing.Process(target=_drain, args=(kind, address, count, start, results), daemon=True)
        for _ in range(workers)
    ]
    for process in processes:
        process.start()
    start.wait(TIMEOUT_S)
    filler.fill(payloads)
    started_at = time.monotonic()
    start.wait()
    found = [results.get(timeout=TIMEOUT_S) for _ in processes]
    for process in processes:
        process.join()
    assert sorted(job for _, taken in found for job in taken) == payloads
    return total / (max(ended_at for ended_at, _ in found) - started_at)


def _rows(effort, *sides):
    return {
        f"{workers}, {count}": effort.turns(partial(_jobs_per_s, workers, count, effort.scaled(jobs)), sides)
        for workers, count, jobs in WORKS
    }


def peers(effort: Effort) -> Iterator[str]:
    yield """A worker is a process that takes jobs of 100 bytes, and finishes them in a second write. PostgreSQL uses
        `SKIP LOCKED`. Redis uses a list, which has no leases or delays. Jobs per second, with one copy and Unix
        sockets:"""
    with launched() as ours, postgres_store(0, sockets=True) as postgres, redis_store(sockets=True) as redis:
        rows = _rows(effort, (OurQueue, ours.address), (PostgresTable, postgres.address), (RedisList, redis.address))
    yield comparison("workers, jobs at a time", ["PostgreSQL", "Redis"], rows)
    yield "With [three replicas, TLS and a login](#three-replicas-tls-and-a-login) in both stores:"
    with networked() as ours, postgres_store(secure=True) as postgres:
        rows = _rows(effort, (OurQueue, ours.address), (PostgresTable, postgres.address))
    yield comparison("workers, jobs at a time", ["PostgreSQL"], rows)
