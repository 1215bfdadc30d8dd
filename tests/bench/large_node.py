"""What reads cost on a model of a node with 100 GB in a hash keyspace. All rows are checked.

    python -m tests.bench.large_node [--against CHECKOUT] [--keep FOLDER] [--only WORD ...] [--json]

A page costs the same for each run of tables, whatever its size. So the model has the rows, blocks, shards and runs of
the large node, but only 3 million rows. It needs 4 GB of memory, and 4 GB on ext4, XFS or Btrfs. In place of the rest:
  - five flushes create five runs in each of 119 shards, and compactions are held back;
  - the cache is about 1% of the tables, and the decoded indexes exceed it and the scan places together;
  - before each call, 30% of the tables are dropped from the page cache.
The range keyspace, the tags and the table have as many runs, but few rows. The reads marked "cached" follow a restart
with a large cache, and repeat a few ranges. For the last line, a node with the budgets for 256 MiB answers gets of a
row in memory beside 100 callers of pages, for 20 s. There, the checkouts run one after the other.

The figures are those of the node, for one call. With `--against`, a second cluster runs another checkout on the same
tables, and the two take turns call by call. So the ratio of their CPU times also holds on a busy machine.
"""

import argparse
import json
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import psutil

from shardkv import Client
from tests.bench.gigabytes_rows import WrongAnswer
from tests.bench.gigabytes_steps import latencies
from tests.bench.large_node_rows import ModelRead, ModelRows, pages_of_callers, some_rank
from tests.bench.report import note
from tests.worlds.documents import ROOT
from tests.worlds.memory import status_bytes
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

RUNS = 5
ROWS_MIN = 100_000
"""With fewer, some pages would lack rows."""
COLD_SHARE = 0.3
ROW_MEMORY_BYTES = 1160
"""Of a memtable, for each row and its share of the other kinds of rows."""
SMALL_CACHE_BYTES, CACHE_BYTES, LARGE_CACHE_BYTES = 8 << 20, 16 << 20, 512 << 20
CONFIG = """[engine]
durability = "os"
memtable_bytes_max = {memtable_bytes}
block_cache_bytes = {cache_bytes}
l0_compaction_trigger = 20
l0_slow_tables = 30
l0_stall_tables = 40
compaction_bytes_per_s = 1
scrub_bytes_per_s = 0
{node}"""
SMALL_NODE = f"[node]\nmemory_bytes = {256 << 20}\n"
SCANS, SCANS_S = 100, 20
BESIDE_SCANS = f"get beside {SCANS} scans"
COLUMNS = ("cpu_ms", "ms", "reads", "disk_kb", "blocks")


