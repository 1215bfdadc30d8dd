"""A replicated cluster with rows, load on it, and what operators do to it."""

import shutil
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import msgspec

from shardkv import Admin
from shardkv.launcher.readiness import ask
from shardkv.metrics import ProcessMetrics
from shardkv.wire.messages import Op
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.waiting import until

ROWS = {b"row:%d" % number: b"%d" % number * 20 for number in range(500)}
CONFIG = "[launcher]\nrestart_most_ms = 1000\n[router]\npark_ms = %d\n"
CLOCK_AHEAD = """
import os, sys, time
if "node-3" in sys.orig_argv:
    real, flag = time.time_ns, os.path.join(os.path.dirname(__file__), "ahead")
    time.time_ns = lambda: real() + 3600 * 10**9 * os.path.exists(flag)
"""


@contextmanager
def filled(directory, *, nodes=3, replicas=3, park_ms=30_000):
    options = ("--nodes", str(nodes), "--replicas", str(replicas), "--shards", "6")
    with (
        cluster_world(directory, *options, config=CONFIG % park_ms) as world,
        Admin(world.address, timeout=45) as admin,
    ):
        admin.wait_ready()
        with world.client(timeout=30) as db:
            db.put_many(ROWS)
        yield world, admin
        with world.client(timeout=30) as db:
            assert dict(db.scan(prefix="row:")) == ROWS


@contextmanager
def working(world):
    """Increment counters and scan during the block. Any error or wrong result fails the test."""
    stop = threading.Event()

    def work():
        with world.client(timeout=30) as db:
            count = 0
            while not stop.wait(0.05):
                count += 1
                assert [db.incr(f"counter:{number}") for number in range(8)] == [count] * 8
                assert dict(db.scan(prefix="row:")) == ROWS
            return count

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        assert worker.result() > 0


def wipe(world, *names):
    until(lambda: "Try this" in world.output)  # a launcher that is still starting gives up if no node can run
    world.kill(*names, number=signal.SIGSTOP)
    for name in names:
        shutil.rmtree(world.data_dir / name)
    world.kill(*names)


def finish(admin, job):
    job = admin.wait_job(job.id)
    assert job.state == "done", job.problem
    return job


def in_sync(admin):
    return Counter(each.node for shard in admin.shards() for each in shard.replicas if each.in_sync)


def leased_reads(world):
    """Return the number of reads that leases have served on the nodes of a `WiredCluster`, since their starts."""
    answers = [ask(world.proxies[node].address, Op.METRICS, None, timeout_s=30) for node in world.nodes]
    return sum(msgspec.msgpack.decode(each, type=ProcessMetrics).details.get("leased_reads", 0) for each in answers)


def command(world, *arguments):
    return subprocess.run(shardkv(*arguments, "--router", world.address), capture_output=True, text=True, check=False)
