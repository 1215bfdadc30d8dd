"""What has passed, and how long it took. Each job has a JSON file, which is also written while the job runs."""

import json
import os
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.battery.inputs import Inputs
from tests.battery.lanes import Job

ALLOWED_SKIPS = {
    "this kernel does not let a process change its command line": "No package can add that to a kernel.",
    "this version of redis-py decodes options twice": "The test compares with redis-py, which is wrong there.",
    "this Python leaves generators open": "Debian 12 has one. See shardkv/transactions/stranded.py.",
    "the benchmark needs 13 GB of free disk space": "It refuses to leave less than 10 GB free, whatever its size.",
}
"""The message of each skip that the battery may have, and why. A missing server is no reason: add it to servers.sh."""
SAVE_INTERVAL_S = 20


@dataclass
class Result:
    key: str = ""
    """The digest of its inputs."""
    is_complete: bool = False
    passed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    """The message, by test."""
    failed_earlier: list[str] = field(default_factory=list)
    """On the same inputs, so a test that is here and in `passed` is unreliable."""
    wall_s: float | None = None
    cpu_s: float | None = None
    """Both are of the last run of the whole job, on any inputs."""

    @property
    def state(self) -> str:
        if self.failed:
            return "failed"
        if any(message not in ALLOWED_SKIPS for message in self.skipped.values()):
            return "skipped"
        return "passed" if self.is_complete else "not run"


class Results:
    """The results of some jobs. Prints failures and progress as they arrive."""

    def __init__(self, directory: Path, inputs: Inputs, jobs: Sequence[Job]) -> None:
        self._directory, self._inputs = directory, inputs
        self.by_job = {job: self._load(job) for job in jobs}
        self.counts = Counter()
        """The tests of this run, by state."""
        self.cpu_s = Counter()
        """The CPU time of this run, by job."""
        self.disturbed = set()
        """The jobs whose inputs were written during this run. Their results are not stored."""
        self._resumed = set()
        self._unsaved = set()
        self._started_s = self._saved_s = time.monotonic()

    def _path(self, job: Job) -> Path:
        part = f".{job.part + 1}-of-{job.parts}" if job.parts > 1 else ""
        return self._directory / ("long" if job.is_long else "default") / f"{job.file}{part}.json"

    def _load(self, job: Job) -> Result:
        try:
            stored = Result(**json.loads(self._path(job).read_text()))
        except OSError, ValueError, TypeError:
            stored = Result()
        key = self._inputs.key(job)
        return stored if stored.key == key else Result(key, wall_s=stored.wall_s, cpu_s=stored.cpu_s)

    def pending(self) -> list[Job]:
        return [job for job, result in self.by_job.items() if result.state != "passed"]

    def forget_passes(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self.by_job[job].is_complete = False
            self.by_job[job].passed = []
            self._store(job)

    def start(self, job: Job) -> set[str]:
        """Return the tests that need not run again."""
        result = self.by_job[job]
        result.failed_earlier = sorted({*result.failed_earlier, *result.failed})
        result.is_complete = False
        result.failed = []
        result.skipped = {}
        if result.passed:
            self._resumed.add(job)
        return set(result.passed)

    def add(self, job: Job, state: str, test: str, text: str) -> None:
        result = self.by_job[job]
        if state == "passed":
            result.passed.append(test)
        elif state == "skipped":
            result.skipped[test] = text
        else:
            print(f"\nFAILED {test}\n{text}\n", flush=True)
            if test in result.failed:  # in its teardown too
                return
            result.failed.append(test)
        self.counts[state] += 1
        self._unsaved.add(job)

    def finish(self, job: Job, wall_s: float, cpu_s: float) -> None:
        result = self.by_job[job]
        result.is_complete = True
        if job not in self._resumed:
            result.wall_s = round(wall_s, 1)
            result.cpu_s = round(cpu_s, 1)
        self.cpu_s[job] = cpu_s
        self._unsaved.add(job)

    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    def tick(self, running: Sequence[Job]) -> None:
        if time.monotonic() < self._saved_s + SAVE_INTERVAL_S:
            return
        self.save()
        left = sum(not result.is_complete for result in self.by_job.values())
        names = ", ".join(Path(job.file).stem for job in running)
        counts = f"{self.counts['passed']} passed, {self.counts['failed']} failed, {left} files left"
        print(f"{self.elapsed_s():5.0f} s: {counts}; running {names}", flush=True)

    def save(self) -> None:
        disturbed_files = self._inputs.disturbed_files()
        self.disturbed |= {job for job in self.by_job if job.file in disturbed_files}
        for job in self._unsaved - self.disturbed:
            self._store(job)
        self._unsaved.clear()
        self._saved_s = time.monotonic()

    def _store(self, job: Job) -> None:
        path = self._path(job)
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(f".{os.getpid()}")
        temporary.write_text(json.dumps(vars(self.by_job[job])))
        temporary.replace(path)
