"""Which tests may run side by side, and in what order.

Real servers miss their heartbeats when they are starved, so only a few of their tests run at once. Tests that only
compute use the CPU time that those leave.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

DEFAULT = "default tests"
SHARED = "default tests that use `shared_cluster`"
"""Most workers take these last, since that cluster costs CPU time from its start on, even idle."""
MACHINES = "long tests that boot machines"
COMPUTING = "long tests that only compute"
PROCESSES = "other long tests"

DEFAULT_WORKERS = [(SHARED, DEFAULT), *[(DEFAULT, SHARED)] * 3]
"""The lanes of each worker, in the order in which it takes them. Default tests wait for half of their time."""
LONG_WORKERS = [(MACHINES,), (PROCESSES,), (COMPUTING,), (COMPUTING,)]
SUCCESSORS = {(MACHINES,): [(PROCESSES,), (PROCESSES,)]}
"""The workers that start when one has no more jobs. A test that boots machines runs as many servers as two others."""

ONLY_COMPUTING = (
    "tests/simulation/*",
    "tests/node/engine/test_*crash.*",
    "tests/node/engine/test_every_fault.*",
    "tests/node/engine/test_late_syncs.*",
    "tests/node/engine/compaction/test_merger.*",
    "tests/node/engine/tablets/test_*_kernel.*",
    "tests/node/replication/test_log.*",
    "tests/node/replication/test_sim.*",
    "tests/shardkv/control/test_planner_goals.*",
)
"""Files whose tests never wait for real time. Their timeouts count CPU time."""
UNRECORDED_S = 1
PARTS = {"tests/simulation/test_scenarios.py": 4}
"""The files whose long tests are divided into this many jobs, since they would leave a core idle."""
ALWAYS_QUICK = (
    "tests/test_readme.py",
    "tests/cluster/test_failover.py",
    "tests/model/test_cluster.py",
    "tests/releases/test_surface.py",
    "tests/simulation/test_simulation.py",
    "tests/node/replication/test_sim.py",
)
"""The slow files that a quick run includes."""


class Job(NamedTuple):
    """Either the default or the long tests of one file, or a part of them."""

    file: str
    is_long: bool
    part: int = 0
    parts: int = 1

    def __str__(self) -> str:
        if self.parts > 1:
            return f"{self.file} (long, {self.part + 1} of {self.parts})"
        return f"{self.file} (long)" if self.is_long else self.file

    @property
    def folder(self) -> str:
        return self.file.rpartition("/")[0]


def jobs_of(file: str, *, is_long: bool) -> list[Job]:
    parts = PARTS.get(file, 1) if is_long else 1
    return [Job(file, is_long, part, parts) for part in range(parts)]


def only_computes(file: str) -> bool:
    return any(fnmatch(file, pattern) for pattern in ONLY_COMPUTING)


def lane_of(job: Job, root: Path) -> str:
    paths = root / job.file, root / job.folder / "conftest.py"
    text = "".join(path.read_text(encoding="utf-8") for path in paths if path.exists())
    if not job.is_long:
        return SHARED if "shared_cluster" in text else DEFAULT
    if only_computes(job.file):
        return COMPUTING
    return MACHINES if "machines_world" in text else PROCESSES


class Lanes:
    """The jobs that no worker has taken yet. Outdated durations only make the order worse."""

    def __init__(self, root: Path, jobs: Iterable[Job], durations: Mapping[str, float]) -> None:
        self._seconds = {job: durations.get(str(job), UNRECORDED_S) for job in jobs}
        self._waiting = defaultdict(list)
        for job in sorted(self._seconds, key=self._seconds.get, reverse=True):
            self._waiting[lane_of(job, root)].append(job)

    def take(self, lanes: Sequence[str], last: Job | None, running: Iterable[Job]) -> Job | None:
        """Return the next job of a worker, or None if its lanes are empty.

        A worker stays in the folder of its last job, since those files share imports and clusters. It then moves to
        the folder that has the most work left for it, and starts with the longest file.
        """
        waiting = next((self._waiting[lane] for lane in lanes if self._waiting[lane]), None)
        if not waiting:
            return None
        left_s = Counter()
        for job in waiting:
            left_s[job.folder] += self._seconds[job]
        if last and last.folder in left_s:
            folder = last.folder
        else:
            workers = Counter(job.folder for job in running)
            folder = max(left_s, key=lambda each: left_s[each] / (1 + workers[each]))
        job = next(job for job in waiting if job.folder == folder)
        waiting.remove(job)
        return job
