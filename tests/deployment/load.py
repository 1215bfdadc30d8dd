"""Writes that continue while a test changes the cluster."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

from shardkv.errors import DeadlineExceeded, OutcomeUnknown, UnavailableError
from tests.worlds.waiting import until

BATCH = 50


@contextlib.contextmanager
def checked_load(db):
    """Write new keys to all shards, and check at the end that none is lost. Yields a function that awaits progress."""
    acknowledged, stop = {}, threading.Event()

    def write():
        for batch in itertools.count():
            rows = {b"%d/%d" % (batch, row): b"%d" % (batch * row) for row in range(BATCH)}
            with contextlib.suppress(UnavailableError, OutcomeUnknown, DeadlineExceeded):
                db.put_many(rows)
                acknowledged.update(rows)
            if stop.wait(0.2):
                return

    def progress():
        goal = len(acknowledged) + 3 * BATCH
        until(lambda: len(acknowledged) >= goal or (writer.done() and writer.result()), timeout_s=90, what="writes")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            progress()
            yield progress
            progress()
        finally:
            stop.set()
    assert not acknowledged.items() - dict(db.scan()).items()
    print(f"{len(acknowledged)} acknowledged writes are intact")
