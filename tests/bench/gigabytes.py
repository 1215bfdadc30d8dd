"""What a gigabyte costs as a node fills, and how a large cluster reads from disk, grows and recovers.

    python -m tests.bench.gigabytes [--gigabytes 20] [--nodes 1] [--stores shardkv rocksdb] [--checkout DIR] [--json]
                                    [--row-bytes 500] [--random-bytes N] [--convert] [--settle-s N] [--read-share 1]

One client loads random keys into a cluster with default settings. By default, its rows do not compress.
Throughout, a reader and a writer check their results. Then the same rows go into RocksDB, for the steps marked *. Each
store is deleted before the next one starts, and the run stops before less than 10 GB are free.

load *                  a line for each GB, or each twentieth. The total compares the 9th and later parts with the first
settle *                the compactions that the load has left; per GB of the whole load
pages                   20 rows from a random key on, with an empty page cache: after the load, and after settling.
                        `node_cpu_ms_per_page` leaves out the router, and the workers that compact meanwhile
gets *                  random keys, in batches of 1,000 and singly, with the page cache as the load has left it
cold gets               the same after the tables have left the page cache: one caller *, and 32
gets beside batches     a key in memory, while two callers get batches of 1,000 cold keys. `longest_per_batch_ms` is the
                        median of the longest get between the ends of two batches
add a node              until the cluster is balanced; per GB that has moved
overwrite, kill a node  the recovery lasts until every shard answers. Only in this step may calls fail
read everything         one scan, which checks every row, or those of `--read-share`
change the kind         with --convert: to a range keyspace, with pages before and after it

CPU time and memory (PSS) are those of all servers and their workers, or of the process that RocksDB runs in. Memory and
disk are the peaks of a step. The longest call is that of any client. Each line is printed when its step ends. A wrong
answer ends the run; after a step that fails otherwise, the next one starts. It exits with 1 after either, or if a call
has failed while all nodes were up.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

from shardkv import Admin
from tests.bench.engine_contenders import Budget, installed, open_store
from tests.bench.gigabytes_callers import TIMEOUT_S
from tests.bench.gigabytes_cluster import ClusterRun
from tests.bench.gigabytes_meter import GB, StepMeter, print_heading, require_space
from tests.bench.gigabytes_rows import KEY_BYTES, ROW_BYTES_MAX, SHAPE
from tests.bench.gigabytes_steps import LoadedStore
from tests.worlds.cluster import cluster_world

STORES = ("shardkv", "rocksdb")
ROWS_MIN = 2000
DISK_PER_GB = 1.25
"""The peak of a run with 20 GB, while its shards were split."""
CONVERSION_DISK_PER_GB = 8
"""Both versions, the backup, the export, and the build. Both figures are for rows that do not compress."""
ROCKSDB_BUDGET = Budget(memtable_bytes=64 << 20, cache_bytes=64 << 20, sync=True)
IN_OTHER_CHECKOUT = """
import sys, tests.bench
tests.bench.__path__.insert(0, sys.argv.pop(1))
from tests.bench.gigabytes import main
main()
"""
"""Takes the benchmarks from the folder in the first argument, and all other code from the working directory."""


def run_cluster(directory: Path, options: argparse.Namespace) -> int:
    config = options.config.read_text() if options.config else ""
    with (
        cluster_world(directory, "--nodes", str(options.nodes), config=config) as world,
        world.client(timeout=TIMEOUT_S) as db,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
    ):
        if options.setting:
            admin.change_settings(**dict(options.setting))
        run = ClusterRun(world, db, admin, read_share=options.read_share, as_json=options.json)
        return run.run(options.gigabytes, settle_s=options.settle_s, converts=options.convert)


def run_rocksdb(directory: Path, options: argparse.Namespace) -> None:
    meter = StepMeter("rocksdb", os.getpid(), directory, as_json=options.json)
    with closing(open_store("rocksdb", str(directory), ROCKSDB_BUDGET)) as db:
        store = LoadedStore(
            meter, lambda *rows: meter.calls.timed(db.write_batch, *rows), db.get, db.get_many, is_embedded=True
        )
        store.load(options.gigabytes)
        store.settle(options.settle_s, flush=db.settle)
        store.time_gets()


def continue_in(checkout: Path, options: argparse.Namespace) -> None:
    """Replace this process with one that uses the interpreter, the client and the servers of another checkout."""
    python = str(checkout / ".venv/bin/python")
    paths = ["--checkout", checkout, "--directory", options.directory]
    if options.config:
        paths += ["--config", options.config]
    os.chdir(checkout)
    os.execv(python, [python, "-c", IN_OTHER_CHECKOUT, str(Path(__file__).parent), *sys.argv[1:], *map(str, paths)])


def to_path(text: str) -> Path:
    return Path(text).resolve()


def to_setting(text: str) -> tuple[str, Any]:
    name, _, value = text.partition("=")
    try:
        return name, json.loads(value)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected NAME=VALUE, such as split_bytes=1000000, not {text!r}") from None


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--gigabytes", type=float, default=20, help="size of the keys and values; default: 20")
    add("--row-bytes", type=int, default=SHAPE.row_bytes, help="size of a key and its value; default: 500")
    add("--random-bytes", type=int, help="how much of a value does not compress; default: all of it")
    add("--convert", action="store_true", help="end with a change to a range keyspace")
    add("--settle-s", type=float, help="wait at most this long for compactions after the load; default: 30 per GB")
    add("--read-share", type=float, default=1, help="the share of the keys that the last scan checks; default: 1")
    add("--nodes", type=int, default=1, help="nodes during the load; default: 1")
    add("--stores", nargs="+", choices=STORES, default=STORES)
    add("--directory", type=to_path, default=tempfile.gettempdir(), help="where the stores are created")
    add("--checkout", type=to_path, help="measure this checkout of shardkv, which has a .venv of its own")
    add("--setting", type=to_setting, action="append", metavar="NAME=VALUE", help="a field of Settings; repeatable")
    add("--config", type=to_path, help="a configuration file for `cluster up`")
    add("--json", action="store_true", help="print a line of JSON for each step")
    options = parser.parse_args()
    if not KEY_BYTES < options.row_bytes <= ROW_BYTES_MAX:
        parser.error(f"--row-bytes must be between {KEY_BYTES + 1} and {ROW_BYTES_MAX}")
    if options.gigabytes * GB < ROWS_MIN * options.row_bytes:
        parser.error(f"--gigabytes must be enough for {ROWS_MIN} rows")
    if options.random_bytes is None:
        options.random_bytes = options.row_bytes - KEY_BYTES
    if not 0 <= options.random_bytes <= options.row_bytes - KEY_BYTES:
        parser.error(f"--random-bytes must be between 0 and {options.row_bytes - KEY_BYTES}, the size of a value")
    if not 0 < options.read_share <= 1:
        parser.error("--read-share must be above 0, and at most 1")
    if not options.directory.is_dir():
        parser.error(f"{options.directory} is not a directory")
    if options.checkout and options.checkout != Path(sys.prefix).resolve().parent:
        if not (options.checkout / ".venv/bin/python").exists():
            parser.error(f"{options.checkout} has no .venv: run .ci/install there")
        continue_in(options.checkout, options)
    if "rocksdb" in options.stores and not installed("rocksdb"):
        parser.error(f"rocksdict is not installed: run `{sys.executable} -m pip install rocksdict`, or pass --stores")
    return options


def main() -> None:
    options = parse_options()
    SHAPE.row_bytes, SHAPE.random_bytes = options.row_bytes, options.random_bytes
    stored_bytes = options.gigabytes * GB * (KEY_BYTES + SHAPE.random_bytes) / SHAPE.row_bytes
    require_space(options.directory, stored_bytes * (CONVERSION_DISK_PER_GB if options.convert else DISK_PER_GB))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Stopped by a signal."))  # so that the store is deleted
    if not options.json:
        print_heading()
    failures = 0
    for store in options.stores:
        with tempfile.TemporaryDirectory(prefix="shardkv-gigabytes-", dir=options.directory) as directory:
            if store == "shardkv":
                failures += run_cluster(Path(directory), options)
            else:
                run_rocksdb(Path(directory), options)
    if failures:
        raise SystemExit(f"{failures} calls or steps have failed although all nodes were up.")


if __name__ == "__main__":
    main()
