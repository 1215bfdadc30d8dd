"""Cold gets from a large node and from RocksDB, without the long load of `gigabytes`.

    python -m tests.bench.gigabytes_cold DIRECTORY [--gigabytes 20] [--stores shardkv rocksdb]

It writes the tables directly, as after a full compaction, and keeps them in DIRECTORY for more runs of that size.
Rows have 500 bytes that do not compress. The node has 32 shards and default settings. RocksDB has all its indexes and
filters in memory. The tables leave the page cache before each step. It counts the CPU of all servers, or its own.
"""

from __future__ import annotations

import argparse
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil

from shardkv.control.shards.node_steps import parse_label
from shardkv.topology.tokens import hash_tokens
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.manifest.manifest import TablesEdit
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT, Columns
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables.block import CODEC_NONE
from shardkv_node.engine.tables.meta import TableOptions
from shardkv_node.engine.tables.output import TableOutput
from tests.bench.gigabytes_meter import GB, require_space
from tests.bench.gigabytes_rows import ROW_BYTES, check, values_of
from tests.bench.gigabytes_steps import forget_pages
from tests.bench.report import note
from tests.worlds.cluster import cluster_world

SHARDS = 32
CLUSTER = ("--nodes", "1", "--shards", str(SHARDS))
TABLE_ROWS = 62_500
LEVEL = 2
ROWS_PER_WARMING_GET = 400
"""About four gets for each partition of a table, which load nearly all filters and indexes."""
_MASK = 2**64 - 1


def keys_of(numbers: Iterable[int], rows: int) -> list[bytes]:
    """Return keys that look random, but ascend with their numbers."""
    step, keys = 2**64 // rows, []
    for number in numbers:
        noise = (number + 1) * 0x9E3779B97F4A7C15 & _MASK
        noise = (noise ^ noise >> 29) * 0xBF58476D1CE4E5B9 & _MASK
        noise ^= noise >> 32
        keys.append(((number * step + noise % step) << 64 | noise).to_bytes(16))
    return keys


def chunks(rows: int, size: int) -> Iterable[list[bytes]]:
    for first in range(0, rows, size):
        note(f"writing tables: {first / rows:.0%}")
        yield keys_of(range(first, min(first + size, rows)), rows)
    note("")


def write_tables(path: Path, rows: int) -> None:
    with closing(Store.open(str(path), Options(workers=0, scrub_bytes_per_s=0), post=lambda _: None)) as store:
        catalog, labels = store.catalog, store.tablets.labels
        tablets = sorted(labels, key=lambda number: parse_label(labels[number]).shard)
        for job, keys in enumerate(chunks(rows, SHARDS * TABLE_ROWS)):
            by_tablet = defaultdict(list)
            for key, token in zip(keys, hash_tokens(keys), strict=True):
                by_tablet[tablets[token * SHARDS >> 64]].append(key)
            options = TableOptions(codec=CODEC_NONE)
            output = TableOutput(OsVfs(), str(path / "tables"), job_id=f"{job:08x}", file_number=1, options=options)
            for tablet, own in by_tablet.items():
                output.add(tablet, Columns(own, PUT, 1, NO_EXPIRY, values_of(own)))
            for tablet, metas in output.finish().tables.items():
                catalog.files.adopt(map(catalog.files.open, metas))
                catalog.commit(
                    [TablesEdit(tablet, [(LEVEL, meta) for meta in metas], []), catalog.numbers_after(metas)]
                )
                catalog.set_levels(tablet)


def measure(path: Path, rows: int, pids: list[int], get: Callable[..., Any], get_many: Callable[..., Any]) -> None:
    def used() -> tuple[float, int]:
        cpu_s = sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # as clock_getcpuclockid computes it
        return cpu_s, sum(psutil.Process(pid).io_counters().read_bytes for pid in pids)

    def step(name: str, count: int, read: Callable[..., Any]) -> None:
        keys = keys_of(random.sample(range(rows), min(count, rows)), rows)
        forget_pages(path)
        before = used()
        found = [value for first in range(0, len(keys), 1000) for value in read(keys[first : first + 1000])]
        cpu_s, size = ((now - then) / len(keys) for now, then in zip(used(), before, strict=True))
        check(keys, found)
        print(f"  {name:<28}{cpu_s * 1e6:8.0f} us of CPU {size / 1e3:8.1f} KB from the disk, per key", flush=True)

    step("first gets after a start", 1000, lambda keys: map(get, keys))
    step("warming", 1 + rows // ROWS_PER_WARMING_GET, get_many)
    for _ in range(3):
        step("gets", 2000, lambda keys: map(get, keys))
        step("batches of 1,000", 5000, get_many)


def run_shardkv(directory: Path, rows: int) -> None:
    path = directory / "data/node-1/store"
    if not path.exists():
        require_space(directory, rows * ROW_BYTES)
        with cluster_world(directory, *CLUSTER):
            pass
        write_tables(path, rows)
    with cluster_world(directory, *CLUSTER) as world, world.client(timeout=120) as db:
        measure(path, rows, [*map(world.pid, world.records())], db.get, lambda keys: db.get_many(keys).values())


def run_rocksdb(directory: Path, rows: int) -> None:
    import rocksdict

    path, incoming = directory / "rocksdb", directory / "incoming.sst"
    options, table = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
    table.set_bloom_filter(10, False)
    table.set_block_cache(rocksdict.Cache(64 << 20))
    options.set_block_based_table_factory(table)
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    is_new = not path.exists()
    require_space(directory, is_new * rows * ROW_BYTES)
    with closing(rocksdict.Rdict(str(path), options)) as db:
        for keys in chunks(rows, 2 * TABLE_ROWS) if is_new else ():
            writer = rocksdict.SstFileWriter(options)
            writer.open(str(incoming))
            for key, value in zip(keys, values_of(keys), strict=True):
                writer[key] = value
            writer.finish()
            db.ingest_external_file([str(incoming)])
            incoming.unlink()
        measure(path, rows, [os.getpid()], db.get, db.get)


def main() -> None:
    stores = {"shardkv": run_shardkv, "rocksdb": run_rocksdb}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--gigabytes", type=float, default=20, help="size of each store; default: 20")
    parser.add_argument("--stores", nargs="+", choices=stores, default=stores)
    options = parser.parse_args()
    options.directory.mkdir(exist_ok=True)
    for name in options.stores:
        print(name, flush=True)
        stores[name](options.directory.resolve(), round(options.gigabytes * GB / ROW_BYTES))


if __name__ == "__main__":
    main()
