"""The steps of the benchmark `gigabytes` on a cluster."""

import asyncio
import os
import statistics
import subprocess
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain, islice
from operator import lt

import psutil

from shardkv import Admin, AsyncClient, Client, DeadlineExceeded, ShardKVError
from shardkv.cli.loadgen.cpu import cpu_s
from tests.bench.gigabytes_callers import BATCH_KEYS, TIMEOUT_S, BatchReader, CheckingReader, CheckingWriter
from tests.bench.gigabytes_meter import GB, Figures, StepMeter
from tests.bench.gigabytes_rows import KEY_BYTES, SHAPE, KeyTally, WrongAnswer, check, random_keys
from tests.bench.gigabytes_steps import BATCH_ROWS, BATCHES, LoadedStore, forget_pages, latencies
from tests.worlds.cluster import ClusterWorld, shardkv

CALLERS = 32
CONCURRENT_GETS = 10_000
WRITE_ATTEMPTS = 5
ROWS_BEFORE_KILL = 400_000
"""Written again just before the kill, so that the node has a log to replay."""
KILL_STEP = "kill a node"
KILLED = "node-1"
WAIT_S_MAX = 3600
PAGE_STARTS, PAGE_ROWS = 400, 20
"""Only the starts in the lower half of the keys are used, so that enough rows follow."""


def run_each(*steps: Callable[[], None]) -> int:
    """Run steps, and return how many have failed. The others must not be lost, since a load can take an hour."""
    failed = 0
    for step in steps:
        try:
            step()
        except WrongAnswer:
            raise
        except Exception:  # noqa: BLE001  # it is printed and counted
            traceback.print_exc()
            failed += 1
    return failed


