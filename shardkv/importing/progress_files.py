"""The counts of an import, and the file that keeps them for --resume. Each value below is JSON.

    FinishedParts     options "\\n" { [id, rows, expired] "\\n" } [ position "\\n" ]
                      position = {path, rows, expired, offset, digest}, in the first unfinished part if that is text
    ImportCheckpoint  {rows, offset, digest, options}, beside the only text file of a command
    beside each       { "\\n" [keyspace, prefix in hex] }: the tables, queues and logs that the import creates

A reader skips the lines that it does not know.

Invariants: a file counts only acknowledged rows, and exists only while an import is unfinished. An import also works
without it. The id of a part changes with its file, so a corrected file is imported again.
"""

import json
import os
import shlex
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec

from shardkv.base.data_directory import open_private
from shardkv.base.units import counted
from shardkv.errors import InvalidArgument
from shardkv.importing.parts import InputPart, RowRules, TextPart
from shardkv.importing.reader import format_of_name
from shardkv.importing.sources import PROGRESS_SUFFIX, ImportInput
from shardkv.importing.tasks import Note

RESUME_HINT = " To continue, run the same command with --resume."
OPTIONS_HINT = "Pass the same options, or omit --resume to start over."


class ProgressFile(ABC):
    """`path`: None only counts."""

    def __init__(self, path: str | os.PathLike[str] | None, note: Note) -> None:
        self.path = None if path is None else Path(path)
        self.rows = Counter[str]()
        self.expired = Counter[str]()
        """`rows` and `expired` are by the id of a part, and include the run that was resumed."""
        self.rows_before = 0
        self._note = note
        self._has_stale_owners = False
        """Whether an earlier run's owners are stored. They stay until this run, maybe mistyped, records anything."""

    @abstractmethod
    def start(self, found: ImportInput, rules: RowRules, keyspace: str, *, resume: bool) -> list[InputPart]:
        """Return the parts that remain. Raises InvalidArgument."""

    @abstractmethod
    def reach(self, part: InputPart, position: Any) -> None:
        """Record that the rows of a part are counted up to the position of a batch."""

    def finish(self, part: InputPart) -> None:  # noqa: B027 - the file of a single part is deleted instead
        """Record that all rows of a part are counted."""

    @abstractmethod
    def stop(self) -> str:
        """Say what was stored and how to continue. Deletes a file that would spare nothing."""

    def delete(self) -> None:
        """Delete the file, and stop recording."""
        if self.path is not None:
            with suppress(OSError):
                self.path.unlink()
            with suppress(OSError):
                self._owners_path.unlink()
        self.path = None

    @property
    def _owners_path(self) -> Path:
        assert self.path is not None
        return self.path.with_name(f"{self.path.name.removesuffix(PROGRESS_SUFFIX)}.new{PROGRESS_SUFFIX}")

    @property
    def _has_owners(self) -> bool:
        """Whether rows that were never acknowledged may have created an owner, which only --resume can continue."""
        return self.path is not None and self._owners_path.exists()

    def start_owners(self, keyspace: str, *, resume: bool) -> set[bytes]:
        """Return what `add_owners` has recorded in the run that is resumed."""
        self._has_stale_owners = not resume
        prefixes = set()
        with suppress(OSError):
            for line in self._owners_path.read_bytes().splitlines() if resume and self.path else ():
                with suppress(msgspec.DecodeError, ValueError):  # a crash may have torn it
                    name, prefix = msgspec.json.decode(line, type=tuple[str, str])
                    prefixes |= {bytes.fromhex(prefix)} if name == keyspace else set()
        return prefixes

    def add_owners(self, keyspace: str, prefixes: Collection[bytes]) -> None:
        """Record the prefixes of tables, queues and logs that the import is about to create."""
        if self.path is not None and prefixes:
            self._forget_stale_owners()
            try:
                with open(self._owners_path, "a", opener=open_private) as file:
                    file.writelines(f"\n{json.dumps([keyspace, prefix.hex()])}" for prefix in prefixes)
            except OSError as error:
                self._give_up(error)

    def _forget_stale_owners(self) -> None:
        if self._has_stale_owners:
            self._has_stale_owners = False
            with suppress(OSError):
                self._owners_path.unlink()

    def _give_up(self, error: OSError) -> None:
        self._note(f"Cannot write {self.path}: {error.strerror}. The import continues, but cannot be resumed.")
        self.delete()

    def _write(self, line: str, offset: int = 0) -> None:
        """Replace the file from `offset` on. At 0, that is atomic."""
        if self.path is None:
            return
        self._forget_stale_owners()
        written = self.path if offset else self.path.with_name(self.path.name + ".tmp")
        try:
            with open(written, "a", newline="", opener=open_private) as file:
                file.truncate(offset)
                file.write(line + "\n")
            written.replace(self.path)
        except OSError as error:
            with suppress(OSError):
                written.unlink()
            self._give_up(error)


