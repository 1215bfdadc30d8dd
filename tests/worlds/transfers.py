"""Transfers between accounts during a test: every consistent view of them has the same total."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.worlds.waiting import until

ACCOUNTS = [f"account:{number}" for number in range(12)]


@contextmanager
def transfers(db):
    """Move money between the accounts, whose total is 0."""

    def transfer(tx, source, target):
        tx.add(source, -7)
        tx.add(target, 7)

    def work(rng):
        while not stop.is_set():
            db.transact(transfer, *rng.sample(ACCOUNTS, 2), timeout=60)

    stop = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        running = [pool.submit(work, random.Random(seed)) for seed in range(2)]
        try:
            until(lambda: db.count(prefix="account:") == len(ACCOUNTS))
            yield
        finally:
            stop.set()
            for each in running:
                each.result()
