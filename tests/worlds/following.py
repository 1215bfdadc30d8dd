"""A continuous backup that runs beside a test, and restores from it."""

import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from shardkv.backup.times import format_time
from tests.shardkv.backup.world import contents
from tests.worlds.waiting import until


@contextmanager
def following(world, location, **options):
    """Yield a function that returns the time of a moment stored after its call. Its `reports` has all others."""
    moments, stop = queue.SimpleQueue(), threading.Event()

    def report(progress):
        moments.put(progress.stored_ms) if progress.stored_ms else moment.reports.append(progress)

    def moment():
        now_ms, stored_ms = time.time() * 1000, 0
        while stored_ms <= now_ms + 100:  # a barrier may start before the call, and be timed after it
            until(lambda: not moments.empty() or (running.done() and running.result()), timeout_s=60)
            stored_ms = moments.get()
        return format_time(stored_ms)

    moment.reports = []
    with ThreadPoolExecutor(1) as thread:
        options = {"every": 0.2, "stop": stop, "on_progress": report} | options
        running = thread.submit(world.admin.follow_backup, location, **options)
        try:
            moment()
            yield moment
        finally:
            stop.set()
            running.result()


def restored(world, location, at, keyspace="default"):
    result = world.admin.restore_backup(location, at=at, keyspace=keyspace, as_name="copy", replace=True)
    assert format_time(result.taken_ms) == at
    return contents(world, "copy")