class _TextPosition(msgspec.Struct):
    path: str
    rows: int
    expired: int
    offset: int
    digest: str


class FinishedParts(ProgressFile):
    def start(self, found: ImportInput, rules: RowRules, keyspace: str, *, resume: bool) -> list[InputPart]:
        options = rules.options.deciding() | {"keyspace": keyspace}
        if rules.table is not None:
            cells = {name: value for name, value in asdict(rules.table.cells).items() if value != ()}  # as in 0.9.0
            options |= {"table": rules.table.name} | cells | {"spreadsheet": False}
            options |= {"quoted_empty": bool(cells["quoted_empty"])} | (
                {"replace": True} if rules.table.replace else {}
            )
        # A run that refused marks has stored none, so either way of reading them can continue it.
        headers = [json.dumps(options)]
        if rules.table is not None and (marks := rules.table.cells.spreadsheet) is not None:
            headers.append(json.dumps(options | {"spreadsheet" if marks else "no_spreadsheet": True}))
        finished, position = self._read(self.path, headers) if resume and self.path else ({}, None)
        if finished.keys() - {part.id for part in found.parts}:
            self._note(
                "Warning: some imported files have changed, and are read again. Their earlier rows are not deleted."
            )
        in_order = found.map is None and not found.has_unique_keys
        remaining: list[InputPart] = []
        for part in found.parts:
            # If the last row of a key must win, a part that runs makes all later ones run again.
            if part.id in finished and not (in_order and remaining):
                self.rows[part.id], self.expired[part.id] = finished[part.id]
            else:
                remaining.append(part)
        # Forget the others now, since this run may stop before it has repeated them.
        self._size = 0
        self._append("\n".join([headers[-1], *map(self._line_of, self.rows)]))
        self._recorded = self.rows.copy()
        if position and remaining:
            self._resume_inside(remaining[0], position, rules)
        if self.rows:
            self._note(f"Resuming after {counted(self.rows.total(), 'row')}.")
        return remaining

    def _resume_inside(self, part: InputPart, position: _TextPosition, rules: RowRules) -> None:
        place, rows = (position.offset, position.digest), position.rows + position.expired
        if isinstance(part, TextPart) and part.file.path == position.path and part.resume_at(*place, rows, rules):
            self.rows[part.id] = position.rows
            self.expired[part.id] = position.expired
            self.reach(part, place)

    def _read(self, path: Path, headers: list[str]) -> tuple[dict[str, tuple[int, int]], _TextPosition | None]:
        if not path.exists():
            self._note("This folder has no progress file of such an import; starting with the first row.")
            return {}, None
        try:
            first, *lines = path.read_text(errors="replace").split("\n")
        except OSError as error:
            raise InvalidArgument(f"Cannot read {path}: {error.strerror}.", hint="Omit --resume.") from None
        if first not in headers:
            raise InvalidArgument(f"The unfinished import was started with {first[:500]}.", hint=OPTIONS_HINT)
        finished = {}
        position = None
        for line in lines:
            with suppress(msgspec.DecodeError):  # a crash may have torn it
                if line.startswith("{"):
                    position = msgspec.json.decode(line, type=_TextPosition)
                else:
                    id, rows, expired = msgspec.json.decode(line, type=tuple[str, int, int])
                    finished[id] = rows, expired
        return finished, position

    def _line_of(self, id: str) -> str:
        return json.dumps([id, self.rows[id], self.expired[id]])

    def _append(self, line: str) -> None:
        self._write(line, self._size)
        self._size += len(line) + 1

    def reach(self, part: InputPart, position: Any) -> None:
        if isinstance(part, TextPart) and self.rows[part.id]:
            reached = _TextPosition(part.file.path, self.rows[part.id], self.expired[part.id], *position)
            self._write(json.dumps(msgspec.structs.asdict(reached)), self._size)
            self._recorded[part.id] = reached.rows

    def finish(self, part: InputPart) -> None:
        self._append(self._line_of(part.id))
        self._recorded[part.id] = self.rows[part.id]

    def stop(self) -> str:
        if not self._recorded and not self._has_owners:
            self.delete()
            return "Any rows that were stored until then stay."
        return f"Stored at least {counted(self._recorded.total(), 'row')}.{RESUME_HINT if self.path else ''}"


