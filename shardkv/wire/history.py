"""The payloads of the calls that list, end, limit and confirm the history of watches. See PROTOCOL.md."""

from typing import Annotated

from shardkv.wire.frames import Message
from shardkv.wire.messages import Bounded, IntColumn, Natural
from shardkv.wire.watch import Position, Reader

RangeName = tuple[bytes, bytes | None, int]
"""Start, stop and `keep_ms` of a recorded range."""


class ListHistory(Message):
    route: Natural


class ListedHistory(Message):
    ranges: list[tuple[bytes, bytes | None, int, int, int]]
    """Start, stop, `keep_ms`, the time in ms at which the recording ends, and the size of the changes."""


class EndHistory(Message):
    """Stops recording these ranges in these shards."""

    routes: IntColumn
    ranges: Annotated[list[RangeName], Bounded]


Confirmation = tuple[Natural, Reader, Position]
"""The route of a shard, a reader, and the position before which that reader needs none of the shard's changes."""


class ConfirmHistory(Message):
    confirmations: Annotated[list[Confirmation], Bounded]
    ended: Annotated[list[tuple[Natural, Reader]], Bounded] = []
    """Routes and readers whose holds to end. The answer is then true."""


class LimitHistory(Message):
    """From a follower that has too much history: the size to which the primary should cut each of these shards."""

    shards: IntColumn
    bytes_max: Natural
