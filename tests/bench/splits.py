"""What writers notice of splits during a bulk load, at the default settings.

    python -m tests.bench.splits [--scale 1] [PART...]

A loader sends batches of 2,000 random keys with values of 500 bytes, without a pause. Beside it, a caller puts single
keys into the shard that is being split. The splits start after 400 MB, so flushes and compactions are running.
After each split, the caller continues for as long again, which shows what the load and the machine cost without one.
"""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from shardkv import Admin
from shardkv.topology.tokens import hash_token
from tests.bench.replica_worlds import TIMEOUT_S, scratch, show
from tests.bench.report import WITHIN
from tests.bench.runner import run_parts
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

BATCH_ROWS = 2000
VALUE_BYTES = 500
FIRST_BYTES = 400 * 10**6
SPLITS = 10
AFTER_S = 0.5
"""A put that waited for the split ends after its job."""


def _random_key():
    return b"user:" + random.randbytes(8).hex().encode()


@contextmanager
def _repeating(world, call):
    """Repeat a call during the block. Yields a list of the duration of each."""
    durations, stop = [], threading.Event()

    def work():
        with world.client(timeout=TIMEOUT_S) as db:
            while not stop.is_set():
                started = time.monotonic()
                call(db)
                durations.append(time.monotonic() - started)

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        try:
            yield durations
        finally:
            stop.set()
        worker.result()


def _key_in(shard):
    while True:
        key = _random_key()
        token = key if isinstance(shard.start, bytes) else hash_token(key)
        if shard.start <= token and (shard.stop is None or token < shard.stop):
            return key


def _split(world, admin):
    """Split the largest shard. Returns the longest put to it during the split and after it, and the time of its job."""
    shard = max(admin.shards(), key=lambda each: each.bytes or 0)
    key, started = _key_in(shard), time.monotonic()
    with _repeating(world, lambda db: (db.put(key, b"v"), time.sleep(0.002))) as puts:
        job = admin.wait_job(admin.split_shard(shard.id).id, timeout=10 * TIMEOUT_S)
        took_s = time.monotonic() - started
        assert job.state == "done", job.problem
        time.sleep(AFTER_S)
        ended = len(puts)
        until(lambda: len(puts) > ended, timeout_s=TIMEOUT_S)
        during = len(puts)
        time.sleep(took_s + AFTER_S)
    return max(puts[:during]), max(puts[during:], default=0), took_s


def _measure(title, scale, splits, *options):
    values = [random.randbytes(VALUE_BYTES) for _ in range(BATCH_ROWS)]
    with (
        scratch() as directory,
        cluster_world(directory, *options, config="") as world,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
    ):
        admin.wait_ready(timeout=TIMEOUT_S)
        admin.change_settings(auto_split=False)
        with _repeating(world, lambda db: db.batch_put([_random_key() for _ in values], values)) as batches:
            until(lambda: len(batches) * BATCH_ROWS * VALUE_BYTES >= scale * FIRST_BYTES, timeout_s=10 * TIMEOUT_S)
            first, started = len(batches), time.monotonic()
            results = [_split(world, admin) for _ in range(max(1, round(scale * splits)))]
            puts_s, usual_s, splits_s = zip(*results, strict=True)
            rate = (len(batches) - first) * BATCH_ROWS * VALUE_BYTES / 10**6 / (time.monotonic() - started)
        aborts = sum(path.read_text().count("change_aborted") for path in world.data_dir.glob("logs/node-*.log"))
    show(f"{title}: longest put in {len(puts_s)} splits, s", WITHIN, 1, [max(puts_s)])
    show("  median of the splits", WITHIN, None, puts_s)
    show("  longest put between the splits, s", WITHIN, None, [max(usual_s)])
    show("  median of those periods", WITHIN, None, usual_s)
    show("  aborted attempts", WITHIN, None, [aborts])
    show("  time of a split, s", WITHIN, None, splits_s)
    show("  load, MB/s", WITHIN, None, [rate])
    show("  load average of the machine", WITHIN, None, [os.getloadavg()[0]])


def many(scale):
    """One node with 128 hash shards."""
    _measure("128 hash shards", scale, SPLITS, "--nodes", "1", "--shards", "128")


def one(scale):
    """One hash shard takes the whole load."""
    _measure("one hash shard", scale, 1, "--nodes", "1", "--shards", "1")


def ranges(scale):
    """A range keyspace that starts with one shard."""
    _measure("one range shard", scale, 3, "--nodes", "1", "--shards", "1", "--partition", "range")


def replicas(scale):
    """Three replicas of four hash shards, and half the data."""
    _measure("three replicas", scale / 2, 4, "--nodes", "3", "--replicas", "3", "--shards", "4")


if __name__ == "__main__":
    run_parts(__doc__, {part.__name__: part for part in (many, one, ranges, replicas)})
