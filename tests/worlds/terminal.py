"""A `shardkv` command that runs on a terminal of its own."""

import os
import pty
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

HANGS_S = 60
"""Only a command that hangs takes so long."""
ESCAPES = re.compile(rb"\x1b\[[0-9;?]*[a-zA-Z]")


class Terminal:
    """A `shardkv` command that has a terminal for input and output."""

    def __init__(self, *arguments: str, home: Path, program: list[str] | None = None) -> None:
        self._ours, theirs = pty.openpty()
        self._seen = b""
        self.process = subprocess.Popen(
            program or [sys.executable, "-m", "shardkv", *arguments],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env={**os.environ, "HOME": str(home), "TERM": "xterm", "PROMPT_TOOLKIT_NO_CPR": "1"},
        )
        os.close(theirs)

    def type(self, text: str) -> None:
        os.write(self._ours, text.encode())

    def wait_for(self, pattern: str, *, timeout_s: float = HANGS_S) -> str:
        """Until the output since the last match has `pattern`; what came up to its end."""
        end = time.monotonic() + timeout_s
        while not (found := re.search(pattern.encode(), ESCAPES.sub(b"", self._seen))):
            assert time.monotonic() < end, f"{pattern!r} not in {self._seen!r}"
            if select.select([self._ours], [], [], 0.05)[0]:
                try:
                    self._seen += os.read(self._ours, 65536)
                except OSError:
                    time.sleep(0.01)
        text = ESCAPES.sub(b"", self._seen)
        self._seen = text[found.end() :]
        return text[: found.end()].decode()

    def rest(self) -> str:
        """What an ended command printed after the last match."""
        while select.select([self._ours], [], [], 0.05)[0]:
            try:
                self._seen += os.read(self._ours, 65536)
            except OSError:
                break
        return self._seen.decode()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._ours)


@contextmanager
def terminal(*arguments: str, home: Path, program: list[str] | None = None) -> Iterator[Terminal]:
    opened = Terminal(*arguments, home=home, program=program)
    try:
        yield opened
    finally:
        opened.close()
