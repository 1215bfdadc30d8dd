"""Prints the p99, in ms, of 25,000 puts and gets a second on a store that compacts without pause.

    python compacting_tail.py DIRECTORY

This file imports no other tests, so that an earlier release can run it too. See `last_release.py`.
"""

import random
import sys
import threading
import time

from shardkv_node.engine import Engine

ROWS, CALLS_S, BURST, SECONDS = 500_000, 25_000, 8, 3


def measure(engine, keys, values):
    """A call's time counts from when it was due, so it includes the wait behind a slow one."""
    start = due = time.perf_counter()
    times = []
    while due < start + SECONDS:
        time.sleep(max(0, due - time.perf_counter()))
        for _ in range(BURST):
            engine.put(keys[len(times) % ROWS], values[len(times) % len(values)])
            engine.get(keys[-1 - len(times) % ROWS])
            times.append(time.perf_counter() - due)
        due += 2 * BURST / CALLS_S
    return sorted(times)[int(0.99 * len(times))]


def main(directory):
    rng = random.Random(1)
    keys, values = [rng.randbytes(16) for _ in range(ROWS)], [rng.randbytes(50) * 2 for _ in range(1000)]
    with Engine.open(directory, durability="os", block_cache_bytes=256 << 20, bottom_compression="lz4") as engine:
        if engine.recovery.created:
            for first in range(0, ROWS, len(values)):
                engine.put_many(zip(keys[first : first + len(values)], values, strict=True))
            engine.compact()
        engine.get_many(keys[:2000])
        done = threading.Event()

        def compact():
            while not done.is_set():
                engine.compact()

        compacting = threading.Thread(target=compact)
        compacting.start()
        try:
            print(1000 * measure(engine, keys, values))
        finally:
            done.set()
            compacting.join()


if __name__ == "__main__":
    main(sys.argv[1])
