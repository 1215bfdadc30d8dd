"""What a command with --json prints when it ends: its result, the reason for its failure, or both.

Invariant: both are in one object, so the result of a command that prints only one is held back until then.
"""

import json
from contextvars import ContextVar
from typing import Any

from shardkv.base.units import printable
from shardkv.cli.terminal import echo


class JsonOutput:
    """The output of one command line."""

    def __init__(self, *, is_wanted: bool) -> None:
        self.is_wanted = is_wanted
        """Whether the command line has --json."""
        self.is_stream = False
        """Whether the command prints results as it runs, rather than one at its end."""
        self.is_answer = False
        """Whether exit code 1 only says that a key or job does not exist, which the result shows."""
        self.detail: dict[str, Any] = {}
        """What a command adds to the detail of its error, such as the job that continues after Ctrl-C."""
        self._held: list[Any] = []
        self._error: dict[str, Any] | None = None

    def add(self, result: object) -> None:
        """Print a result, now or at the end."""
        self._held.append(result)
        if self.is_stream:
            self._print_held()

    def fail(self, code: str, message: str, hint: str = "", detail: dict[str, Any] | None = None) -> None:
        """Record why the command fails. That replaces an earlier reason."""
        self._error = {"code": code, "message": message, "hint": hint, "detail": self.detail | (detail or {})}

    def finish(self, exit_code: int) -> None:
        """Print what is left, with an error unless the command has succeeded or answered."""
        if exit_code and self._error is None and not (self.is_answer and exit_code == 1):
            self.fail("incomplete", "The command has not fully succeeded.", "See the other fields, and standard error.")
        if exit_code and self.is_wanted and self._error is not None:
            fields = self._held.pop() if self._held and isinstance(self._held[-1], dict) else {}
            self._print_held()
            # In ASCII, since a message may quote an argument that is not UTF-8.
            echo(json.dumps(fields | {"error": self._error}, separators=(",", ":"), default=_as_text, skipkeys=True))
        self._print_held()

    def _print_held(self) -> None:
        while self._held:
            echo(as_json(self._held.pop(0)), json=True)


OUTPUT: ContextVar[JsonOutput] = ContextVar("json_output")


def current_output() -> JsonOutput:
    """Return the output of the running command line. Outside `main`, nothing is held back."""
    outside = JsonOutput(is_wanted=False)
    outside.is_stream = True
    return OUTPUT.get(outside)


def as_json(value: object) -> str:
    """Return the value as one line of JSON."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=str)


def _as_text(value: object) -> str:
    return printable(value) if isinstance(value, bytes) else str(value)
