"""Runs the tasks of an import through the caller's `map`, and reports their progress. There is no scheduler here."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Literal

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.public import public

TaskMap = Callable[[Any, Any], Iterable[Any]]
"""Calls a function with each item, anywhere. It returns the results or their futures, in any order."""
Note = Callable[[str], object]
"""Takes a warning or remark for the user."""
ImportPhase = Literal["checking", "importing", "reading", "dividing", "sorting", "copying", "replicating"]

FILE_NOTES_MAX = 20
"""The files of a folder tend to share their oddities, and there may be thousands."""


@public("shardkv.importing")
class ImportProgress(msgspec.Struct, frozen=True):
    """A report to the `on_progress` function of an import."""

    phase: ImportPhase
    done: int
    """The finished bytes of this phase. While a DataFrame is read, its finished partitions."""
    total: int
    """0: unknown."""
    rows: int
    note: str = ""
    """A warning or remark for the user."""


def run_tasks[T, R](task_map: TaskMap | None, task: Callable[[T], R], items: Sequence[T]) -> Iterator[tuple[int, R]]:
    """Yield the position and result of each item. Without `task_map`, the tasks run here, in order."""
    # Dask would return the results of an earlier call for equal tasks, without running them.
    numbered = partial(_run_task, task, os.urandom(8))
    count = 0
    for outcome in (task_map or map)(numbered, list(enumerate(items))):
        yield outcome if isinstance(outcome, tuple) else outcome.result()
        count += 1
    if count != len(items):
        raise InvalidArgument(f"`map` has returned {count} results for {len(items)} tasks.")


def _run_task[T, R](task: Callable[[T], R], run_id: bytes, item: tuple[int, T]) -> tuple[int, R]:
    return item[0], task(item[1])


class ImportMeter:
    """Counts the finished work, collects the notes, and passes both on."""

    def __init__(self, on_progress: Callable[[ImportProgress], object] | None) -> None:
        self.notes: list[str] = []
        self._on_progress = on_progress or (lambda progress: None)
        self._phase: ImportPhase = "checking"
        self._done = self._total = self._rows = self._file_notes = 0

    def start(self, phase: ImportPhase, total: int, done: int = 0) -> None:
        self._phase = phase
        self._total = total
        self._done = done
        self.within_task(0, 0)

    def for_check(self, total: int) -> ImportMeter:
        """Return the meter of a check. It reports no notes, since the import itself does."""

        def report(progress: ImportProgress) -> None:
            if not progress.note:
                self._on_progress(ImportProgress("checking", progress.done, total, progress.rows))

        return ImportMeter(report)

    def within_task(self, done: int, rows: int) -> None:
        """Report the progress of an unfinished task in this process."""
        self._on_progress(ImportProgress(self._phase, self._done + done, self._total, self._rows + rows))

    def advance(self, done: int, rows: int = 0, notes: Iterable[str] = ()) -> None:
        """Count a finished task."""
        self._done += done
        self._rows += rows
        for note in notes:
            self.remark(note)
        self.within_task(0, 0)

    def remark(self, text: str) -> None:
        """Pass on a note about one file, unless there have been too many."""
        self._file_notes += text not in self.notes
        # Remarks must not crowd out warnings.
        limit = FILE_NOTES_MAX * (50 if "Warning: " in text else 1)
        self.note(text if self._file_notes <= limit else "Remarks on further files are not shown.")

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)
            self._on_progress(ImportProgress(self._phase, self._done, self._total, self._rows, text))