class ModelNode:
    """The node of a running cluster."""

    def __init__(self, address: str, db: Client, ranged: Client, data_dir: Path) -> None:
        self.address = address
        self.clients = {"default": db, "ranged": ranged}
        self.tables = list(data_dir.rglob("*.sst"))
        records = json.loads((data_dir / "run" / "processes.json").read_text())["processes"]
        self._process = psutil.Process(next(each["pid"] for each in records if each["role"] == "node"))

    def engine_count(self, name: str) -> int:
        [node] = self.clients["default"].status()["nodes"].values()
        return int(node["engine"][name])

    def usage(self) -> list[float]:
        """Return the first four COLUMNS, since its start."""
        io = self._process.io_counters()
        cpu_s = time.clock_gettime(~self._process.pid << 3 | 2)  # its CPU clock; psutil counts in steps of 10 ms
        return [1e3 * cpu_s, 1e3 * time.monotonic(), io.read_count, io.read_bytes / 1e3]

    def wait_until_quiet(self) -> float:
        """Wait until it has loaded what it loads after a start. Returns its CPU time so far, in seconds."""
        reads = [-1000.0, -1000.0, self.usage()[2]]
        while reads[-1] - reads[-3] > 200:
            time.sleep(1)
            reads.append(self.usage()[2])
        return self.usage()[0] / 1e3

    def peak_mib(self) -> float:
        return status_bytes(self._process.pid, "VmHWM") / 2**20

    def kill(self) -> None:
        self._process.kill()

    def cool(self) -> None:
        for path in random.sample(self.tables, int(COLD_SHARE * len(self.tables))):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def running(checkout: Path, data_dir: Path, port: int, rows: ModelRows, cache_bytes: int) -> Iterator[ModelNode]:
    def shardkv(*words: object) -> None:
        python = sys.executable if checkout == ROOT else checkout / ".venv/bin/python"
        command = [python, "-m", "shardkv", *map(str, words)]
        subprocess.run(command, check=True, cwd=checkout, stdout=subprocess.DEVNULL)

    config, address = data_dir.with_suffix(".toml"), f"127.0.0.1:{port}"
    is_small = cache_bytes == SMALL_CACHE_BYTES
    memtable_bytes = SMALL_CACHE_BYTES if is_small else rows.count * ROW_MEMORY_BYTES // RUNS
    config.write_text(CONFIG.format(memtable_bytes=memtable_bytes, cache_bytes=cache_bytes, node=SMALL_NODE * is_small))
    try:
        shape = "--nodes", 1, "--shards", rows.shards
        shardkv("cluster", "up", "--detach", *shape, "--port", port, "--data-dir", data_dir, "--config", config)
        shape = "--partition", "range", "--shards", 1
        shardkv("keyspace", "create", "ranged", *shape, "--if-not-exists", "--router", address)
        with Client(address, timeout=120) as db, Client(address, keyspace="ranged", timeout=120) as ranged:
            yield ModelNode(address, db, ranged, data_dir)
    finally:
        shardkv("cluster", "down", "--data-dir", data_dir)


def load(checkout: Path, data_dir: Path, port: int, rows: ModelRows) -> None:
    with running(checkout, data_dir, port, rows, CACHE_BYTES) as node:
        for share in rows.load(*node.clients.values()):
            note(f"loading: {share:.0%}")
        until(lambda: node.engine_count("flushes") >= RUNS, timeout_s=90, what="the last flush, which follows a pause")


def copy_of(data_dir: Path, target: Path) -> Path:
    """Copy a stopped cluster. The tables are shared."""

    def copy(source: str, to: str) -> None:
        (os.link if source.endswith(".sst") else shutil.copy2)(source, to)

    return Path(shutil.copytree(data_dir, target, copy_function=copy, ignore=shutil.ignore_patterns("run")))


def measure(read: ModelRead, nodes: list[ModelNode]) -> list[dict[str, float]]:
    """Return the COLUMNS of each node."""
    for node in nodes * read.warm_up:
        read.call(node.clients[read.keyspace])
    totals = [[0.0] * 4 for _ in nodes]
    blocks = [node.engine_count("blocks_read") for node in nodes]
    for number in range(read.count):
        note(f"{read.name}: {number} of {read.count}")
        for node, total in zip(nodes, totals, strict=True):
            if not read.is_cached:
                node.cool()
            before = node.usage()
            read.call(node.clients[read.keyspace])
            total[:] = [each + now - then for each, now, then in zip(total, node.usage(), before, strict=True)]
    for node, total, earlier in zip(nodes, totals, blocks, strict=True):
        total.append(node.engine_count("blocks_read") - earlier)
    return [{name: each / read.count for name, each in zip(COLUMNS, total, strict=True)} for total in totals]


