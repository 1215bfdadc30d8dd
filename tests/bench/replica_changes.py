"""What callers notice of handovers, moves and splits, and how fast an empty node is refilled."""

import itertools
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from shardkv import Client
from tests.bench.figures import Effort, comparison, spread, table
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, cluster
from tests.bench.stores import networked
from tests.worlds.waiting import until

CHANGES = 8
REFILL_MEGABYTES = 500
WARM_UP_CALLS = 40


@contextmanager
def calling(address, pause_s=0.0):
    """Put and get in turns during the block. Yields a list of the seconds of each call."""
    calls, stop = [], threading.Event()

    def work():
        with Client(address, timeout=TIMEOUT_S) as db:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                key, started = random.choice(KEYS), time.monotonic()
                db.put(key, VALUE) if number % 2 else db.get(key)
                calls.append(time.monotonic() - started)
                if pause_s:
                    time.sleep(pause_s)

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        try:
            until(lambda: len(calls) > WARM_UP_CALLS or worker.done())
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


def pauses(effort: Effort) -> Iterator[str]:
    changes = {"handover to another replica": _hand_over, "move": _move, "split or merge": _split_or_merge}
    runs, rows = effort.scaled(CHANGES), []
    yield f"""One caller uses a small shard without a break, on four nodes with three replicas, TLS and a login. Each
        change runs {runs} times."""
    with networked(shards=1) as store, Client(store.address, timeout=TIMEOUT_S) as db:
        db.put_many(dict.fromkeys(KEYS, VALUE))
        for title, change in changes.items():
            slowest_ms = []
            for _ in range(runs):
                with calling(store.address) as calls_s:
                    job = store.admin.wait_job(change(store.admin, store.admin.shards()).id, timeout=TIMEOUT_S)
                    assert job.state == "done", job.problem
                slowest_ms.append(1000 * max(calls_s))
            rows.append([title, spread(slowest_ms)])
    yield table(["change", "slowest call, ms"], rows)


def _wipe(world, node):
    """Return when the node has registered with an empty directory."""
    world.kill(node, number=signal.SIGSTOP)
    shutil.rmtree(world.data_dir / node)
    world.kill(node)
    until((world.data_dir / node / "replication").exists)


def _is_in_sync(admin):
    return all(each.in_sync for shard in admin.shards() for each in shard.replicas)


def copy_s(source, target):
    started = time.monotonic()
    subprocess.run(["cp", "-r", "--reflink=never", source, target], check=True)
    subprocess.run(["sync", target, *target.rglob("*")], check=True)
    seconds = time.monotonic() - started
    shutil.rmtree(target)
    return seconds


def refill(effort: Effort) -> Iterator[str]:
    def refill_s() -> float:
        admin.wait_ready(timeout=TIMEOUT_S)
        _wipe(world, "node-1")
        started = time.monotonic()
        until(lambda: not _is_in_sync(admin))
        until(lambda: _is_in_sync(admin), timeout_s=TIMEOUT_S)
        return time.monotonic() - started

    def cp_s() -> float:
        return copy_s(world.data_dir / "node-2/store/tables", world.directory / "copy")

    megabytes = effort.scaled(REFILL_MEGABYTES, least=20)
    yield f"One of three nodes loses its disk, and fetches {megabytes:,} MB over Unix sockets, without a rate limit."
    with cluster(replicas=1) as (world, admin), world.client(timeout=TIMEOUT_S) as db:
        for _ in range(megabytes):
            db.put_many({random.randbytes(16): random.randbytes(9984) for _ in range(100)})
        admin.compact()
        admin.change_settings(refill_bytes_s=0)
        admin.wait_job(admin.set_replicas("default", 3).id)  # quicker than writing each row three times
        rates = effort.turns(lambda seconds: megabytes / seconds(), [refill_s, cp_s])
    yield comparison("MB/s", ["`cp` with fsync"], {"refill": rates})
