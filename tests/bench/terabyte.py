"""Small models of a node with a terabyte: `python -m tests.bench.terabyte [PART ...]`. Each takes about a minute.

    planner    the number of shards, with the real controller against a model
    shards     CPU time per GB with 128 shards and with 16, on a real node
    rewrites   how often compactions rewrite a row in 4,600 small flushes
    gets       gets from the page cache, with the cache and the open tables in the proportions of a terabyte
    recovery   the replay of full memtables of 256 MiB
    tables     work on the event loop with many tables, each with as many partitions as a full one

Keys are random, and have 16 bytes. Values have 560 bytes, half of them compressible. All times are CPU times.
"""

import argparse
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median
from unittest import mock

import psutil

from shardkv import Client
from shardkv.base.sizing import MEMTABLE_BYTES_MAX, SPLIT_NODE_PARTS, BudgetGrowth
from shardkv.control.controller import Controller
from shardkv.control.shards.node_report import ShardReport
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.state import ClusterPaths
from shardkv.limits import MIB
from shardkv.topology.documents import CONTROLLER_SETTINGS, HASH_TOKENS, ControllerSettings, ShardDocument
from shardkv_node.engine import Engine
from shardkv_node.engine.compaction.flusher import Flusher
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables import writer
from shardkv_node.runtime.disk_use import disk_use
from tests.node.engine.store_driver import commit
from tests.shardkv.control import world

TERABYTE, GB = 10**12, 10**9
TABLES_OF_A_TERABYTE = 32_000
KEY_BYTES, VALUE_BYTES, BATCH_ROWS = 16, 560, 1000
INLINE = Options(workers=0, durability="os", scrub_bytes_per_s=0)


