"""`FinishedParts`: the progress file of an import in parts.

    file = options "\\n" { part "\\n" }     both are JSON; a part is [id, rows, expired rows]

Invariants: it lists a part only after all its rows were acknowledged, and exists only while an import is unfinished.
The id of a part changes with its file, so a corrected file is imported again. An import also works without it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.importing.reader import ReadOptions


class FinishedParts:
    """`path`: None keeps no record."""

    def __init__(self, path: str | os.PathLike[str] | None, warn: Callable[[str], None]) -> None:
        self.path = None if path is None else Path(path)
        self._warn = warn

    def start(
        self, options: ReadOptions, keyspace: str, ids: list[str], *, resume: bool, in_order: bool
    ) -> dict[str, tuple[int, int]]:
        """Return the rows and expired rows of each part that this run can skip. Raises InvalidArgument.

        `in_order`: the last row of a key must win, so a part that runs makes all later ones run again.
        """
        if self.path is None:
            return {}
        header = json.dumps({name: value for name, value in asdict(options).items() if value} | {"keyspace": keyspace})
        finished = self._read(self.path, header) if resume else {}
        if finished.keys() - ids:
            self._warn(
                "Warning: some imported files have changed, and are read again. Their earlier rows are not deleted."
            )
        skipped = {}
        for id in ids:
            if id in finished:
                skipped[id] = finished[id]
            elif in_order:
                break
        # Forget the others now, since this run may stop before it has repeated them.
        self._write("\n".join([header, *(json.dumps([id, *counts]) for id, counts in skipped.items())]), "w")
        return skipped

    def _read(self, path: Path, header: str) -> dict[str, tuple[int, int]]:
        if not path.exists():
            self._warn("This folder has no progress file of such an import; starting with the first row.")
            return {}
        try:
            first, *lines = path.read_text(errors="replace").split("\n")
        except OSError as error:
            raise InvalidArgument(f"Cannot read {path}: {error.strerror}.", hint="Omit --resume.") from None
        if first != header:
            hint = "Pass the same options, or omit --resume to start over."
            raise InvalidArgument(f"The unfinished import was started with {first[:500]}.", hint=hint)
        finished = {}
        for line in lines:
            with suppress(msgspec.DecodeError):  # a crash may have torn it
                id, rows, expired = msgspec.json.decode(line, type=tuple[str, int, int])
                finished[id] = rows, expired
        return finished

    def add(self, id: str, rows: int, expired: int) -> None:
        self._write(json.dumps([id, rows, expired]), "a")

    def _write(self, line: str, mode: str) -> None:
        if self.path is not None:
            try:
                with open(self.path, mode) as file:
                    file.write(line + "\n")
            except OSError as error:
                self._warn(f"Cannot write {self.path}: {error.strerror}. The import continues, but cannot be resumed.")
                self.delete()

    def delete(self) -> None:
        if self.path is not None:
            with suppress(OSError):
                self.path.unlink()
        self.path = None
