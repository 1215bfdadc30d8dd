"""Starts the workers, and hands each one file at a time."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Pipe, wait
from pathlib import Path

import psutil
import pytest

from tests.battery.cpu import become_idle, family_cpu_s, family_wants_cpu
from tests.battery.lanes import COMPUTING, DEFAULT, SUCCESSORS, Job, Lanes
from tests.battery.results import Results

CLEAN_EXITS = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
MARK = "BATTERY_WORKER"
"""The variable by which a worker's descendants are recognized, also orphans in other sessions."""
POLL_INTERVAL_S = 1
CLEAN_UP_S_MAX = 120
HUNG_AFTER_S = 3600
"""For a worker that is frozen, or hangs between its tests. No test takes as long."""


class Worker:
    """A pytest process. It leads a session, so that it gets as large a share of the cores as each of its servers."""

    def __init__(self, lanes: Sequence[str], directory: Path) -> None:
        self.lanes = lanes
        self.jobs = []
        """All that it was given; the last one is running."""
        self.last_heard_s = time.monotonic()
        self.is_leaving = False
        self.channel, theirs = Pipe()
        self._since_s = time.monotonic()
        self._cpu_s = 0.0
        temporary = Path(tempfile.mkdtemp(prefix="", dir=directory))
        self._mark = str(temporary)
        self._log = temporary.with_suffix(".log")
        command = [sys.executable, "-m", "pytest", "-p", "tests.battery.worker", f"--channel={theirs.fileno()}"]
        command += ["-m", "not long" if DEFAULT in lanes else "long", "--durations=100", "-p", "no:cacheprovider"]
        command += [f"--basetemp={temporary}", "-o", "tmp_path_retention_policy=failed"]
        with theirs, self._log.open("w") as log:
            self.process = subprocess.Popen(
                command,
                env=os.environ | {MARK: self._mark},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
                preexec_fn=become_idle if COMPUTING in lanes else None,
            )

    @property
    def job(self) -> Job:
        return self.jobs[-1]

    def send(self, request: object) -> None:
        with suppress(OSError):  # it has died, which the pool notices next
            self.channel.send(request)

    def lap(self) -> tuple[float, float]:
        """Return the wall time and the CPU time since the last call."""
        before_s, before_cpu_s = self._since_s, self._cpu_s
        self._since_s, self._cpu_s = time.monotonic(), family_cpu_s(self.process.pid)
        return self._since_s - before_s, max(0, self._cpu_s - before_cpu_s)

    def has_ended(self) -> bool:
        """Leave it a zombie, so that its pid stays its own."""
        return bool(os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))

    def hangs(self) -> bool:
        silent_s = time.monotonic() - self.last_heard_s
        # At idle priority, one test can take hours. A single look may miss its running process, so there are many.
        if COMPUTING in self.lanes and silent_s > HUNG_AFTER_S / 2 and family_wants_cpu(self.process.pid):
            self.last_heard_s = time.monotonic()
            return False
        return silent_s > HUNG_AFTER_S

    def kill_family(self) -> None:
        self.process.kill()
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get(MARK) == self._mark:
                    process.kill()

    def close(self) -> str:
        """End it with all that it has started. Return a description of its exit, unless that was orderly."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(CLEAN_UP_S_MAX)
        self.kill_family()
        code = self.process.wait()
        output = self._log.read_text(errors="replace")
        if self.is_leaving and code in CLEAN_EXITS:
            return ""
        return f"The worker ended with exit code {code}.\n{output[-5000:]}"


class Pool:
    """`directory`: for the workers' logs and temporary files."""

    def __init__(self, waiting: Lanes, results: Results, directory: Path) -> None:
        self._waiting, self._results, self._directory = waiting, results, directory
        self._workers = []

    def run(self, lanes_of_workers: Sequence[Sequence[str]]) -> None:
        """Run all jobs of these lanes."""
        try:
            for lanes in lanes_of_workers:
                self._start_worker(lanes)
            while self._workers:
                wait([worker.channel for worker in self._workers], POLL_INTERVAL_S)
                for worker in list(self._workers):
                    self._serve(worker)
                self._results.tick(self._running())
        finally:
            try:
                interrupt([worker.process for worker in self._workers])
            finally:
                for worker in self._workers:
                    worker.kill_family()

    def _running(self) -> list[Job]:
        return [worker.job for worker in self._workers if not worker.is_leaving]

    def _start_worker(self, lanes: Sequence[str]) -> None:
        if job := self._waiting.take(lanes, None, self._running()):
            self._workers.append(worker := Worker(lanes, self._directory))
            self._assign(worker, job)
        else:
            for successor in SUCCESSORS.get(tuple(lanes), ()):
                self._start_worker(successor)

    def _assign(self, worker: Worker, job: Job | None) -> None:
        if job:
            worker.jobs.append(job)
            worker.send((job.file, self._results.start(job), slice(job.part, None, job.parts)))
        else:
            worker.is_leaving = True
            worker.send(None)

    def _serve(self, worker: Worker) -> None:
        has_ended = worker.has_ended()  # a fork of it may keep the channel open
        try:
            while worker.channel.poll():
                worker.last_heard_s = time.monotonic()
                if outcome := worker.channel.recv():
                    self._results.add(worker.job, *outcome)
                else:
                    self._results.finish(worker.job, *worker.lap())
                    self._assign(worker, self._waiting.take(worker.lanes, worker.job, self._running()))
        except EOFError, ConnectionResetError:
            has_ended = True
        if has_ended or worker.hangs():
            if problem := worker.close():
                self._results.add(worker.job, "failed", worker.job.file, problem)
                # The cause may be the teardown of a fixture that any of its files has used.
                self._results.forget_passes(worker.jobs)
            self._workers.remove(worker)
            self._start_worker(worker.lanes)


def interrupt(leaders: Sequence[subprocess.Popen]) -> None:
    """Do what Ctrl-C would do to these process groups, so that their tests stop their clusters."""
    for leader in leaders:
        if leader.poll() is None:
            os.killpg(leader.pid, signal.SIGINT)
    for leader in leaders:
        try:
            leader.wait(CLEAN_UP_S_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(leader.pid, signal.SIGKILL)
            leader.wait()


def stop_on_signals() -> None:
    """Raise KeyboardInterrupt for each signal that ends a run, since none of them reaches the children's sessions."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
