"""Loads eight days of events from Parquet, drops the oldest two, and exports the rest. Dask's workers do the work."""

import argparse
import base64
import random
import tempfile
from functools import partial
from pathlib import Path

import distributed
import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from shardkv import Admin, Client
from shardkv.contrib.arrow import Dataset
from shardkv_node.bulk import bulk_load

KEYSPACE = "lake"
DAYS = [f"2026-03-{day:02}" for day in range(1, 9)]
FIRST_KEPT_DAY = DAYS[2]
SCHEMA = {"day": "string", "id": "int64", "kind": "string", "cents": "int64", "text": "string"}
ROW_BYTES = 1000
"""About the size of a key and its value."""
FILE_ROWS_MAX = 50_000


def local_workers(count=2):
    """Start workers on this machine. They inherit SHARDKV_USER, SHARDKV_PASSWORD and SHARDKV_CA_FILE."""
    # Dask opens an HTTP port even without a dashboard, by default on all interfaces.
    scheduler = {"dashboard": False, "dashboard_address": "127.0.0.1:0"}
    return distributed.Client(n_workers=count, threads_per_worker=1, host="127.0.0.1", scheduler_kwargs=scheduler)


def make_up_events(workers, folder, rows):
    """Write a folder for each day, as Spark would."""
    files = len(DAYS) * -(-rows // (len(DAYS) * FILE_ROWS_MAX))
    workers.gather(workers.map(partial(write_file, folder, max(1, rows // files)), range(files)))


def write_file(folder, rows, number):
    rng = random.Random(number)
    columns = {
        "id": [n * 618_033_988_749 % 10**12 for n in range(number * rows, (number + 1) * rows)],  # unique, unsorted
        "kind": rng.choices(["view", "click", "order"], k=rows),
        "cents": rng.choices(range(10_000), k=rows),
        "text": [base64.b64encode(rng.randbytes(672)).decode() for _ in range(rows)],
    }
    day = folder / f"day={DAYS[number % len(DAYS)]}"
    day.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), day / f"part-{number}.parquet", compression="zstd")


def load(admin, workers, folder, **options):
    """The workers build table files, and the cluster adopts them as a new keyspace."""
    key = "event:{day}:{id:012d}"
    return bulk_load(admin, folder, KEYSPACE, key=key, build_dir=folder.parent, map=workers.map, **options)


def drop_days(admin, first, stop):
    job = admin.wait_job(admin.drop_range(KEYSPACE, f"event:{first}", f"event:{stop}").id, timeout=600)
    if job.state != "done":
        raise SystemExit(f"The drop has ended as {job.state}. {job.problem}")


def export(db, workers, folder, progress=None):
    """The workers read one moment directly from the nodes. With a spare, that survives the loss of a node."""
    with db.snapshot(keep=600, spare=True) as snapshot:
        return Dataset(snapshot.partitions(), SCHEMA).to_parquet(folder, map=workers.map, progress=progress)


def summarize(files, first_day=DAYS[0]):
    """Return the number of rows, and a checksum of all their columns."""
    query = "select count(*), sum(hash(day::varchar, id, kind, cents, text)) from read_parquet(?) where day >= ?"
    duckdb.execute("set enable_progress_bar = false")  # it would print into the results
    return duckdb.execute(query, [str(files), first_day]).fetchone()


def expected_of(source):
    return summarize(source / "*/*.parquet", FIRST_KEPT_DAY)


def check(expected, exported):
    """Compare the export with what the input should have left. Return the number of rows."""
    found = summarize(exported / "*.parquet")
    if found != expected:
        raise SystemExit(f"The export has the rows and checksum {found}, not {expected}.")
    return found[0]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=8, help="size of the keys and values (default: 8)")
    rows = parser.parse_args().megabytes * 10**6 // ROW_BYTES

    with tempfile.TemporaryDirectory(dir=Path.cwd()) as scratch, local_workers() as workers, Admin() as admin:
        source, exported = Path(scratch, "in"), Path(scratch, "out")
        make_up_events(workers, source, rows)

        loaded = load(admin, workers, source, partition="range", replicas=3)
        print(f"Loaded {loaded.imported:,} events into {loaded.replicas} replicas.")

        drop_days(admin, DAYS[0], FIRST_KEPT_DAY)
        print(f"Dropped the days before {FIRST_KEPT_DAY}.")

        with Client(keyspace=KEYSPACE, timeout=30) as db:
            print(f"Exported {export(db, workers, exported):,} events.")
        print(f"DuckDB finds the expected {check(expected_of(source), exported):,} events.")


if __name__ == "__main__":
    main()