class ClusterRun:
    def __init__(self, world: ClusterWorld, db: Client, admin: Admin, *, read_share: float, as_json: bool) -> None:
        self._world = world
        self._db = db
        self._admin = admin
        launcher = psutil.Process(world.pid(KILLED)).ppid()
        self._meter = StepMeter("shardkv", launcher, world.data_dir, as_json=as_json)
        self._meter.describe = self._describe_shards
        self._store = LoadedStore(self._meter, self._write, db.get, self._get_many, read_share=read_share)

    def run(self, gigabytes: float, *, settle_s: float | None, converts: bool) -> int:
        """Run all steps. Returns the number of calls and steps that have failed although every node was up."""
        with ExitStack() as stack:
            for kind in CheckingReader, CheckingWriter:
                caller = kind(self._world.address, self._store.rows)
                stack.enter_context(caller.running())
                self._meter.callers.append(caller)
            self._store.load(gigabytes)
            failed_steps = run_each(
                partial(self._time_pages, "pages after the load"),
                partial(self._store.settle, settle_s),
                partial(self._time_pages, "pages"),
                self._store.time_gets,
                self._time_concurrent_gets,
                self._time_gets_beside_batches,
                self._add_node,
                self._kill_node,
                self._read_back,
            )
        if converts:
            self._meter.callers.clear()
            self._convert()
        steps = [step for name, step in self._meter.steps.items() if name not in ("load", KILL_STEP)]
        return failed_steps + sum(step["failed_calls"] for step in steps)

    def _write(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Repeat a batch that has failed. It is counted, and need not end a run of an hour."""
        for _ in range(WRITE_ATTEMPTS - 1):
            with suppress(ShardKVError):
                self._meter.calls.timed(self._db.batch_put, keys, values)
                return
            self._meter.tick()
        self._meter.calls.timed(self._db.batch_put, keys, values)

    def _get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(self._db.get_many(keys).values())

    def _describe_shards(self) -> Figures:
        return {"shards": len(self._admin.shards())}

    def _time_pages(self, name: str) -> None:
        """Read pages from random keys on, with an empty page cache."""
        starts = [key for key in random_keys(self._store.rows(), min(PAGE_STARTS, self._store.rows())) if key[0] < 0x80]
        forget_pages(self._world.data_dir)
        with self._meter.step(name) as figures:
            times_s, before = [], (self._meter.cpu_s(), self._blocks_read(), self._nodes_cpu_s())
            for start in starts:
                started = time.perf_counter()
                rows = self._meter.calls.timed(list, self._db.scan(start, limit=PAGE_ROWS))
                times_s.append(time.perf_counter() - started)
                keys = [key for key, _ in rows]
                if len(keys) != PAGE_ROWS or keys[0] != start or not all(map(lt, keys, keys[1:], strict=False)):
                    raise WrongAnswer(f"The page from the key {start.hex()} on has wrong keys.")
                loaded = {key: value for key, value in rows if len(key) == KEY_BYTES}
                check([*loaded], [*loaded.values()])
                self._meter.tick()
            figures["cpu_ms_per_page"] = 1e3 * (self._meter.cpu_s() - before[0]) / len(starts)
            figures["node_cpu_ms_per_page"] = 1e3 * (self._nodes_cpu_s() - before[2]) / len(starts)
            figures["blocks_per_page"] = (self._blocks_read() - before[1]) / len(starts)
            figures |= latencies(times_s)

    def _nodes_cpu_s(self) -> float:
        """Return the CPU time of the nodes without their workers."""
        pids = [record["pid"] for record in self._world.records().values() if record["role"] == "node"]
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)

    def _blocks_read(self) -> int:
        return sum(node["engine"]["blocks_read"] for node in self._db.status()["nodes"].values() if node["up"])

    def _convert(self) -> None:
        """Change the keyspace to a range keyspace, as docs/ordered-data.md describes it."""
        self._time_pages("pages before")
        self._command("change the kind", "keyspace", "set", "default", "--partition", "range")
        self._time_pages("pages by range")
        self._read_back("read it again")

    def _command(self, name: str, *words: str) -> None:
        with self._meter.step(name) as figures:
            before = os.times()
            command = shardkv(*words, "--router", self._world.address)
            nothing = subprocess.DEVNULL
            with subprocess.Popen(command, cwd=self._world.directory, stdin=nothing, stdout=nothing) as process:
                try:
                    while process.poll() is None:
                        self._meter.tick()
                        time.sleep(0.05)
                finally:
                    process.terminate()
            if process.returncode:
                raise SystemExit(f"Stopped: `shardkv {' '.join(words)}` has failed.")
            after = os.times()
            figures["command_cpu_s"] = sum(after[2:4]) - sum(before[2:4])
            figures["gb"] = self._store.rows() * SHAPE.row_bytes / GB

    def _time_concurrent_gets(self) -> None:
        async def get_each(db: AsyncClient, keys: list[bytes], times_s: list[float]) -> None:
            for key in keys:
                started = time.perf_counter()
                value = await db.get(key)
                times_s.append(time.perf_counter() - started)
                check([key], [value])

        async def get_all(keys: list[bytes]) -> list[float]:
            times_s: list[float] = []
            async with AsyncClient(self._world.address, timeout=TIMEOUT_S) as db:
                await asyncio.gather(*(get_each(db, keys[caller::CALLERS], times_s) for caller in range(CALLERS)))
            return times_s

        forget_pages(self._world.data_dir)
        with self._store.gets(f"cold gets, {CALLERS} callers", CONCURRENT_GETS) as (keys, figures):
            times_s = asyncio.run(get_all(keys))
            self._meter.calls.add(max(times_s))
            figures |= latencies(times_s)

    def _time_gets_beside_batches(self) -> None:
        """Time the gets of a key in memory, while two callers get batches of cold keys."""
        readers = [BatchReader(self._world.address, self._store.rows) for _ in range(2)]
        self._db.put("hot", "1")
        forget_pages(self._world.data_dir)
        with self._meter.step("gets beside batches") as figures, ExitStack() as stack:
            for reader in readers:
                stack.enter_context(reader.running())
            started = time.perf_counter()
            times_s: dict[int, list[float]] = defaultdict(list)
            while (batches := sum(reader.rounds for reader in readers)) < BATCHES:
                times_s[batches].append(self._time_hot_get())
                for reader in readers:
                    reader.require_no_error()
                self._meter.tick()
                time.sleep(0.001)
            figures["cold_keys_per_s"] = batches * BATCH_KEYS / (time.perf_counter() - started)
            figures |= latencies(list(chain(*times_s.values())))
            # Percentiles hide a stall, since a caller makes few gets during it.
            figures["longest_per_batch_ms"] = 1e3 * statistics.median(map(max, times_s.values()))

    def _time_hot_get(self) -> float:
        started = time.perf_counter()
        if self._meter.calls.timed(self._db.get, "hot") != b"1":
            raise WrongAnswer("The key in memory has a wrong value.")
        return time.perf_counter() - started

    def _add_node(self) -> None:
        with self._meter.step("add a node") as figures:
            added = self._admin.add_node()
            self._wait_for(self._is_ready, "the balance")
            self._admin.wait_job(added.job)
            shards = self._admin.shards()
            moved = figures["moved_shards"] = sum(shard.node == added.node for shard in shards)
            figures["gb"] = self._store.rows() * SHAPE.row_bytes / GB * moved / len(shards)

    def _is_ready(self) -> bool:
        try:
            self._admin.wait_ready(timeout=2)
        except DeadlineExceeded:
            return False
        return True

    def _kill_node(self) -> None:
        rows = self._store.rows()
        with self._meter.step("overwrite") as figures:
            count = sum(map(len, self._store.write_rows(range(min(rows, ROWS_BEFORE_KILL)))))
            figures["gb"] = count * SHAPE.row_bytes / GB
        with self._meter.step(KILL_STEP) as figures:
            node = psutil.Process(self._world.pid(KILLED))
            # Nothing in the cluster waits for the workers of a killed node, so their time would leave the total.
            self._meter.cpu_correction_s += sum(cpu_s(worker.pid) for worker in node.children())
            started = time.perf_counter()
            self._world.kill(KILLED)
            self._wait_for(lambda: not node.is_running(), "the end of the node")
            self._wait_for(self._serves_all_shards, "the restart")
            figures["recovery_s"] = time.perf_counter() - started
            # Calls that were in flight during the outage belong to this step.
            rounds = {caller: caller.rounds for caller in self._meter.callers}
            self._wait_for(lambda: all(caller.rounds > before for caller, before in rounds.items()), "the callers")

    def _serves_all_shards(self) -> bool:
        keys = random_keys(self._store.rows(), BATCH_KEYS)
        try:
            check(keys, self._get_many(keys))
        except ShardKVError:
            return False
        return True

    def _read_back(self, name: str = "read everything") -> None:
        """Scan everything: the keys must be in order, and exactly those that were loaded, each with its value."""
        with self._meter.step(name) as figures:
            found, last = KeyTally(self._store.written.share), b""
            scan = iter(self._db.scan(b"", found.stop))
            while rows := self._meter.calls.timed(list, islice(scan, BATCH_ROWS)):
                keys = [key for key, _ in rows]
                if not all(map(lt, [last, *keys], keys, strict=False)):
                    raise WrongAnswer(f"The scan is out of order after the key {last.hex()}.")
                last = keys[-1]
                loaded = [key for key in keys if len(key) == KEY_BYTES]
                check(loaded, [value for key, value in rows if len(key) == KEY_BYTES])
                found.add(loaded)
                self._meter.tick(f"{found.count / max(1, self._store.written.count):.0%}")
            found.require_same(self._store.written)
            figures["rows"] = found.count
            figures["gb"] = found.count * SHAPE.row_bytes / GB

    def _wait_for(self, is_done: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + WAIT_S_MAX
        while not is_done():
            if time.monotonic() > deadline:
                raise TimeoutError(f"Gave up after waiting {WAIT_S_MAX} s for {what}.\n{self._world.logs()}")
            self._meter.tick(f"waiting for {what}")
            time.sleep(0.02)
