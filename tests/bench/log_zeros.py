"""What the zeros ahead of the log gain: `python -m tests.bench.log_zeros [DIRECTORY]`.

Two embedded engines sync every call, one with the zeros and one without, in alternating turns of 0.1 s.
"""

import os
import sys
import tempfile
import time
from statistics import median

from shardkv_node.engine import Engine
from shardkv_node.engine.log import writer

TURNS = 12
LIMITS = (writer.ZEROED_SYNC_BYTES_MAX, 0)


def calls_per_s(engine, rows, limit):
    writer.ZEROED_SYNC_BYTES_MAX = limit
    began, calls = time.perf_counter(), 0
    while (seconds := time.perf_counter() - began) < 0.1:
        engine.put_many(rows)
        calls += 1
    return calls / seconds


def main(parent=None):
    for count in (1, 30, 100):
        rows = {os.urandom(16): os.urandom(100) for _ in range(count)}
        with tempfile.TemporaryDirectory(dir=parent) as top, Engine.open(f"{top}/a") as a, Engine.open(f"{top}/b") as b:
            turns = [list(map(calls_per_s, (a, b), (rows, rows), LIMITS)) for _ in range(TURNS)]
        ratio, rate = median(zeros / plain for zeros, plain in turns), median(zeros for zeros, _ in turns)
        print(f"{count} rows per sync: ratio {ratio:.2f}, {rate:,.0f} calls per second", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
