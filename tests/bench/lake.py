"""Parquet in and out through Dask's workers: the steps of examples/lake, at size and with faults.

    python -m tests.bench.lake [--gigabytes 10] [--workers 2] [--partition range] [--directory DIR] [--json]
    python -m tests.bench.lake --against-delete --gigabytes 1.4 --partition hash

It bulk-loads three replicas on four nodes, with TLS and a user, and drops a quarter of the rows. It then exports a
snapshot, during which it kills a worker and a node. It fails unless DuckDB finds the expected rows.

`--gigabytes` is the size of the input as Parquet, and the run needs 4.5 times as much disk. The gigabytes of a step are
those of the keys and values that it handles. The *driver* is the process that calls shardkv and runs Dask's scheduler.
More machines do not take over its work, so its share bounds the speedup.

`--against-delete` instead removes the middle half of two shards with one copy, by a drop and by `delete_range`. A step
that removes rows includes the compactions that free their space.
"""

import argparse
import json
import multiprocessing
import os
import shutil
import signal
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from examples.lake import lake
from shardkv import Admin, Client
from tests.bench.engine_contenders import directory_bytes
from tests.bench.gigabytes_meter import GB, require_space
from tests.bench.report import note
from tests.worlds.cluster import ClusterWorld

SAMPLE_INTERVAL_S = 0.5
TIMEOUT_S = 120
PARQUET_ROW_BYTES = 690
DISK_PER_BYTE = 4.5
"""For each byte of Parquet. The peak is at the end of the load: the built tables, and three replicas of them."""
ROLES = {"multiprocessing": "worker", "shardkv_router": "router", "shardkv_node": "node"}
"""By a word in the command line."""


