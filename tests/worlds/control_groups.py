"""Real limits on the memory and the CPU time of processes, as in a container. Needs root; skips the test otherwise.

    with ControlGroup(memory_bytes=256 * MIB, cores=0.5) as group:
        process = subprocess.Popen(group.command(["shardkv", "node", "run", ...]))
        ...
        assert group.kills == 0

Invariant: only groups below that of this process are created or changed, and `close` removes them.
"""

import os
import signal
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

from tests.worlds.waiting import until

ROOT = Path("/sys/fs/cgroup")
CPU_PERIOD_US = 100_000
SAMPLE_INTERVAL_S = 0.02
_numbers = count()


class ControlGroup:
    """A group for one process and its children, of version 1 or 2. A limit of 0 means none."""

    def __init__(self, *, memory_bytes: int = 0, cores: float = 0.0) -> None:
        self.peak_bytes = 0
        """The highest `used_bytes` among the samples. The kernel's own peak includes the page cache."""
        self._is_unified = (ROOT / "cgroup.controllers").exists()
        self._directories: dict[str, Path] = {}
        self._closed = threading.Event()
        name = f"shardkv-test-{os.getpid()}-{next(_numbers)}"
        try:
            for controller in ("memory", "cpu") if cores else ("memory",):
                directory = self._own_group(controller) / name
                directory.mkdir(exist_ok=True)
                self._directories[controller] = directory
            self.limit_memory(memory_bytes)
            if cores:
                self.limit_cpu(cores)
        except OSError as error:
            self.close()
            pytest.skip(f"control groups with limits cannot be created here: {error}")
        threading.Thread(target=self._sample, daemon=True).start()

    def __enter__(self) -> ControlGroup:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def command(self, words: Sequence[object]) -> list[str]:
        """Return a command that enters the group and then becomes `words`, so the program sees its limits at once."""
        enter = "".join(f"echo $$ >'{each}/cgroup.procs' && " for each in set(self._directories.values()))
        return ["sh", "-c", enter + 'exec "$@"', "sh", *map(str, words)]

    def add(self, pid: int) -> None:
        """Move a running process in. The memory that it already has stays charged to its former group."""
        for directory in set(self._directories.values()):
            (directory / "cgroup.procs").write_text(str(pid))

    def add_with_children(self, pid: int) -> None:
        for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
            self.add(process.pid)

    def limit_memory(self, memory_bytes: int) -> None:
        """Set the limit, which swap does not extend."""
        directory = self._directories["memory"]
        if self._is_unified:
            (directory / "memory.max").write_text(str(memory_bytes or "max"))
        else:
            (directory / "memory.limit_in_bytes").write_text(str(memory_bytes or -1))
        with suppress(OSError):  # a kernel without swap
            (directory / ("memory.swap.max" if self._is_unified else "memory.swappiness")).write_text("0")

    def limit_cpu(self, cores: float) -> None:
        """Change the quota. Requires: the group was created with one."""
        directory, quota_us = self._directories["cpu"], int(cores * CPU_PERIOD_US)
        if self._is_unified:
            (directory / "cpu.max").write_text(f"{quota_us or 'max'} {CPU_PERIOD_US}")
        else:
            (directory / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    @property
    def kills(self) -> int:
        """Number of processes that the kernel has killed for memory."""
        return self._counters("memory.events" if self._is_unified else "memory.oom_control")["oom_kill"]

    @property
    def used_bytes(self) -> int:
        """Memory of the processes, without the page cache."""
        return self._counters("memory.stat")["anon" if self._is_unified else "total_rss"]

    @property
    def pids(self) -> list[int]:
        return list(map(int, (self._directories["memory"] / "cgroup.procs").read_text().split()))

    def kill(self) -> None:
        """Kill all processes of the group, and wait until they have exited."""

        def is_empty() -> bool:
            for pid in self.pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not self.pids

        until(is_empty)

    def close(self) -> None:
        self._closed.set()
        if self._directories:
            self.kill()
        until(self._remove)

    def _remove(self) -> bool:
        for directory in self._directories.values():
            with suppress(OSError):  # its last process is still exiting
                directory.rmdir()
        return not any(map(Path.exists, self._directories.values()))

    def _own_group(self, controller: str) -> Path:
        wanted = "" if self._is_unified else controller
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if wanted in controllers.split(","):
                return ROOT / wanted / group.lstrip("/")
        raise OSError(f"there is no {controller} controller")

    def _counters(self, name: str) -> dict[str, int]:
        lines = (self._directories["memory"] / name).read_text().splitlines()
        return {key: int(value) for key, value in map(str.split, lines)}

    def _sample(self) -> None:
        with suppress(OSError):  # the group was removed
            while not self._closed.wait(SAMPLE_INTERVAL_S):
                self.peak_bytes = max(self.peak_bytes, self.used_bytes)
