"""The storage engine beside LevelDB, both called from Python."""

import multiprocessing
import random
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing

import psutil

from tests.bench.engine_contenders import OURS, Budget, Handle, open_store
from tests.bench.figures import Effort, comparison, cost_comparison
from tests.bench.footprint import pss_bytes
from tests.bench.gigabytes_rows import keys_of

BATCHES, BATCH_ROWS, ROW_BYTES = 1000, 1000, 116
MEMTABLE_BYTES = 16 << 20
CACHES = {"cache warm": 3, "data 4x the cache": 0.25}
"""As multiples of the data. Our cache charges what a row costs in Python, which is nearly twice its bytes."""
MEMORY, SLOWEST = "peak memory of the load (PSS, with workers), MB", "slowest batch of the load, ms"


def new_value() -> bytes:
    return random.randbytes(50) * 2


def per_s(call, *columns) -> float:
    started = time.perf_counter()
    for _ in map(call, *columns, strict=False):
        pass
    return len(columns[0]) / (time.perf_counter() - started)


def load(store: Handle, rows: int) -> dict[str, float]:
    times_s, peak_bytes = [], 0
    for number, first in enumerate(range(0, rows, BATCH_ROWS)):
        keys = keys_of(range(first, first + BATCH_ROWS))
        times_s.append(1 / per_s(store.write_batch, [keys], [[new_value() for _ in keys]]))
        if number % 100 == 0:
            peak_bytes = max(peak_bytes, pss_bytes(psutil.Process()))
    store.settle()
    return {"load in batches of 1,000": rows / sum(times_s), MEMORY: peak_bytes / 1e6, SLOWEST: 1000 * max(times_s)}


def reads(store: Handle, keys: list[bytes], rows: int) -> dict[str, float]:
    figures = {"random get": per_s(store.get, keys)}
    started = time.perf_counter()
    assert sum(1 for _ in store.scan()) == rows
    figures["full ordered scan"] = rows / (time.perf_counter() - started)
    figures["seek + 50 rows"] = per_s(lambda key: list(store.forward(key, 50)), keys[::10])
    return figures


def all_works(name: str, rows: int) -> dict[str, float]:
    def opened(cache_share: float = 0.25, *, sync: bool = False) -> closing[Handle]:
        budget = Budget(memtable_bytes=MEMTABLE_BYTES, cache_bytes=int(cache_share * rows * ROW_BYTES), sync=sync)
        return closing(open_store(name, directory, budget))

    def some_keys(count: int) -> list[bytes]:
        return keys_of(random.sample(range(rows), count))

    random.seed(0)
    with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as directory:
        with opened() as store:
            figures = load(store, rows)
        for cache, share in CACHES.items():
            with opened(share) as store:
                keys = some_keys(rows // 10)
                reads(store, keys, rows)
                if share < 1:  # even the small cache could hold these rows
                    keys = some_keys(len(keys))
                figures |= {f"{work}, {cache}": figure for work, figure in reads(store, keys, rows).items()}
        for title, sync, count in (("with sync", True, rows // 500), ("without sync", False, rows // 5)):
            with opened(sync=sync) as store:
                values = [new_value() for _ in range(count)]
                figures[f"put one by one, {title}"] = per_s(store.put, some_keys(count), values)
    return figures


def embedded(effort: Effort) -> Iterator[str]:
    def turn(name: str) -> dict[str, float]:
        # A new interpreter, so that its memory is that of one store.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            return process.submit(all_works, name, rows).result()

    rows = effort.scaled(BATCHES) * BATCH_ROWS
    yield f"""Both stores are called from Python, with {rows:,} random keys and values that compress to half. They have
        the same memtables, cache and filters, and shardkv uses lz4 and LevelDB snappy. The load does not sync, and only
        its calls are timed."""
    sides = effort.turns(turn, [OURS, "leveldb"])
    rates = {title: [[figures[title] for figures in side] for side in sides] for title in sides[0][0]}
    costs = {title: rates.pop(title) for title in (MEMORY, SLOWEST)}
    yield comparison("rows or seeks per second", ["LevelDB"], rates)
    yield cost_comparison(["LevelDB"], costs)