class ProcessSamples:
    """The CPU time, memory and disk of this process and its descendants. One that ends keeps its last sample."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.peak_disk_bytes = 0
        self.cpu_s = Counter[str]()
        self.largest = (0, "")
        self._roles = {psutil.Process(): "driver"}
        self._seen_s: dict[psutil.Process, float] = {}
        self.sample()
        self.cpu_s.clear()

    def sample(self) -> None:
        self.peak_disk_bytes = max(self.peak_disk_bytes, directory_bytes(str(self._directory)))
        for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                role = self._role_of(process)
                used_s = sum(process.cpu_times()[:2])
                self.cpu_s[role] += used_s - self._seen_s.get(process, 0)
                self._seen_s[process] = used_s
                self.largest = max(self.largest, (process.memory_info().rss, role))

    def _role_of(self, process: psutil.Process) -> str:
        if process not in self._roles:
            command = " ".join(process.cmdline())
            inherited = "node" if self._roles.get(process.parent()) == "node" else "other"  # as a compaction does
            self._roles[process] = next((role for word, role in ROLES.items() if word in command), inherited)
        return self._roles[process]

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(SAMPLE_INTERVAL_S):
            self.sample()
        self.sample()
        self.cpu_s["driver"] = max(0, self.cpu_s["driver"] - time.thread_time())


class LoggedInWorld(ClusterWorld):
    """A cluster of `--secure`. Once it runs, this process and its new children log in as a user."""

    def wait_serving(self, timeout_s: float = TIMEOUT_S) -> None:
        os.environ["SHARDKV_CA_FILE"] = str(self.data_dir / "tls/ca.pem")
        with Admin(self.address, secret_file=self.data_dir / "run/secret", timeout=timeout_s) as owner:
            token = owner.add_user("lake")
            owner.grant("lake", "admin")
        os.environ.update(SHARDKV_USER="lake", SHARDKV_PASSWORD=token)
        super().wait_serving(timeout_s)


class LakeBench:
    def __init__(self, options: argparse.Namespace, world: ClusterWorld, admin: Admin, workers: Any) -> None:
        self._options = options
        self._world = world
        self._admin = admin
        self._workers = workers
        self._source = world.directory / "in"
        self._rows = round(options.gigabytes * GB / PARQUET_ROW_BYTES)
        self._killed_at: float | None = None
        """The share of the export that was done at the kills."""

    def _report(self, step: str, **figures: Any) -> None:
        note("")
        rounded = {name: float(f"{each:.3g}") if isinstance(each, float) else each for name, each in figures.items()}
        text = f"{step:<8}" + "  ".join(f"{name}={each}" for name, each in rounded.items())
        print(json.dumps({"step": step} | rounded) if self._options.json else text, flush=True)

    @contextmanager
    def _step(self, name: str, share: float) -> Iterator[ProcessSamples]:
        """Measure a block that handles this share of the data."""
        note(name)
        samples, stop, started_at = ProcessSamples(self._world.directory), threading.Event(), time.monotonic()
        sampler = threading.Thread(target=samples.run, args=[stop])
        sampler.start()
        try:
            yield samples
        finally:
            stop.set()
            sampler.join()
        gigabytes = share * self._rows * lake.ROW_BYTES / GB
        self._report(
            name,
            gb=gigabytes,
            seconds=time.monotonic() - started_at,
            cpu_s_per_gb=samples.cpu_s.total() / gigabytes,
            **{role: used_s / gigabytes for role, used_s in sorted(samples.cpu_s.items())},
            driver_share=samples.cpu_s["driver"] / samples.cpu_s.total(),
            largest_mb=samples.largest[0] // 10**6,
            largest=samples.largest[1],
            peak_disk_gb=samples.peak_disk_bytes / GB,
            nodes_disk_gb=sum(directory_bytes(str(each)) for each in self._world.directory.rglob("store")) / GB,
        )

    def _load(self, **shape: int) -> None:
        def on_progress(progress: Any) -> None:
            note(f"load: {progress.phase}, {progress.done / GB:.1f} of {progress.total / GB:.1f} GB")
            if progress.phase == "dividing":  # all input was read
                shutil.rmtree(self._source, ignore_errors=True)

        note("making up events")
        lake.make_up_events(self._workers, self._source, self._rows)
        with multiprocessing.get_context("spawn").Pool(1) as pool:  # DuckDB's memory must not count as the driver's
            self._expected = pool.apply(lake.expected_of, [self._source])
        self._report("input", parquet_gb=directory_bytes(str(self._source)) / GB)
        partition = self._options.partition
        with self._step("load", 1):
            lake.load(self._admin, self._workers, self._source, partition=partition, on_progress=on_progress, **shape)

    def in_and_out(self, db: Client) -> None:
        self._load(replicas=3)
        with self._step("drop", 0.25):
            lake.drop_days(self._admin, lake.DAYS[0], lake.FIRST_KEPT_DAY)
            self._admin.compact()
        exported = self._world.directory / "out"
        with self._step("export", 0.75):
            lake.export(db, self._workers, exported, self._kill_once)
        if self._killed_at is None:
            raise SystemExit("The export ended before anything was killed. Pass more --gigabytes.")
        self._report("check", expected_rows_found=lake.check(self._expected, exported), killed_at=self._killed_at)

    def _kill_once(self, progress: Any) -> None:
        """Kill a worker, and the node with the most shards to serve. Both are restarted, the node without its pins."""
        note(f"export: {progress.rows:,} rows")
        if not progress.rows:
            self._pid = min(self._workers.run(os.getpid).values())
            kept = [shard for shard in self._admin.shards(lake.KEYSPACE) if shard.bytes]
            self._node = Counter(shard.node for shard in kept).most_common(1)[0][0]
        elif self._killed_at is None and 0.1 < (share := progress.bytes_done / progress.bytes_total) < 1:
            self._killed_at = share
            os.kill(self._pid, signal.SIGKILL)
            self._world.kill(self._node)

    def against_delete(self, db: Client) -> None:
        admin, backups = self._admin, self._world.directory / "backups"
        admin.change_settings(auto_split=False)
        self._load(replicas=1, shards=2)
        self._workers.close()  # idle workers would cost more than the drop
        admin.create_backup(backups, keyspaces=[lake.KEYSPACE])
        first, stop = lake.DAYS[2], lake.DAYS[6]
        with self._step("drop", 0.5) as drop:
            lake.drop_days(admin, first, stop)
            admin.compact()
        left = db.count()
        admin.restore_backup(backups, replace=True)
        with self._step("delete", 0.5) as delete:
            deleted = db.delete_range(f"event:{first}", f"event:{stop}", timeout=3600)
            admin.compact()
        if deleted != left:
            raise SystemExit(f"The drop has left {left:,} rows, not {deleted:,}.")
        self._report("ratio", drop_to_delete=drop.cpu_s.total() / delete.cpu_s.total())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=10.0)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--partition", choices=["range", "hash"], default="range")
    parser.add_argument("--directory", type=Path, default=tempfile.gettempdir())
    parser.add_argument("--against-delete", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.gigabytes >= 1:
        require_space(options.directory, DISK_PER_BYTE * options.gigabytes * GB)
    nodes = "1" if options.against_delete else "4"
    with (
        tempfile.TemporaryDirectory(prefix="lake-", dir=options.directory.resolve()) as scratch,
        closing(
            LoggedInWorld(Path(scratch), "--secure", "--nodes", nodes, "--shards", "1", "--timeout", "120")
        ) as world,
    ):
        world.start()
        with (
            Admin(world.address, timeout=TIMEOUT_S) as admin,
            Client(world.address, keyspace=lake.KEYSPACE, timeout=TIMEOUT_S) as db,
            lake.local_workers(options.workers) as workers,
        ):
            bench = LakeBench(options, world, admin, workers)
            (bench.against_delete if options.against_delete else bench.in_and_out)(db)


if __name__ == "__main__":
    main()
