"""Measures and prints the steps of the benchmark `gigabytes`, and stops it before the disk is full."""

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from shardkv.cli.loadgen.cpu import cpu_s
from tests.bench.engine_contenders import directory_bytes
from tests.bench.footprint import pss_bytes
from tests.bench.gigabytes_callers import BenchCaller, CallLog
from tests.bench.report import note

GB = 1e9
FREE_BYTES_MIN = 10 * GB
FREE_BYTES_MARGIN = 2 * GB
"""What a store may write between two samples, and while it stops."""
SAMPLE_INTERVAL_S = 2.0
COLUMNS = {
    "seconds": "s",
    "cpu_s": "CPU s",
    "cpu_s_per_gb": "per GB",
    "longest_call_s": "longest s",
    "failed_calls": "failed",
    "memory_mb": "memory MB",
    "disk_gb": "disk GB",
}

Figures = dict[str, Any]


def require_space(directory: Path, needed_bytes: float = 0) -> None:
    free_bytes = shutil.disk_usage(directory).free
    least_bytes = FREE_BYTES_MIN + FREE_BYTES_MARGIN + needed_bytes
    if free_bytes < least_bytes:
        raise SystemExit(
            f"Stopped: {directory} has {free_bytes / GB:.1f} GB free, and the benchmark needs {least_bytes / GB:.1f}. "
            "Pass fewer --gigabytes, or a --directory on a larger disk."
        )


def print_heading() -> None:
    print(f"{'':<9}{'step':<22}" + "".join(f"{title:>11}" for title in COLUMNS.values()), flush=True)


def print_figures(store: str, step: str, figures: Figures, *, as_json: bool) -> None:
    rounded = {name: float(f"{each:.4g}") if isinstance(each, float) else each for name, each in figures.items()}
    if as_json:
        print(json.dumps({"store": store, "step": step} | rounded), flush=True)
        return
    cells = "".join(f"{rounded.pop(name, '-'):>11}" for name in COLUMNS)
    others = "".join(f"  {name}={each}" for name, each in rounded.items())
    note("")
    print(f"{store:<9}{step:<22}{cells}{others}", flush=True)


class StepMeter:
    """Measures the process `pid` with all its descendants, and the files in `directory`."""

    def __init__(self, store: str, pid: int, directory: Path, *, as_json: bool) -> None:
        self.directory = directory
        self.calls = CallLog()
        """Those of the driver itself."""
        self.callers: list[BenchCaller] = []
        self.describe: Callable[[], Figures] = dict
        """Returns further figures for the end of each step."""
        self.cpu_correction_s = 0.0
        self.steps: dict[str, Figures] = {}
        self._store = store
        self._process = psutil.Process(pid)
        self._as_json = as_json
        self._step = ""
        self._sampled_at = 0.0
        self._peak_memory_bytes = 0
        self._peak_disk_bytes = 0

    def cpu_s(self) -> float:
        return cpu_s(self._process.pid) + self.cpu_correction_s

    def read_bytes(self) -> int:
        """Return how much the running processes have read from the disk."""
        total = 0
        for process in (self._process, *self._process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total += process.io_counters().read_bytes
        return total

    @contextmanager
    def step(self, name: str) -> Iterator[Figures]:
        """Measure a block, and print its line. The block may add figures; `gb` is the data that it has handled."""
        self._step = name
        self._peak_memory_bytes = self._peak_disk_bytes = 0
        started, cpu_before_s = time.perf_counter(), self.cpu_s()
        figures: Figures = {}
        yield figures
        figures["seconds"] = time.perf_counter() - started
        figures["cpu_s"] = self.cpu_s() - cpu_before_s
        if figures.get("gb"):
            figures["cpu_s_per_gb"] = figures["cpu_s"] / figures["gb"]
        self._sample()
        logs = [self.calls.take(), *(caller.calls.take() for caller in self.callers)]
        figures["longest_call_s"] = max(longest_s for longest_s, _ in logs)
        figures["failed_calls"] = sum(failures for _, failures in logs)
        figures["memory_mb"] = round(self._peak_memory_bytes / 1e6)
        figures["disk_gb"] = self._peak_disk_bytes / GB
        self.report(name, figures | self.describe())

    def report(self, name: str, figures: Figures) -> None:
        self.steps[name] = figures
        print_figures(self._store, name, figures, as_json=self._as_json)

    def tick(self, progress: str = "") -> None:
        """Take a sample if one is due. Every long loop must call this, since it also guards the disk."""
        if time.monotonic() >= self._sampled_at + SAMPLE_INTERVAL_S:
            note(f"{self._store}, {self._step}: {progress}")
            self._sample()

    def _sample(self) -> None:
        self._sampled_at = time.monotonic()
        require_space(self.directory)
        for caller in self.callers:
            caller.require_no_error()
        self._peak_memory_bytes = max(self._peak_memory_bytes, pss_bytes(self._process))
        self._peak_disk_bytes = max(self._peak_disk_bytes, directory_bytes(str(self.directory)))
