"""How far the import of a Redis has come, and the file that keeps this for --resume.

Invariants: the file counts only acknowledged rows, exists only while an import is unfinished, and has no password.
An import also works without it.
"""

import hashlib
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.progress_files import RESUME_HINT, ProgressFile
from shardkv.importing.sources import PROGRESS_SUFFIX, ImportInput
from shardkv.importing.tasks import Note


class RedisTally(msgspec.Struct, kw_only=True):
    """The position in a scan, and what became of the keys before it."""

    run_id: str = ""
    """The process of Redis that the cursor belongs to."""
    cursor: bytes = b"0"
    seen: int = 0
    imported: int = 0
    expired: int = 0
    """Keys that expired, or were deleted or replaced by another type, before they were stored."""
    denied: int = 0
    """Keys that the user may not read."""
    moved: int = 0
    """Keys for which the server pointed to another one in its cluster."""
    other_types: dict[str, int] = {}
    unfit: int = 0
    """Strings past a limit of shardkv."""
    unfit_examples: list[str] = []


class RedisProgressFile(ProgressFile):
    """A file in the working directory. Only an import with the same `identity` finds it."""

    def __init__(self, identity: object, run_id: str, note: Note, *, resume: bool) -> None:
        """Raises InvalidArgument."""
        path = Path(f"redis-{hashlib.sha256(repr(identity).encode()).hexdigest()[:12]}{PROGRESS_SUFFIX}")
        super().__init__(path if run_id else None, note)
        earlier = _load(path, run_id) if resume else None
        if earlier:
            note(f"Resuming after {counted(earlier.imported, 'row')}.")
        elif resume:
            note("No unfinished import of this Redis in this folder; starting with the first key.")
        else:
            with suppress(OSError):
                path.unlink()
        self.scanned = earlier or RedisTally(run_id=run_id)
        """What the source counts in. It lacks what this run has stored."""

    def tally(self) -> RedisTally:
        imported = self.scanned.imported + self.rows.total()
        return replace(self.scanned, imported=imported, expired=self.scanned.expired + self.expired.total())

    def start(self, found: ImportInput, rules: RowRules, keyspace: str, *, resume: bool) -> list[InputPart]:
        return found.parts

    def reach(self, part: InputPart, position: Any) -> None:
        self._write(json.dumps(msgspec.to_builtins(self.tally())))

    def stop(self) -> str:
        imported = self.tally().imported
        way = RESUME_HINT if self.path and self.path.exists() else " Another run starts over." * bool(imported)
        return f"Imported {counted(imported, 'row')}.{way}"


def _load(path: Path, run_id: str) -> RedisTally | None:
    hint = "Omit --resume to start over."
    try:
        tally = msgspec.json.decode(path.read_bytes(), type=RedisTally)
    except FileNotFoundError:
        return None
    except OSError, ValueError, msgspec.MsgspecError:
        raise InvalidArgument(f"Cannot read {path}.", hint=hint) from None
    if tally.run_id != run_id:
        raise InvalidArgument("Redis has restarted since the import stopped, or another server answers.", hint=hint)
    return tally
