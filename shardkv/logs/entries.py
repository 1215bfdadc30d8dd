"""What the reads of a log and the appends of a transaction return. Pure."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from shardkv.logs.format import ORIGIN
from shardkv.public import public


@public("shardkv")
@dataclass(frozen=True, slots=True)
class LogEntry[Logged = Any]:
    """An entry of a log, as `Log.read` returns it."""

    position: str
    """Text that sorts in the order of the commits."""
    value: Logged
    """The value, as the client's codec decodes it."""


@public("shardkv")
class LogEntries[Logged = Any](list[LogEntry[Logged]]):
    """The list that `Log.read` returns. It has a position even if it is empty."""

    def __init__(self, entries: Iterable[LogEntry[Logged]] = (), *, position: str = ORIGIN) -> None:
        super().__init__(entries)
        self.position: str = position
        """How far the reader has come. Pass it as `after` to the next read."""


@public("shardkv")
class PendingEntry:
    """An entry that a transaction appends to a log."""

    __slots__ = ("_position",)

    def __init__(self, position: Callable[[], str]) -> None:
        self._position = position

    @property
    def position(self) -> str:
        """The position of the entry. Raises InvalidArgument unless the attempt that appended it has committed."""
        return self._position()