def measure_beside_scans(node: ModelNode) -> dict[str, float]:
    """Return the times of gets, while each of SCANS callers reads pages. `cpu_ms` is that of a page."""
    node.clients["default"].put("hot", "1")
    node.cool()
    times_s, before = [], node.usage()[0]
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(some_rank).result()
        scanning = pool.submit(pages_of_callers, node.address, SCANS, SCANS_S)
        while not scanning.done():
            started = time.perf_counter()
            if node.clients["default"].get("hot") != b"1":
                raise WrongAnswer("The row in memory has a wrong value.")
            times_s.append(time.perf_counter() - started)
            time.sleep(0.005)
        pages = scanning.result()
    cpu_ms = (node.usage()[0] - before) / max(1, pages)
    return {"cpu_ms": cpu_ms, "pages": pages, **latencies(times_s), "peak_mib": node.peak_mib()}


def show(name: str, figures: list[dict[str, float]], *, as_json: bool) -> None:
    ours, *theirs = figures
    line = ours | {f"other_{column}": each for other in theirs for column, each in other.items()}
    if theirs:
        line["cpu_ratio"] = ours["cpu_ms"] / theirs[0]["cpu_ms"]
    note("")
    cells = "  ".join(f"{column}={float(f'{each:.3g}'):g}" for column, each in line.items())
    print(json.dumps({"read": name} | line) if as_json else f"{name:<28}{cells}", flush=True)


def run(folder: Path, options: argparse.Namespace) -> None:
    rows = ModelRows(options.rows, options.shards)
    checkouts = [ROOT, *filter(None, [options.against])]
    ports = [options.port + place if options.port else free_port() for place in range(len(checkouts))]
    model = folder / f"model-{rows.count}-{rows.shards}"
    if not model.exists():
        load(checkouts[-1], folder / "loading", ports[0], rows)
        (folder / "loading").rename(model)

    @contextmanager
    def started(cache_bytes: int, checkouts: list[Path] = checkouts) -> Iterator[list[ModelNode]]:
        with ExitStack() as stack:
            copies = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))
            yield [
                stack.enter_context(running(checkout, copy_of(model, copies / str(port)), port, rows, cache_bytes))
                for checkout, port in zip(checkouts, ports, strict=False)
            ]

    def is_chosen(name: str) -> bool:
        return not options.only or any(word in name for word in options.only)

    report = partial(show, as_json=options.json)
    for is_cached in False, True:
        if reads := [read for read in rows.reads() if is_chosen(read.name) and read.is_cached == is_cached]:
            with started(LARGE_CACHE_BYTES if is_cached else CACHE_BYTES) as nodes:
                if not is_cached:
                    report("start", [{"cpu_ms": 1e3 * node.wait_until_quiet()} for node in nodes])
                for read in reads:
                    report(read.name, measure(read, nodes))
    if is_chosen(BESIDE_SCANS):
        figures = []
        for checkout in checkouts:
            with started(SMALL_CACHE_BYTES, [checkout]) as [node]:
                figures.append(measure_beside_scans(node))
                node.kill()  # 0.9.0 would work on its unfinished pages for minutes
        report(BESIDE_SCANS, figures)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--against", type=lambda text: Path(text).resolve(), help="another checkout, which has a .venv of its own")
    add("--keep", type=Path, help="load the model into this folder once, and reuse it")
    add("--only", nargs="+", metavar="WORD", help="measure only the reads with one of these words in their name")
    add("--rows", type=int, default=3_000_000, help="default: 3,000,000")
    add("--shards", type=int, default=119, help="default: 119")
    add("--port", type=int, help="use this port and the next one; default: free ones")
    add("--json", action="store_true", help="print a line of JSON for each read")
    options = parser.parse_args()
    if options.rows < ROWS_MIN:
        parser.error(f"--rows must be at least {ROWS_MIN}")
    if options.against and not (options.against / ".venv/bin/python").exists():
        parser.error(f"{options.against} has no .venv: run .ci/install there")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Stopped by a signal."))  # so that the clusters stop
    with tempfile.TemporaryDirectory(prefix="shardkv-large-") as temporary:
        folder = Path(options.keep or temporary).resolve()
        folder.mkdir(exist_ok=True)
        run(folder, options)


if __name__ == "__main__":
    main()