def batches(size_bytes: float, value_bytes: int = VALUE_BYTES, rows: int = BATCH_ROWS) -> Iterator[dict[bytes, bytes]]:
    """Yield this many bytes of rows. Every call yields the same ones."""
    chance = random.Random(1)
    for _ in range(int(size_bytes / (KEY_BYTES + value_bytes) / rows)):
        yield {chance.randbytes(KEY_BYTES): chance.randbytes(value_bytes // 2) * 2 for _ in range(rows)}


def open_store(directory: Path, options: Options) -> Store:
    return Store.open(str(directory), options, post=lambda call: call(), syncer=InlineSyncer())


def cpu_s(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began


def planner(home: Path, port: int) -> None:
    print(f"shards with 1 TB, hash keyspace: {planned_shards('hash')}")
    print(f"shards with 1 TB, range keyspace with ascending keys: {planned_shards('range')}")


def planned_shards(partition: str) -> int:
    """Grow one node by 5% at a time, and let the controller finish its splits and merges after each step."""
    book = world.Book("n1", shards=16 if partition == "hash" else 1, partition=partition)
    book.put(**{CONTROLLER_SETTINGS: ControllerSettings(split_node_parts=SPLIT_NODE_PARTS, jobs_kept=0)})
    numbers = count(1)
    controller, now_ms, total = Controller(lambda: f"{next(numbers):016x}"), 0, GB
    while total < TERABYTE:
        total, idle_ticks = min(TERABYTE, total * 21 // 20), 0
        while idle_ticks < 3:
            now_ms += book.topology.settings.merge_quiet_ms
            reports = [modeled_report(shard, total) for shard in book.topology.shards.values()]
            controller.on_report(book.report("n1", shards=reports), now_ms)
            txns = controller.tick(book.topology, now_ms, now_ms)
            idle_ticks = 0 if txns else idle_ticks + 1
            for txn in txns:
                book.apply(txn)
            for shard in list(book.topology.shards.changing.values()):
                if shard.id in book.topology.shards:
                    book.apply(world.commit(book.topology, shard.id, shard.change.id))
    return len(book.topology.shards)


def modeled_report(shard: ShardDocument, total: int) -> ShardReport:
    """In a range keyspace, the key of a row is the number of bytes that were written before it."""
    if isinstance(shard.start, int):
        return ShardReport(shard.id, total * ((shard.stop or HASH_TOKENS) - shard.start) // HASH_TOKENS)
    start, stop = int.from_bytes(shard.start), int.from_bytes(shard.stop) if shard.stop else total
    return ShardReport(shard.id, stop - start, middle=((start + stop) // 2).to_bytes(8))


def shards(home: Path, port: int) -> None:
    few = load_node(home, port, 16, "64M")
    print(f"CPU s per GB, 16 shards: {few:.1f}")
    for memtables in ("64M", "256M"):
        many = load_node(home, port, 128, memtables)
        print(f"CPU s per GB, 128 shards, memtables of {memtables}: {many:.1f}, {many / few:.2f} times as much")


def load_node(home: Path, port: int, shard_count: int, memtables: str) -> float:
    """Load a GB into a new cluster with one node, and return the CPU time of all its processes."""
    with tempfile.TemporaryDirectory(dir=home) as directory:

        def cluster(*arguments: object) -> None:
            command = [sys.executable, "-m", "shardkv", "cluster", *map(str, arguments), "--data-dir", directory]
            subprocess.run(command, check=True, capture_output=True)

        cluster("up", "--detach", "--nodes", 1, "--shards", shard_count, "--memtable-bytes", memtables, "--port", port)
        try:
            with Client(f"127.0.0.1:{port}", timeout=60) as db:
                launcher = psutil.Process(launcher_pid(ClusterPaths(Path(directory))))
                before_s = family_cpu_s(launcher)
                for batch in batches(GB):
                    db.put_many(batch)
                return family_cpu_s(launcher) - before_s
        finally:
            cluster("down")


def family_cpu_s(parent: psutil.Process) -> float:
    """Return the CPU time of all descendants, including the workers that have exited."""
    total_s = 0.0
    for process in parent.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def rewrites(home: Path, port: int) -> None:
    """Tables and jobs are as many times larger than a flush as in one of 128 shards with memtables of 256 MiB."""
    flushes, rows = 4600, 20
    flush_bytes = rows * (KEY_BYTES + VALUE_BYTES)
    sizes = {"table_bytes_max": 16 * flush_bytes, "compaction_bytes_max": 64 * flush_bytes}
    store = open_store(home, replace(INLINE, upper_compression="none", bottom_compression="none", **sizes))
    tablet = store.tablets.create(b"")
    for batch in batches(flushes * flush_bytes, rows=rows):
        commit(store, tablet, list(batch.items()))
        store.freezer.flush()
    ratio = store.compactor.bytes_compacted / store.catalog.files.size_bytes
    print(f"rewrites of a row after {store.flusher.flushes:,} flushes: {ratio:.1f}")
    store.close()


def gets(home: Path, port: int) -> None:
    store = open_store(home, replace(INLINE, memtable_bytes_max=3 * MIB, table_bytes_max=2 * MIB))
    tablet, keys = store.tablets.create(b""), []
    for batch in batches(0.4 * GB):
        commit(store, tablet, list(batch.items()))
        keys += batch
    store.freezer.flush()
    size_bytes, tables = store.catalog.files.size_bytes, len(store.catalog.files)
    print(f"{size_bytes / 1e6:.0f} MB in {tables} tables, {len(store.tablets.find(tablet).view.tables._runs)} runs")
    store.close()
    rows = TERABYTE * len(keys) // size_bytes
    grown_bytes = BudgetGrowth(frozenset(["block_cache_bytes"])).wanted(INLINE, TERABYTE, rows).block_cache_bytes
    contenders = {
        "a cache of a tenth": (0.1, tables, 30_000),
        "grown limits": (grown_bytes / TERABYTE, tables, 30_000),
        "fixed limits": (INLINE.block_cache_bytes / TERABYTE, 8, 1000),
    }
    chance, times = random.Random(2), {name: [] for name in contenders}
    for _ in range(3):
        for name, (share, open_files, get_count) in contenders.items():
            store = open_store(
                home, replace(INLINE, block_cache_bytes=int(share * size_bytes), open_files_max=open_files)
            )
            get = store.getters(tablet)[0]
            for _ in range(2):  # the first round fills the cache
                chosen = chance.choices(keys, k=get_count)
                took_s = cpu_s(lambda: all(map(get, chosen)) or sys.exit("A key is missing."))  # noqa: B023
            times[name].append(1e6 * took_s / len(chosen))
            store.close()
    for name, each in times.items():
        ratio = median(one / other for one, other in zip(each, times["a cache of a tenth"], strict=True))
        print(f"a get with {name}: {median(each):.0f} us, ratio {ratio:.2f}")


def recovery(home: Path, port: int) -> None:
    for value_bytes in (VALUE_BYTES, 100):
        directory, options = home / str(value_bytes), {"durability": "os", "memtable_bytes_max": 2 * MEMTABLE_BYTES_MAX}
        with Engine.open(directory, **options) as engine:
            for batch in batches(GB, value_bytes):
                engine.put_many(batch)
                if engine.stats()["memtable_bytes"] >= MEMTABLE_BYTES_MAX:
                    break
        began = time.process_time()
        store = open_store(directory, replace(INLINE, **options))
        took_s = time.process_time() - began
        print(f"replay of {store.recovery.rows_replayed:,} rows with values of {value_bytes} bytes: {took_s:.1f} s")
        store.close()


def tables(home: Path, port: int) -> None:
    """Eight shards of 250 tables. The results are scaled to 128 shards, since all of this work is per shard."""
    shard_count, table_count, partitions = 8, 250, 64
    options = replace(INLINE, block_bytes=128, upper_compression="none", bottom_compression="none")
    # One row per block, and one block per partition. Such a partition has 228 bytes.
    with mock.patch.object(writer, "PARTITION_BLOCKS", 1):
        store = open_store(home, replace(options, table_bytes_max=partitions * 228))
        numbers = store.tablets.create_many([b""] * shard_count)
        rows = batches(GB, value_bytes=128, rows=table_count * partitions)
        for number in numbers:
            commit(store, number, list(next(rows).items()))
            store.freezer.flush()
        store.close()
    began = time.process_time()
    store = open_store(home, replace(options, open_files_max=shard_count * table_count * 2))
    times = {"open": time.process_time() - began}
    found = [len(table.index.slots) for number in numbers for table in store.tablets.find(number).tables()]
    print(f"{len(found):,} tables with {median(found):.0f} partitions each")
    times["status"] = cpu_s(lambda: (store.stats(), disk_use(store, 0), *map(store.tablets.size, numbers)))
    times["snapshot"] = cpu_s(lambda: store.snapshot(numbers).close())
    for number in numbers:
        commit(store, number, [(b"\x80", b"")])
    install = Flusher._install
    with mock.patch.object(Flusher, "_install", lambda *call: times.update(flush=cpu_s(lambda: install(*call)))):
        store.freezer.flush()
    times["close"] = cpu_s(store.close)
    for name, took_s in times.items():
        scaled_ms = 1000 * took_s * TABLES_OF_A_TERABYTE / len(found)
        print(f"{name}, scaled to {TABLES_OF_A_TERABYTE:,} tables: {scaled_ms:,.0f} ms")


PARTS = {part.__name__: part for part in (planner, shards, rewrites, gets, recovery, tables)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--dir", help="where the stores go; up to 2 GB")
    parser.add_argument("--port", type=int, default=7600)
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - PARTS.keys():
        parser.error(f"Unknown part {min(unknown)!r}. Valid: {', '.join(PARTS)}.")
    for name in arguments.parts or PARTS:
        with tempfile.TemporaryDirectory(dir=arguments.dir) as home:
            PARTS[name](Path(home), arguments.port)


if __name__ == "__main__":
    main()
