"""The steps of the benchmark `gigabytes` that are the same for a cluster and for RocksDB."""

import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from tests.bench.gigabytes_callers import BATCH_KEYS, FORK
from tests.bench.gigabytes_meter import GB, Figures, StepMeter
from tests.bench.gigabytes_rows import SHAPE, KeyTally, check, keys_of, random_keys, values_of

BATCH_ROWS = 2000
PARTS_MIN = 20
"""The load is reported for each GB, but in at least this many parts."""
FIRST_LATE_PART = 9
QUIET_S = 6.0
"""Longer than a node waits before it flushes an idle memtable."""
QUIET_CPU_SHARE = 0.1
SETTLE_S_PER_GB = 30
SINGLE_GETS = 3000
BATCHES = 30


class LoadedStore:
    """A store with its rows. `is_embedded`: it runs in this process, whose time for making rows must not count."""

    def __init__(
        self,
        meter: StepMeter,
        write: Callable[[Sequence[bytes], Sequence[bytes]], object],
        get: Callable[[bytes], bytes | None],
        get_many: Callable[[list[bytes]], Sequence[bytes | None]],
        *,
        is_embedded: bool = False,
        read_share: float = 1,
    ) -> None:
        self.meter = meter
        self.written = KeyTally(read_share)
        self._write = write
        self._get = get
        self._get_many = get_many
        self._is_embedded = is_embedded
        self._rows = FORK.Value("q", 0)

    def rows(self) -> int:
        """Return the number of acknowledged rows, also in a forked process."""
        return int(self._rows.value)

    def load(self, gigabytes: float) -> None:
        parts = max(PARTS_MIN, round(gigabytes))
        bounds = [round(gigabytes * GB / SHAPE.row_bytes * part / parts) for part in range(parts + 1)]
        lines = []
        for part, (first, end) in enumerate(pairwise(bounds), start=1):
            name = f"load {part}/{parts}"
            with self.meter.step(name) as figures:
                for keys in self.write_rows(range(first, end)):
                    self.written.add(keys)
                    self._rows.value += len(keys)
                figures["gb"] = (end - first) * SHAPE.row_bytes / GB
            lines.append(self.meter.steps[name])
        self.meter.report("load", _total(lines))

    def write_rows(self, numbers: range) -> Iterator[list[bytes]]:
        """Write these rows, and yield the keys of each batch once it is acknowledged."""
        for first in range(0, len(numbers), BATCH_ROWS):
            started = time.thread_time()
            keys = keys_of(numbers[first : first + BATCH_ROWS])
            values = values_of(keys)
            self.meter.tick(f"{first / len(numbers):.0%}")
            if self._is_embedded:
                self.meter.cpu_correction_s -= time.thread_time() - started
            self._write(keys, values)
            yield keys

    def settle(self, seconds_max: float | None, flush: Callable[[], object] = bool) -> None:
        """Wait for the compactions that the load has left to do. `flush`: for a store that does not flush when idle."""
        with self.meter.step("settle") as figures:
            flush()
            figures["gb"] = self.rows() * SHAPE.row_bytes / GB
            if seconds_max is None:
                seconds_max = 2 * QUIET_S + SETTLE_S_PER_GB * figures["gb"]
            deadline = time.monotonic() + seconds_max
            figures["is_quiet"] = False
            while not figures["is_quiet"] and time.monotonic() < deadline:
                before_s = self.meter.cpu_s()
                for _ in range(10):
                    time.sleep(QUIET_S / 10)
                    self.meter.tick("waiting for compactions")
                figures["is_quiet"] = self.meter.cpu_s() - before_s < QUIET_CPU_SHARE * QUIET_S

    def time_gets(self) -> None:
        """Get random keys, with the page cache as the load has left it, and then with an empty one."""
        with self.gets("batches of gets", BATCHES * BATCH_KEYS) as (keys, _):
            for first in range(0, len(keys), BATCH_KEYS):
                batch = keys[first : first + BATCH_KEYS]
                check(batch, self.meter.calls.timed(self._get_many, batch))
                self.meter.tick()
        self._time_single_gets("gets")
        forget_pages(self.meter.directory)
        self._time_single_gets("cold gets, 1 caller")

    def _time_single_gets(self, name: str) -> None:
        with self.gets(name, SINGLE_GETS) as (keys, figures):
            times_s = []
            for key in keys:
                started = time.perf_counter()
                value = self.meter.calls.timed(self._get, key)
                times_s.append(time.perf_counter() - started)
                check([key], [value])
                self.meter.tick()
            figures |= latencies(times_s)

    @contextmanager
    def gets(self, name: str, count: int) -> Iterator[tuple[list[bytes], Figures]]:
        """A step whose block gets the random keys that it is given."""
        keys = random_keys(self.rows(), min(count, self.rows()))
        with self.meter.step(name) as figures:
            read_bytes, cpu_s, started = self.meter.read_bytes(), self.meter.cpu_s(), time.perf_counter()
            yield keys, figures
            figures["gets_per_s"] = len(keys) / (time.perf_counter() - started)
            figures["cpu_us_per_get"] = 1e6 * (self.meter.cpu_s() - cpu_s) / len(keys)
            figures["disk_kb_per_get"] = (self.meter.read_bytes() - read_bytes) / 1e3 / len(keys)
            figures["gb"] = len(keys) * SHAPE.row_bytes / GB


def latencies(times_s: Sequence[float]) -> Figures:
    ordered = sorted(times_s)
    return {"p50_ms": 1e3 * statistics.median(ordered), "p99_ms": 1e3 * ordered[len(ordered) * 99 // 100]}


def forget_pages(directory: Path) -> None:
    """Remove a store's tables from the page cache, and leave the rest of the machine alone."""
    for folder, _, names in os.walk(directory):
        for name in names:
            if name.endswith(".sst"):
                with suppress(FileNotFoundError), Path(folder, name).open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _total(parts: Sequence[Figures]) -> Figures:
    total = {name: sum(part[name] for part in parts) for name in ("gb", "seconds", "cpu_s", "failed_calls")}
    total |= {name: max(part[name] for part in parts) for name in ("longest_call_s", "memory_mb", "disk_gb")}
    total["cpu_s_per_gb"] = total["cpu_s"] / total["gb"]
    first = total["first_cpu_s_per_gb"] = parts[0]["cpu_s_per_gb"]
    late = total["from_9th_cpu_s_per_gb"] = statistics.mean(
        part["cpu_s_per_gb"] for part in parts[FIRST_LATE_PART - 1 :]
    )
    if first > 0:  # the system counts CPU time in hundredths of a second
        total["from_9th_against_first"] = late / first
    return total
