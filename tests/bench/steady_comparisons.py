"""The short comparisons of `tests.bench.steady`. Each takes how long to measure one side, and yields its `Figure`s."""

import itertools
import os
import random
import statistics
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from typing import NamedTuple

import psutil

from shardkv import Admin
from shardkv.cli.loadgen.cpu import cpu_s
from shardkv.topology.tokens import hash_token
from tests.bench.replica_worlds import TIMEOUT_S, cluster, nodes_cpu_s, scratch
from tests.bench.report import LESS, RATE, WITHIN
from tests.bench.steady_loader import WAYS, loader
from tests.bench.steady_workloads import following
from tests.worlds.cluster import ClusterWorld
from tests.worlds.releases import release
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import WiredCluster

RELEASE = "5da0e0c8"
"""Version 0.3.0."""
CALLS_MIN = 15
"""A median is of at least this many calls, however long they take."""


class Figure(NamedTuple):
    """A result. With `against`, the target is for the ratio of the two."""

    title: str
    kind: str
    target: float | None
    value: float
    against: float | None = None

    @property
    def ratio(self):
        return self.value if self.against is None else self.value / self.against


def median_ms(call, seconds, *, pause_s=0.0):
    times, end = [], time.perf_counter() + seconds
    while (started_at := time.perf_counter()) < end or len(times) < CALLS_MIN:
        call()
        times.append(time.perf_counter() - started_at)
        if pause_s:
            time.sleep(random.uniform(0, 2 * pause_s))  # so that it does not keep step with the groups
    return 1000 * statistics.median(times)


def idle(seconds):
    with cluster(replicas=1, nodes=1) as (world, _), world.client(timeout=TIMEOUT_S) as db:
        keys = [b"session:%08d" % number for number in range(150_000)]
        db.batch_put(keys, [b"x"] * len(keys), ttl=[random.uniform(1, 600) for _ in keys])
        with following(world):
            time.sleep(seconds)
            before_s = nodes_cpu_s(world)
            time.sleep(3 * seconds)
            share = (nodes_cpu_s(world) - before_s) / (3 * seconds)
    yield Figure("idle node, 150,000 expiring keys and follow, % of a core", WITHIN, 10, 100 * share)


def head(seconds):
    queues = [b"queue:%02d:" % number for number in range(12)]
    with cluster(replicas=1, nodes=1, shards=4) as (world, _), world.client(timeout=TIMEOUT_S) as db:
        db.put_many({queue + b"%d" % number: b"job" for queue in queues for number in range(900_000, 900_020)})
        prefixes = itertools.cycle(queues)

        def read_head():
            [_] = db.scan(prefix=next(prefixes), limit=1)

        before = median_ms(read_head, seconds)
        for queue in queues:
            keys = [queue + b"%06d" % number for number in range(15_000)]
            db.put_many(dict.fromkeys(keys, b"job"))
            db.delete_many(keys)
        after = median_ms(read_head, seconds)
    yield Figure("head of a queue after 15,000 deletes, and before, ms", LESS, 2, after, before)


def bulk(seconds):
    for way in WAYS:
        with cluster(shards=12) as (world, _), world.client(timeout=TIMEOUT_S, direct=way in WAYS[:2]) as db:
            keys, times = (b"cart:%d" % number for number in itertools.count()), []

            def put(db=db, keys=keys):
                db.put(next(keys), b"x")

            for writers in (1, 32):
                with loader(world.address, way=way, writers=writers, rows=1000 if way == "redis" else 10_000):
                    median_ms(put, seconds / 2)  # past the loader's start, and the first put on each node
                    times.append(median_ms(put, seconds, pause_s=0.01))
        yield Figure(f"put beside 32 bulk writers ({way}), and beside one, ms", LESS, 3, times[1], times[0])


def _key_in(shard):
    tags = (b"{%d}" % number for number in itertools.count())
    return next(tag for tag in tags if shard.start <= hash_token(tag) < (shard.stop or 2**64))


