"""The parts of `replicas.py` that measure what callers notice of handovers, moves, splits and refills."""

import itertools
import math
import random
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, cluster, show
from tests.bench.report import RATE, WITHIN
from tests.worlds.waiting import until

CHANGES = 15
REFILL_BYTES = 10**9
LOAD_S = 3
BURST = 20
"""Calls between two pauses of a caller at half load."""


@contextmanager
def calling(world, pause_s=0.0):
    """Put and get in turns during the block. Yields a list of the start and end of each call."""
    calls, stop = [], threading.Event()

    def work():
        with world.client(timeout=TIMEOUT_S) as db:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                key, started = random.choice(KEYS), time.monotonic()
                db.put(key, VALUE) if number % 2 else db.get(key)
                calls.append((started, time.monotonic()))
                if pause_s and number % BURST == 0:
                    time.sleep(pause_s)

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        try:
            until(lambda: len(calls) > BURST or worker.done())
            calls.clear()
            yield calls
        finally:
            stop.set()
        worker.result()


def _hand_over(admin, shards):
    return admin.move_shard(shards[0].id, next(each.node for each in shards[0].replicas if each.node != shards[0].node))


def _move(admin, shards):
    (free,) = {node.name for node in admin.nodes()} - {each.node for each in shards[0].replicas}
    return admin.move_shard(shards[0].id, free)


def _split_or_merge(admin, shards):
    return admin.split_shard(shards[0].id) if len(shards) == 1 else admin.merge_shards(shards[0].id, shards[1].id)


def pauses(scale):
    """The slowest call during each change of a shard that one caller uses without a break."""
    with cluster(nodes=4, shards=1) as (world, admin):
        with world.client(timeout=TIMEOUT_S) as db:
            db.put_many(dict.fromkeys(KEYS, VALUE))
        for name, change in {"handover": _hand_over, "move": _move, "split or merge": _split_or_merge}.items():
            slowest = []
            for _ in range(math.ceil(scale * CHANGES)):
                with calling(world) as calls:
                    job = admin.wait_job(change(admin, admin.shards()).id, timeout=TIMEOUT_S)
                    assert job.state == "done", job.problem
                slowest.append(1000 * max(end - start for start, end in calls))
            show(f"{name}: longest of {len(slowest)} pauses, ms", WITHIN, 100, [max(slowest)])
            show("  median", WITHIN, None, slowest)


def _wipe(world, node):
    """Return when the node has registered with an empty directory."""
    world.kill(node, number=signal.SIGSTOP)
    shutil.rmtree(world.data_dir / node)
    world.kill(node)
    until((world.data_dir / node / "replication").exists)


def _is_in_sync(admin):
    return all(each.in_sync for shard in admin.shards() for each in shard.replicas)


def _copy_s(source, target):
    started = time.monotonic()
    subprocess.run(["cp", "-r", "--reflink=never", source, target], check=True)
    subprocess.run(["sync", target, *target.rglob("*")], check=True)
    seconds = time.monotonic() - started
    shutil.rmtree(target)
    return seconds


def _calls_per_s(world, pause_s, seconds):
    with calling(world, pause_s) as calls:
        time.sleep(seconds)
    return len(calls) / (calls[-1][1] - calls[0][0])


def refill(scale):
    """A wiped node fetches 1 GB: without a limit, then at the default rate while a caller works half of the time."""
    megabytes = int(scale * REFILL_BYTES) // 10**6
    with cluster(replicas=1) as (world, admin):
        with world.client(timeout=TIMEOUT_S) as db:
            for _ in range(megabytes):
                db.put_many({random.randbytes(16): random.randbytes(9984) for _ in range(100)})
        admin.compact()
        default_rate = admin.settings().refill_bytes_s
        admin.change_settings(refill_bytes_s=0)
        admin.wait_job(admin.set_replicas("default", 3).id)  # quicker than writing each row three times
        admin.wait_ready(timeout=TIMEOUT_S)
        copy_s = _copy_s(world.data_dir / "node-1" / "store", world.directory / "copy")
        _wipe(world, "node-1")
        started = time.monotonic()
        until(lambda: not _is_in_sync(admin))
        until(lambda: _is_in_sync(admin), timeout_s=TIMEOUT_S)
        rate = megabytes / (time.monotonic() - started)
        show(f"refill of {megabytes} MB: MB/s against cp with fsync", RATE, 0.5, [rate], [megabytes / copy_s])

        admin.change_settings(refill_bytes_s=default_rate)
        admin.wait_ready(timeout=TIMEOUT_S)
        pause_s = BURST / _calls_per_s(world, 0, scale * LOAD_S)
        before = _calls_per_s(world, pause_s, scale * LOAD_S)
        _wipe(world, "node-2")
        during = _calls_per_s(world, pause_s, 0.8 * scale * REFILL_BYTES / default_rate)
        show("caller at half load: calls/s in a refill against before", RATE, 0.8, [during], [before])
