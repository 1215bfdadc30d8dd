"""`ImportCheckpoint`: the progress file next to the input of an import, for --resume.

Invariants: it counts only acknowledged rows, and exists only while an import is unfinished. An import also works
without it.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from shardkv.cli.terminal import echo, escaped
from shardkv.errors import InvalidArgument
from shardkv.importing.lines import Lines
from shardkv.importing.reader import ReadOptions, format_of_name
from shardkv.units import counted


class ImportCheckpoint:
    """The progress of importing `file`; None for a pipe. Only an import with the same options can resume from it."""

    def __init__(self, file: str | None, lines: Lines, options: ReadOptions, keyspace: str) -> None:
        self._path = None if file is None else Path(f"{file}.shardkv-progress")
        self._lines = lines
        # Progress files of earlier releases have exactly these four options.
        usual = {"format": format_of_name(lines.name) or "jsonl", "key": None, "prefix": "", "keyspace": keyspace}
        self._options = usual | {name: value for name, value in asdict(options).items() if value not in (None, False)}

    def save(self, rows: int, warn: Callable[[str], None]) -> None:
        """Record that the `rows` rows up to the position of the lines are acknowledged."""
        if self._path is None:
            return
        contents = {
            "rows": rows,
            "offset": self._lines.offset,
            "digest": self._lines.digest(),
            "options": self._options,
        }
        temporary = self._path.with_name(self._path.name + ".tmp")
        try:
            temporary.write_text(json.dumps(contents) + "\n")
            temporary.replace(self._path)
        except OSError as error:
            warn(escaped(f"Cannot write {self._path}: {error.strerror}. The import continues, but cannot be resumed."))
            with suppress(OSError):
                temporary.unlink()
            self.delete()

    def delete(self) -> None:
        """Delete the progress file, and stop recording."""
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()
        self._path = None

    def stop_message(self, stored: int) -> str:
        """Say how many rows were stored and how to continue. Deletes the progress file if no row was stored."""
        if not stored:
            self.delete()
        hint = "" if self._path is None else " To continue, run the same command with --resume."
        return f"{counted(stored, 'row')} {'was' if stored == 1 else 'were'} stored.{hint}"

    def resume(self) -> int:
        """Skip the rows that an unfinished import of this file has stored, and return their number."""
        lines, path = self._lines, self._path
        assert path is not None
        try:
            contents = json.loads(path.read_bytes())
            rows, offset, digest = int(contents["rows"]), int(contents["offset"]), contents["digest"]
        except FileNotFoundError:
            echo(f"No unfinished import of {lines.name}; starting with the first row.", err=True)
            return 0
        except (OSError, ValueError, KeyError, TypeError):
            raise InvalidArgument(f"Cannot read {path}.", hint="Delete it, and import without --resume.") from None
        if contents.get("options") != self._options:
            raise InvalidArgument(
                f"The unfinished import of {lines.name} was started with {_options_text(contents.get('options'))}.",
                hint="Pass the same options, or omit --resume to start over.",
            )
        if not lines.skip(offset) or lines.digest() != digest:
            raise InvalidArgument(
                f"{lines.name} has changed since the import stopped, in the part that was already imported.",
                hint="Omit --resume to import the whole file again.",
            )
        echo(f"Resuming after {counted(rows, 'row')}." if rows else "Resuming with the first row.", err=True)
        return rows


def _options_text(options: object) -> str:
    """Format options as on the command line."""
    given = options if isinstance(options, dict) else {}
    words = (
        f"--{name.replace('_', '-')}" + ("" if value is True else f" {shlex.quote(str(value))}")
        for name, value in given.items()
        if value
    )
    return " ".join(words) or "other options"
