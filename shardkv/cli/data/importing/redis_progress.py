"""How far the import of a Redis has come, and the file that keeps this for --resume.

Invariants: the file counts only acknowledged rows, exists only while an import is unfinished, and has no password.
An import also works without it.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

import msgspec

from shardkv.errors import InvalidArgument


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


class RedisProgressFile:
    """A file in the working directory. Only an import with the same `identity` finds it."""

    def __init__(self, *identity: object) -> None:
        self._path = Path(f"redis-{hashlib.sha256(repr(identity).encode()).hexdigest()[:12]}.shardkv-progress")
        self.is_saved = False

    def save(self, tally: RedisTally) -> None:
        temporary = self._path.with_name(f"{self._path.name}.tmp")
        try:
            temporary.write_bytes(msgspec.json.encode(tally))
            temporary.replace(self._path)
            self.is_saved = True
        except OSError:  # an earlier position is still right
            with suppress(OSError):
                temporary.unlink()

    def delete(self) -> None:
        with suppress(OSError):
            self._path.unlink()
        self.is_saved = False

    def load(self, run_id: str) -> RedisTally | None:
        """Return the position of an unfinished import, if there is one. Raises InvalidArgument."""
        try:
            tally = msgspec.json.decode(self._path.read_bytes(), type=RedisTally)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, msgspec.MsgspecError):
            raise InvalidArgument(f"Cannot read {self._path}.", hint="Omit --resume to start over.") from None
        if tally.run_id != run_id:
            raise InvalidArgument(
                "Redis has restarted since the import stopped, or another server answers.",
                hint="Omit --resume to start over.",
            )
        self.is_saved = True
        return tally
