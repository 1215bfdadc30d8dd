"""Runs the simulation in a process of its own, since it replaces the clock and the sockets of its process."""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.__main__ import EXIT_CODE

ROOT = Path(__file__).parents[2]


class Simulator:
    """One process for many tests, since its imports cost more than most stories. Each story runs in a fork of it."""

    def __init__(self):
        self._process = None

    def run(self, *arguments):
        """Return the exit code and the output of `python -m tests.simulation` with these arguments."""
        if self._process is None:
            command = [sys.executable, "-m", "tests.simulation", "--batch"]
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            self._process = subprocess.Popen(command, cwd=ROOT, text=True, process_group=0, **streams)
        output = ""
        try:
            print(shlex.join(map(str, arguments)), file=self._process.stdin, flush=True)
            for line in self._process.stdout:
                if line.startswith(EXIT_CODE):
                    return int(line.removeprefix(EXIT_CODE)), output
                output += line
            pytest.fail(f"The simulation has ended:\n{output}")
        except BaseException:
            self.stop()  # or the next test would read the rest of this output
            raise

    def assert_no_finding(self, runs, *arguments):
        """Return the digest of each run's trace."""
        code, output = self.run(*arguments)
        assert code == 0, output
        assert f"{runs} runs, 0 with findings" in output
        return re.findall(r"trace (\w+)$", output, re.MULTILINE)

    def stop(self):
        if process := self._process:
            self._process = None
            os.killpg(process.pid, signal.SIGINT)
            process.communicate()


@pytest.fixture(scope="package")
def simulator():
    running = Simulator()
    yield running
    running.stop()
