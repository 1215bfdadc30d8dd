"""What the commands for backups and standbys print while they run, or wait for a lock."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress

import click

from shardkv.base.backoff import backoff_s
from shardkv.base.units import counted, time_text
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.options import (
    show,
)
from shardkv.cli.progress import FIRST_LINE_S, LINE_INTERVAL_S, ByteProgress, cancel_slow_message, message_when_slow
from shardkv.cli.terminal import escaped
from shardkv.errors import StoreLocked
lazy from shardkv.backup import Progress
lazy from shardkv.backup.times import format_time

LOCK_PAUSE_MIN_S, LOCK_PAUSE_MAX_S = 0.2, 30.0


class BackupProgress(ByteProgress):
    """A bar on a terminal, and otherwise a line now and then. Retries are printed in both cases."""

    VERB = "stored"

    def __init__(self, *, quiet: bool, has_bar: bool) -> None:
        super().__init__("Starting", quiet=quiet, visible=has_bar)
        self.warnings: set[str] = set()
        """The warnings that it has printed."""
        self._is_behind: bool | None = None
        self._problem_at = time.monotonic() + FIRST_LINE_S
        """When the next retry may be printed."""

    def __call__(self, progress: Progress) -> None:
        cancel_slow_message()
        if progress.warning:
            self.warnings.add(progress.warning)
            self.print(f"Warning: {progress.warning}")
        elif progress.phase == "following" and not progress.notice:
            self._show_following(progress)
        elif self._quiet:
            pass
        elif progress.notice:
            self.print(progress.notice)
        else:
            self._show(progress)

    def _show_following(self, progress: Progress) -> None:
        """Print a moment only if it is the first, or follows a problem, and a problem only now and then."""
        if progress.problem:
            if not self._is_behind or time.monotonic() >= self._problem_at:
                self._problem_at = time.monotonic() + LINE_INTERVAL_S
                self.print(f"Warning: changes are not being {self.VERB}. Retrying: {progress.problem}")
            self._is_behind = True
            return
        text = f"{self.VERB.capitalize()} the changes up to {format_time(progress.stored_ms)}."
        self.update(0, text, description="Following", total=None)
        if self._is_behind or (self._is_behind is None and not self._quiet):
            self.print(text)
        self._is_behind = False
        show({f"{self.VERB}_ms": progress.stored_ms})

    def _show(self, progress: Progress) -> None:
        label, done, total = progress.phase.capitalize(), progress.done, progress.total
        if progress.problem:
            if time.monotonic() >= self._problem_at:
                self._problem_at = time.monotonic() + LINE_INTERVAL_S
                self.print(f"Retrying: {progress.problem}")
        elif progress.bytes_total or progress.bytes_done:
            note = f"{done} of {total} shards" if progress.phase == "replicating" else counted(done, "key")
            self.show_bytes(progress.bytes_done, progress.bytes_total, label=label, note=note)
        elif progress.phase == "replicating":
            self.show_text(done, total, f"{done} of {total} shards", label=label)
        elif progress.phase in ("comparing", "writing"):
            self.show_text(done, total, counted(done, "key"), label=label)
        elif total:
            self.show_bytes(done, total, label=label)
        else:
            text = "the nodes flush and compact" if progress.phase == "preparing" else "waiting for the nodes"
            self.show_text(0, 0, text, label=label)

    def print(self, text: str) -> None:
        with suppress(OSError):  # a closed pipe or terminal is no reason to end a backup
            super().print(escaped(text))

    @contextmanager
    def hidden(self) -> Iterator[None]:
        if self._bar is not None:
            self._bar.stop()
        yield
        if self._bar is not None:
            self._bar.start()


@contextmanager
def running(*, quiet: bool = False, when_slow: str = "") -> Iterator[BackupProgress]:
    """Report progress, and free the locks if a signal comes. `when_slow`: a message in place of the bar."""
    if quiet:
        cancel_slow_message()
    with (
        unwinding_on_signals(),
        message_when_slow(when_slow) if when_slow and not quiet else nullcontext(),
        BackupProgress(quiet=quiet, has_bar=not when_slow) as progress,
    ):
        yield progress


def when_unlocked[T](call: Callable[[], T], wait_s: float, progress: BackupProgress) -> T:
    """Repeat a call for up to `wait_s`, while another command holds the lock of its location."""
    if not wait_s >= 0:
        raise click.BadParameter("It must be zero or more.", param_hint="--wait")
    end, failures = time.monotonic() + wait_s, 0
    while True:
        try:
            return call()
        except StoreLocked as error:
            if (left_s := end - time.monotonic()) <= 0:
                raise
            if not failures:
                progress(Progress("preparing", notice=f"{error.message} Waiting for up to {time_text(left_s)}."))
        time.sleep(min(left_s, backoff_s(failures, initial_s=LOCK_PAUSE_MIN_S, max_s=LOCK_PAUSE_MAX_S)))
        failures += 1
