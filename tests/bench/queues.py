"""Queues, against a Redis list with LMOVE and LREM, and PostgreSQL with SKIP LOCKED.

    python -m tests.bench.queues [--scale 1] [PART...]

Each has one copy, and syncs every write. Payloads have 100 bytes. A worker is a process that takes jobs, and then
finishes them. Contenders take turns. `--scale` multiplies the number of jobs.
"""

import multiprocessing
import statistics
import time
from contextlib import ExitStack

from shardkv import Client, Queue
from tests.bench import cluster_servers, postgres
from tests.bench.replica_worlds import TIMEOUT_S, cluster, nodes_cpu_s, scratch, show
from tests.bench.report import LESS, RATE, WITHIN
from tests.bench.runner import run_parts

ROUNDS = 3
WORKS = [(1, 1, 1000, 0.45), (8, 1, 3000, 0.35), (1, 50, 15_000, 0.75), (8, 50, 30_000, 0.7)]
"""Workers, jobs at a time, jobs, and the target against Redis."""
BACKLOG = 1_000_000
TAKES = 200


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


class OurQueueInOneWrite(OurQueue):
    """It finishes jobs in the write that takes the next ones."""

    _held = ()

    def work(self, count):
        self._held = self._queue.take_many(count, finish=self._held)
        return [job.payload for job in self._held]


class RedisList:
    def __init__(self, port):
        import redis

        self._db = redis.Redis(port=port)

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


def _jobs_per_s(kind, address, workers, count, total):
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


def peers(scale):
    """Jobs per second of 1 and 8 workers, one job and 50 at a time."""
    with ExitStack() as servers:
        world, _ = servers.enter_context(cluster(replicas=1))
        redis = servers.enter_context(cluster_servers.redis(servers.enter_context(scratch()) / "redis", "always"))
        contenders = [(OurQueue, world.address), (OurQueueInOneWrite, world.address)]
        contenders += [(RedisList, redis.server.port)]
        if postgres.programs():
            contenders.append((PostgresTable, servers.enter_context(postgres.postgres(standbys=0))))
        else:
            print("PostgreSQL is skipped: install the Debian package postgresql.")
        for workers, count, jobs, target in WORKS:
            total = max(1, round(jobs * scale))
            rounds = [[_jobs_per_s(*each, workers, count, total) for each in contenders] for _ in range(ROUNDS)]
            ours, combined, theirs, *others = zip(*rounds, strict=True)
            show(f"{workers} workers, {count} at a time: jobs/s against Redis", RATE, target, ours, theirs)
            show("  with take(finish=...)", RATE, target, combined, theirs)
            for other in others:
                show("  against PostgreSQL", RATE, None, ours, other)


def _take_ms(db, name):
    """Return the median time of a take."""
    queue, times = db.queue(name), []
    for payload in _payloads(TAKES):
        queue.put(payload)
        started_at = time.perf_counter()
        job = queue.take()
        times.append(time.perf_counter() - started_at)
        job.finish()
    return 1000 * statistics.median(times)


def backlog(scale):
    """A take with a million jobs waiting or delayed, against a take of the only job."""
    with cluster(replicas=1) as (world, _), world.client(timeout=TIMEOUT_S) as db:
        payloads = _payloads(round(BACKLOG * scale))
        for name, delay in ("waiting", 0), ("delayed", 86400):
            db.queue(name).put_many(payloads, delay=delay)
            rounds = [[_take_ms(db, name), _take_ms(db, f"empty {name}")] for _ in range(ROUNDS)]
            show(f"{len(payloads):,} jobs {name}: ms of a take against none", LESS, 1.5, *zip(*rounds, strict=True))


def _wait_for_jobs(address, results):
    queue = Client(address, timeout=TIMEOUT_S).queue("idle")
    results.put(queue.take(wait=0.2))
    while job := queue.take(wait=None):
        waited_s = time.monotonic() - job.payload
        job.finish()
        results.put(waited_s)


def idle(scale):
    """Sleeping workers: the time from the start of a put until one has the job, and their cost."""
    with cluster(replicas=1) as (world, _), world.client(timeout=TIMEOUT_S) as db:
        results, processes = multiprocessing.Queue(), []
        try:
            for workers in 1, 32:
                while len(processes) < workers:
                    processes.append(multiprocessing.Process(target=_wait_for_jobs, args=(world.address, results)))
                    processes[-1].start()
                    results.get(timeout=TIMEOUT_S)
                waits_ms, cpu_before_s = [], nodes_cpu_s(world)
                for _ in range(count := max(1, round(100 * scale))):
                    db.queue("idle").put(time.monotonic())
                    waits_ms.append(1000 * results.get(timeout=TIMEOUT_S))
                    time.sleep(0.03)
                cpu_ms = 1000 * (nodes_cpu_s(world) - cpu_before_s) / count
                show(f"{workers} idle workers: ms from a put to its take", WITHIN, None, [statistics.median(waits_ms)])
                show("  ms of the nodes' CPU for each job", WITHIN, None, [cpu_ms])
        finally:
            for process in processes:
                process.kill()


def _job_cpu_ms(world, queues):
    """Return the CPU time of the worker and the nodes for a job in the last of these queues."""
    Queue.take_any(queues, wait=2)  # starts the watch
    queues[-1].put_many(_payloads(TAKES))
    before_s = time.process_time() + nodes_cpu_s(world)
    for _ in range(TAKES):
        Queue.take_any(queues, wait=TIMEOUT_S)[0].finish()
    return 1000 * (time.process_time() + nodes_cpu_s(world) - before_s) / TAKES


def empty(scale):
    """The CPU time of a job beside 1,000 empty queues, against three."""
    with cluster(replicas=1) as (world, _):

        def measure(count):
            with world.client(timeout=TIMEOUT_S) as db:
                return _job_cpu_ms(world, [db.queue(f"{count}-{number}") for number in range(count + 1)])

        rounds = [[measure(1000), measure(3)] for _ in range(ROUNDS)]
        show("ms of CPU for a job beside 1,000 empty queues, against 3", LESS, 1.5, *zip(*rounds, strict=True))


PARTS = {part.__name__: part for part in (peers, backlog, idle, empty)}


if __name__ == "__main__":
    run_parts(__doc__, PARTS)