@contextmanager
def _repeating(call):
    stop = threading.Event()

    def repeat():
        while not stop.wait(0.1):
            call()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def link(seconds):
    with scratch() as directory:
        world = WiredCluster(directory, partition="hash", nodes=6, routers=1, config="")
        try:
            world.start()
            with Admin(world.addresses, timeout=TIMEOUT_S) as admin:
                admin.create_keyspace("replicated", replicas=3, shards=48)
                admin.wait_ready(timeout=TIMEOUT_S)
                shards = admin.shards("replicated")
            elsewhere = [_key_in(each) for each in shards if all(copy.node != "node-6" for copy in each.replicas)]
            everywhere = dict.fromkeys([_key_in(each) for each in shards if each.node != "node-6"], b"x")
            keys = itertools.cycle(elsewhere)
            with (
                world.client(keyspace="replicated", timeout=TIMEOUT_S) as db,
                _repeating(lambda: db.put_many(everywhere)),
            ):
                before = median_ms(lambda: db.put(next(keys), b"x"), seconds, pause_s=0.01)
                world.wires.do(lambda: world.proxies["node-6"].delay(0.15))
                time.sleep(seconds)
                after = median_ms(lambda: db.put(next(keys), b"x"), seconds, pause_s=0.01)
        finally:
            world.close()
    yield Figure("put to other shards beside a link of 300 ms, and before, ms", LESS, 1.5, after, before)


@contextmanager
def _cluster_of(python, replicas):
    """Yield a cluster that this interpreter runs, and today's client for it."""
    with scratch() as directory:
        world = ClusterWorld(directory)
        options = [f"--port={world.port}", f"--data-dir={world.data_dir}", "--nodes=3", f"--replicas={replicas}"]
        command = [python, "-m", "shardkv", "cluster", "up", *options]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as launcher:
            try:
                assert any(b"is ready" in line for line in launcher.stdout), "The cluster did not start."
                with world.client(timeout=TIMEOUT_S) as db:
                    yield world, db
            finally:
                launcher.terminate()
                launcher.communicate()


def _written_bytes(world):
    """Return what the nodes and their workers have written to storage, once their background work has ended."""
    nodes = [psutil.Process(record["pid"]) for record in world.records().values() if record["role"] == "node"]

    def is_quiet():
        before_s = sum(cpu_s(node.pid) for node in nodes)
        time.sleep(0.5)
        return sum(cpu_s(node.pid) for node in nodes) - before_s < 0.05

    until(is_quiet, timeout_s=TIMEOUT_S)
    return sum(each.io_counters().write_bytes for node in nodes for each in (node, *node.children(recursive=True)))


def _bulk_load(python, *, batches=30, batch_rows=10_000, value_bytes=500):
    """Load a new cluster. Returns the rows per second, and the bytes written per byte of a replica."""
    rows = [{os.urandom(16): os.urandom(value_bytes) for _ in range(batch_rows)} for _ in range(batches)]
    with _cluster_of(python, 3) as (world, db):
        before, started_at = _written_bytes(world), time.perf_counter()
        for batch in rows:
            db.put_many(batch)
        rate = batches * batch_rows / (time.perf_counter() - started_at)
        return rate, (_written_bytes(world) - before) / (3 * batches * batch_rows * (16 + value_bytes))


def against_release(seconds, *, turns=30):
    old = release(RELEASE)
    if not any(old.source.rglob("*merger*.so")):
        subprocess.run([old.python, "hatch_build.py"], cwd=old.source, check=True, stdout=sys.stderr)
    with _cluster_of(sys.executable, 3) as (_, ours), _cluster_of(old.python, 3) as (_, theirs):
        puts = [
            [median_ms(lambda db=db: db.put("k", "v"), seconds / turns) for db in (ours, theirs)] for _ in range(turns)
        ]
    yield Figure("lone put, and in 0.3.0, ms", LESS, 1.1, *map(statistics.median, zip(*puts, strict=True)))

    # One cluster at a time: an idle one would compact during the turn of the other.
    loads = {sys.executable: [], old.python: []}
    for python in (sys.executable, old.python, old.python, sys.executable):
        loads[python].append(_bulk_load(python))
    rates = [statistics.mean(rate for rate, _ in own) for own in loads.values()]
    yield Figure("bulk load, and in 0.3.0, rows/s", RATE, 0.9, *rates)
    written = [statistics.mean(share for _, share in own) for own in loads.values()]
    if all(written):  # a file system in memory counts nothing
        yield Figure("bytes written per byte of a replica, and in 0.3.0", LESS, 1.1, *written)


COMPARISONS = {"idle": idle, "head": head, "bulk": bulk, "link": link, "release": against_release}
