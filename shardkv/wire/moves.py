"""The value of a MOVE row, and that of its answer. See PROTOCOL.md.

A MOVE gives the first rows of a range new keys, and returns them. Callers that send the same MOVE get different rows,
without a collision. Queues take their jobs with it, but it knows nothing of their format.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.wire.frames import Message, Write
from shardkv.wire.messages import Kind, ShortMessage
from shardkv.wire.spans import next_prefix

MOVE = int(Kind.MOVE)
MOVED_ROWS_MAX = 1000

_Index = Annotated[int, msgspec.Meta(ge=-(1 << 31), lt=1 << 31)]


class RowMove(ShortMessage):
    """Which rows to move, and where."""

    prefix: bytes
    """The prefix of every key that the write reads or changes. All keys with it must be in one shard."""
    start: bytes
    stop: bytes
    limit: Annotated[int, msgspec.Meta(ge=1, le=MOVED_ROWS_MAX)]
    parts: Annotated[list[tuple[_Index, _Index | None]], msgspec.Meta(min_length=1, max_length=4)]
    """Slices of a row's key, with the meaning that they have in Python. Joined, they are its *name*."""
    target: bytes
    """The new key of a row is this, followed by its name."""
    marks: bytes | None = None
    """Each row also gets an empty *mark*, with the TTL of the MOVE. Its key is this, followed by the name."""
    peek: tuple[bytes, bytes] | None = None
    """A range whose first key is returned."""
    barrier: bytes = b""
    """Nothing is moved while that key is below this one."""

    def names_of(self, keys: Sequence[bytes]) -> list[bytes]:
        columns = [[key[low:high] for key in keys] for low, high in self.parts]
        return columns[0] if len(columns) == 1 else list(map(b"".join, zip(*columns, strict=True)))

    def is_barred_by(self, peeked: bytes | None) -> bool:
        return peeked is not None and peeked < self.barrier


class Moved(Message):
    """What a MOVE has done."""

    keys: list[bytes]
    """The keys that the rows had before, in order."""
    values: list[bytes]
    peeked: bytes | None = None
    has_more: bool = False
    """Whether it has stopped at a limit, so that the range may have more rows."""
    version: int = 0
    """The version of the new keys."""
    is_repeat: bool = False
    """An earlier copy of the write was applied. Its rows are not in this answer: read them under `target`."""


def is_move(frame: Write) -> bool:
    kinds = frame.kinds
    return type(kinds) is bytes and bool(kinds) and kinds[0] == MOVE


def move_of(frame: Write) -> RowMove:
    """Decode the first row of a frame that `is_move`. Raises InvalidArgument."""
    if frame.apart or frame.expected is None or not frame.values:
        raise InvalidArgument("A move must be the first row of a write that has `expected`, and is not `apart`.")
    move = RowMove.decode(frame.values[0])
    inside = [*frame.keys, move.start, move.stop, move.target, *(move.peek or ())]
    if move.marks is not None:
        inside.append(move.marks)
    # The keys with a prefix are a range, so the smallest and the largest one decide.
    if not (next_prefix(move.prefix) and min(inside).startswith(move.prefix) and max(inside).startswith(move.prefix)):
        raise InvalidArgument("All keys and ranges of a move must start with its prefix.")
    if move.start > move.stop or (move.peek is not None and move.peek[0] > move.peek[1]):
        raise InvalidArgument("A range of a move ends before its start.")
    return move
