"""Progress on stderr: a progress bar on a terminal, and a message if a command prints nothing for a second.

Invariant: the bar is removed at the end, and messages are printed above it.
"""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Self

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, SpinnerColumn, TimeElapsedColumn, TimeRemainingColumn
lazy from rich.progress import Progress as Bar

from shardkv.base.rates import RecentRate, progress_text
from shardkv.cli.terminal import escaped

SILENT_S = 1.0
"""How long a command may wait without any output."""
FIRST_LINE_S, LINE_INTERVAL_S = 2.0, 10.0
"""Without a terminal: the time before the first line of progress, and between two lines."""
_SLOW = "shardkv.slow"


@contextmanager
def message_when_slow(text: str) -> Iterator[None]:
    """Print `text` to stderr after SILENT_S, unless the block has ended or `cancel_slow_message` was called.

    It replaces an earlier such message.
    """
    cancel_slow_message()
    timer = threading.Timer(SILENT_S, click.echo, (text,), {"err": True})
    timer.daemon = True
    click.get_current_context().meta[_SLOW] = timer
    timer.start()
    try:
        yield
    finally:
        _stop(timer)


def cancel_slow_message() -> None:
    """Cancel the message of `message_when_slow`, because the command shows its own progress."""
    context = click.get_current_context(silent=True)
    if context is not None and _SLOW in context.meta:
        _stop(context.meta[_SLOW])


def _stop(timer: threading.Timer) -> None:
    timer.cancel()
    timer.join()  # the command may fork next


class ProgressBar:
    """A progress bar on stderr, if that is a terminal. Use it as a context manager.

    `visible`: False if the output of the command goes to the same terminal.
    """

    def __init__(self, label: str, total: int | None, *, visible: bool = True) -> None:
        self._label = label
        self._total = total
        self._visible = visible
        self._bar: Bar | None = None
        self._started = time.monotonic()

    def _columns(self) -> list[Any]:
        """Return the columns between the label and the text."""
        return [BarColumn(), "{task.percentage:>3.0f}%"]

    def __enter__(self) -> Self:
        if self._visible and sys.stderr.isatty():
            columns: list[Any] = [SpinnerColumn(), "{task.description}", *self._columns(), "{task.fields[text]}"]
            self._bar = Bar(*columns, console=Console(stderr=True), transient=True)
            cancel_slow_message()
            self._bar.start()
            self._bar.add_task(self._label, total=self._total, text="")
        return self

    def __exit__(self, *error: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def update(self, completed: int, text: str, **changed: Any) -> None:
        """Show the progress and `text`. `changed`: a new `description` or `total`."""
        if self._bar is not None:
            self._bar.update(self._bar.task_ids[0], completed=completed, text=text, **changed)

    def print(self, text: str) -> None:
        """Print a line to stderr, above the bar."""
        text = escaped(text)  # it may quote stored text
        if self._bar is not None:
            self._bar.console.print(text, markup=False, highlight=False, soft_wrap=True)
        else:
            click.echo(text, err=True)


class RowProgress(ProgressBar):
    """A progress bar for rows. `total`: bytes to read; None if that is not known, to show only count and rate."""

    def _columns(self) -> list[Any]:
        return [TimeElapsedColumn()] if self._total is None else [*super()._columns(), "ETA", TimeRemainingColumn()]

    def show(self, bytes_done: int, rows: int) -> None:
        cancel_slow_message()
        rate = rows / max(time.monotonic() - self._started, 1e-3)
        self.update(bytes_done, f"{rows:,} rows, {rate:,.0f}/s")


class ByteProgress(ProgressBar):
    """Bytes done and left, the rate and the time left: a bar on a terminal, and otherwise a line now and then.

    `quiet`: show neither. `visible`: False for no bar.
    """

    def __init__(self, label: str, *, quiet: bool = False, visible: bool = True) -> None:
        super().__init__(label, None, visible=visible and not quiet)
        self._quiet = quiet
        self._rate: RecentRate | None = None
        self._line_at = time.monotonic() + FIRST_LINE_S

    def __enter__(self) -> Self:
        if self._quiet:
            cancel_slow_message()
        return super().__enter__()

    def _columns(self) -> list[Any]:
        return [BarColumn(bar_width=10)]  # the figures need most of a line of 80 characters

    def show_bytes(self, done: int, total: int, *, label: str = "", note: str = "") -> None:
        """Show the progress. Call it also while nothing advances, so that the rate falls.

        `total`: 0 if it is not known. `label`: the name of a new phase, which has its own rate. `note`: more to say.
        """
        now = time.monotonic()
        if self._rate is None or label not in ("", self._label):
            self._label = label or self._label
            self._rate = RecentRate(now, done)
        text = progress_text(done, total, self._rate.measure(now, done))
        self.show_text(done, total, f"{text}; {note}" if note else text)

    def show_text(self, done: int, total: int, text: str, *, label: str = "") -> None:
        """Show the progress of a phase that is not measured in bytes."""
        cancel_slow_message()
        if label not in ("", self._label):
            self._label = label
            self._rate = None
        self.update(done, text, description=self._label, total=total or None)
        if not self._quiet and not sys.stderr.isatty() and time.monotonic() >= self._line_at:
            self._line_at = time.monotonic() + LINE_INTERVAL_S
            with suppress(OSError):  # a closed pipe is no reason to end the work
                self.print(f"{self._label}: {text}")
