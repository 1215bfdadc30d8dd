"""The kinds of search, and a turn: one short run of a kind, at idle priority."""

import os
import random
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.simulation.checks import waivers
from tests.worlds.cpu import become_idle

ROOT = Path(__file__).resolve().parents[2]
SHARES = {"schedules": 10, "scenarios": 2, "interruptions": 1, "sites": 2, "model": 3, "properties": 4}
"""Each kind, with its share of the time. Random schedules compare the most for a second of CPU."""
SIMULATED = {
    "schedules": [],
    "scenarios": ["--scenario=all", "--shuffle"],
    "interruptions": ["--scenario=all/", "--shuffle"],
    "sites": ["--scenario=operator_runs_three_sites", "--seeds=1000"],
}
"""The kinds on virtual time, with their options. A busy machine cannot change their results."""
TURN_CPU_S = 30
"""For the simulation, whose imports then take a twentieth."""
JOINS_SEARCH = re.compile(r"^from hypothesis|^from tests\.cases import .*\bseeds\b|^@pytest\.mark\.search", re.M)
STORY = re.compile(r"^\S.* results, trace \w+\n", re.M)
BUSY_SHARE = 0.6
"""The machine is busy while programs of normal priority use this share of all cores."""


class Finding(NamedTuple):
    text: str
    command: str
    """Repeats it."""


def files_of(kind: str) -> Iterator[str]:
    """Yield the test files of `model` or `properties` endlessly, in random order."""
    paths = [path for path in ROOT.glob("tests/**/test_*.py") if JOINS_SEARCH.search(path.read_text("utf-8"))]
    names = [path.relative_to(ROOT).as_posix() for path in paths]
    chosen = [name for name in names if name.startswith("tests/model/") == (kind == "model")]
    random.shuffle(chosen)
    yield from cycle(chosen)


class Turn:
    """A running process. Its subclasses read its output."""

    def __init__(self, kind: str, arguments: list[str], **variables: str) -> None:
        self.kind = kind
        self.started_s = time.monotonic()
        self.is_cut_short = False
        self._machine_times = psutil.cpu_times()
        self._output = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115 - `outcome` closes it
        self._prefix = [*(f"{name}={value}" for name, value in variables.items()), "python"]
        self.command = shlex.join([*self._prefix, *arguments])
        self.notes = []
        """What it has left unchecked."""
        self.waived = []
        """For each run that has applied waivers: their counts."""
        self.process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=ROOT,
            env=os.environ | {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "", "PYTEST_ADDOPTS": ""} | variables,
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=self._output,
            start_new_session=True,
            preexec_fn=become_idle,
        )

    def machine_was_busy(self) -> bool:
        """The kernel's time is left out, since it has no priority that would tell whose it is."""
        before, now = self._machine_times, psutil.cpu_times()
        return now.user - before.user > BUSY_SHARE * (sum(now) - now.system - sum(before) + before.system)

    def outcome(self) -> tuple[int, list[Finding]]:
        """Return the number of finished runs, and their findings. Requires: the process has ended."""
        with self._output:
            self._output.seek(0)
            output = self._output.read()
        runs, findings = self._read(output)
        if self.process.returncode and not findings and not self.is_cut_short:
            text = f"It ended with exit code {self.process.returncode}.\n{output[-5000:]}"
            findings.append(Finding(text, self.command))
        return runs, findings

    def _read(self, output: str) -> tuple[int, list[Finding]]:
        raise NotImplementedError


class SimulationTurn(Turn):
    def __init__(self, kind: str, seed: int) -> None:
        limits = [f"--seed={seed}", f"--cpu-seconds={TURN_CPU_S}", "--keep-going"]
        super().__init__(kind, ["-m", "tests.simulation", *SIMULATED[kind], *limits])

    def _read(self, output: str) -> tuple[int, list[Finding]]:
        self.waived = waivers.parse_reports(output)
        *parts, _ = re.split(r"  To replay it: (.*)\n", output)
        texts = (STORY.split(before)[-1] for before in parts[::2])
        return len(STORY.findall(output)), list(map(Finding, texts, parts[1::2], strict=False))


class PytestTurn(Turn):
    def __init__(self, kind: str, seed: int, file: str) -> None:
        super().__init__(kind, ["-m", "pytest", file, "-x", "-rfEs", "--tb=short", "--color=no"], SEARCH_SEED=str(seed))

    def _read(self, output: str) -> tuple[int, list[Finding]]:
        summary = output.rstrip().rpartition("\n")[2]
        runs = sum(map(int, re.findall(r"(\d+) (?:passed|failed)", summary)))
        self.notes += re.findall(r"^SKIPPED .*", output, re.M)
        failed = re.search(r"^(?:FAILED|ERROR) (tests/.*?)(?: - .*)?$", output, re.M)
        if self.is_cut_short:  # a failure may come from the interruption, which also reaches the test's servers
            self.notes.append(f"Not finished: {self.command}")
        if self.is_cut_short or not failed:
            return runs, []
        report, _, logs = output.partition("- Captured ")  # long logs must not push the error out
        text = report[-20_000:] + logs[-3000:]
        if self.machine_was_busy():
            text += "The machine was busy, so a timeout may only mean that this test was starved.\n"
        return runs, [Finding(text, shlex.join([*self._prefix, "-m", "pytest", failed[1]]))]