class ImportCheckpoint(ProgressFile):
    def start(self, found: ImportInput, rules: RowRules, keyspace: str, *, resume: bool) -> list[InputPart]:
        [part] = found.parts
        assert isinstance(part, TextPart)
        # Progress files of earlier releases have exactly these four options.
        usual = {"format": format_of_name(part.name) or "jsonl", "key": None, "prefix": "", "keyspace": keyspace}
        self._options = usual | rules.options.deciding()
        self._has_started = False
        if resume and self.path:
            self.rows[part.id] = self.rows_before = self._resume(self.path, part, rules)
        return [part]

    def _resume(self, path: Path, part: TextPart, rules: RowRules) -> int:
        try:
            contents = json.loads(path.read_bytes())
            rows, offset, digest = int(contents["rows"]), int(contents["offset"]), contents["digest"]
        except FileNotFoundError:
            self._note(f"No unfinished import of {part.name}; starting with the first row.")
            return 0
        except OSError, ValueError, KeyError, TypeError:
            raise InvalidArgument(f"Cannot read {path}.", hint="Delete it, and import without --resume.") from None
        if contents.get("options") != json.loads(json.dumps(self._options)):
            problem = f"The unfinished import of {part.name} was started with {_options_text(contents.get('options'))}."
            raise InvalidArgument(problem, hint=OPTIONS_HINT)
        if not part.resume_at(offset, digest, rows, rules):
            raise InvalidArgument(
                f"{part.name} has changed since the import stopped, in the part that was already imported.",
                hint="Omit --resume to import the whole file again.",
            )
        self._note(f"Resuming after {counted(rows, 'row')}." if rows else "Resuming with the first row.")
        return rows

    def reach(self, part: InputPart, position: Any) -> None:
        offset, digest = position
        rows = self.rows.total() + self.expired.total()
        self._write(json.dumps({"rows": rows, "offset": offset, "digest": digest, "options": self._options}))
        self._has_started = True

    def stop(self) -> str:
        if not self._has_started:  # a mistyped option must not cost the progress of an earlier run
            return ""
        rows = self.rows.total() + self.expired.total()
        if not rows and not self._has_owners:
            self.delete()
        return f"{counted(rows, 'row')} {'was' if rows == 1 else 'were'} stored.{RESUME_HINT if self.path else ''}"


def _options_text(options: object) -> str:
    """Format options as on the command line."""
    given = options if isinstance(options, dict) else {}
    words = (
        f"--{name.replace('_', '-')}" + ("" if value is True else f" {shlex.quote(str(value))}")
        for name, value in given.items()
        if value
    )
    return " ".join(words) or "other options"
