"""Works of the engine benchmark that compare shardkv with itself: a small cache, and constant overwrites."""

from __future__ import annotations

import os
import random
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shardkv_node.engine import Engine
from shardkv_node.engine.compaction.picker import LEVELS_MAX
from shardkv_node.engine.options import Options
from tests.bench.engine_contenders import open_store
from tests.bench.engine_data import CHUNK_KEYS, key_chunks, values
from tests.bench.engine_works import Figures, Spec, require, warm_directory

SMALL_CACHE_SHARE = 16 / 277
"""With ten million keys, the caches have 16 and 277 MiB."""
OVERWRITE_PASSES = 3
SCALE = 16


def run_small_cache(spec: Spec) -> Figures:
    """CPU time of gets with a small cache, relative to the usual one. No key is read twice."""
    warm_directory(spec.directory)
    small = _cpu_us(replace(spec, cache_bytes=int(spec.cache_bytes * SMALL_CACHE_SHARE)))
    usual = _cpu_us(spec)
    return {row: {"ratio": small[row] / usual[row], "small_us": small[row], "usual_us": usual[row]} for row in usual}


def _cpu_us(spec: Spec) -> dict[str, float]:
    """Return the CPU time of a get, by row. The first half of the keys only fills the cache."""
    store, found = open_store(spec.contender, spec.directory, spec.budget()), {}
    for row, file in (("get_small", "gets"), ("miss_small", "misses")):
        keys = list(dict.fromkeys(key for chunk in key_chunks(Path(spec.keys) / file) for key in chunk))
        for half in (keys[::2], keys[1::2]):
            began = time.thread_time()
            missing = list(map(store.get, half)).count(None)
            found[row] = 1e6 * (time.thread_time() - began) / len(half)
            require(missing == (len(half) if file == "misses" else 0), f"{missing} of the {file} were not found")
    store.close()
    return found


def run_overwrite(spec: Spec) -> Figures:
    """Size of the table files during random overwrites, relative to their size after a full compaction.

    It includes the unfinished output of running jobs. The default sizes of memtables, tables and jobs are divided by
    `SCALE`, so the result is that of a shard with `SCALE` times as many keys.
    """
    limits = ("memtable_bytes_max", "table_bytes_max", "compaction_bytes_max")
    scaled = {name: getattr(Options(), name) // SCALE for name in limits}
    store = Engine.open(spec.directory, durability="os", bottom_compression="lz4", **scaled)
    chance = random.Random(spec.seed)
    given, numbers = values(spec.seed, 50 * CHUNK_KEYS, spec.value_bytes), range(spec.key_count)
    sizes = []
    for low in range(0, (1 + OVERWRITE_PASSES) * spec.key_count, CHUNK_KEYS):
        chosen = numbers[low : low + CHUNK_KEYS] or chance.choices(numbers, k=CHUNK_KEYS)
        store.batch_put([b"%016d" % number for number in chosen], chance.choices(given, k=len(chosen)))
        if low >= spec.key_count:
            with suppress(FileNotFoundError):  # a compaction has just ended
                sizes.append(sum(map(os.path.getsize, Path(spec.directory).glob("*/*.sst"))))
    store.compact()
    live = sum(store.stats().get(f"level{level}_bytes", 0) for level in range(LEVELS_MAX))
    store.close()
    return {"overwrite": {"ratio": max(sizes) / live, "mean": sum(sizes) / len(sizes) / live}}
