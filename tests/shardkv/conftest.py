"""The command line run in this process."""

import io
import sys
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from shardkv.cli import progress
from shardkv.cli.main import main

BUSY_S = 60
"""On a busy machine any command may be silent for longer than a user would accept."""


@dataclass
class Done:
    """What a command left behind."""

    code: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()

    @property
    def lines(self) -> list[str]:
        return self.text.splitlines()


Run = Callable[..., Done]


@pytest.fixture
def run(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Run:
    """`run("get", "k", stdin=b"...")` as a shell would, in this process."""

    monkeypatch.setattr(progress, "SILENT_S", BUSY_S)

    def run_command(*arguments: str, stdin: bytes = b"") -> Done:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        try:
            code = main(list(arguments))
        except SystemExit as exit_asked:
            code = int(exit_asked.code or 0)
        captured = capfdbinary.readouterr()
        return Done(code, captured.out, captured.err.decode())

    return run_command
