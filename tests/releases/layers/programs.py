"""One process of `program.py` for each release."""

import json
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.worlds.releases import FIFTH, SIXTH, release

TODAY = "today"
COMMITS = {"0.4.0": FIFTH, "0.5.0": SIXTH}


class Answer(NamedTuple):
    result: Any
    error: str | None
    message: str


class ReleasedProgram:
    def __init__(self, process):
        self._process = process

    def call(self, name, **arguments):
        print(json.dumps([name, arguments]), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"The program has crashed in {name}({arguments})."
        return Answer(**json.loads(line))


@contextmanager
def running_programs(address, keyspace):
    """Give the programs by their releases. Each exits at the end of its input."""
    pythons = {name: release(commit).python for name, commit in COMMITS.items()} | {TODAY: sys.executable}
    arguments = "-I", str(Path(__file__).with_name("program.py")), address, keyspace
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        yield {
            name: ReleasedProgram(stack.enter_context(subprocess.Popen([python, *arguments], **pipes)))
            for name, python in pythons.items()
        }
