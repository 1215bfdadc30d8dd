"""The payloads of REPARTITION_STEP and COPY_ROWS, and the error that ends an attempt. See PROTOCOL.md."""

from typing import Literal

import msgspec
from xxhash import xxh3_64_intdigest

from shardkv.control.commands.repartition import Owners, Point
from shardkv.errors import ShardKVError
from shardkv.wire.frames import Message, encode
from shardkv.wire.messages import Name, Op
from shardkv_node.replication.links import Piece
from shardkv_node.transactions.peers import Peers

StepName = Literal["sample", "copy", "hurry", "drain", "finish", "resume"]


class AttemptFailed(Exception):
    """The attempt cannot continue. `is_final`: another one would fail too."""

    def __init__(self, problem: str, *, is_final: bool = False) -> None:
        super().__init__(problem)
        self.problem, self.is_final = problem, is_final


class RepartitionStep(Message):
    """From the leader to a node with old shards."""

    attempt: Name
    step: StepName
    revision: int
    """The node carries out this view first."""
    owners: int = 0
    """copy, finish: the `digest_of` the shards, which must be the same in the node's view."""
    seal: int = 0
    """finish: the number of the seal."""


class RepartitionState(Message):
    is_ready: bool = False
    """Whether all rows are copied, except for a few that have just changed."""
    progress: int = 0
    """Rises while the node sends rows, or waits for its rate."""
    problem: str = ""
    is_final: bool = False
    """Whether another attempt would have the same problem."""
    term: int = 0
    """The term of the node's store."""
    points: list[Point] = []
    """sample: keys that divide its rows."""


class ShardRows(Message):
    """The columns of a `WriteRequest` with COPIED rows, for one new shard."""

    route: int
    keys: list[bytes] = []
    expiries: int | bytes = 0
    values: list[bytes] = []


class CopiedRows(Message):
    shards: list[ShardRows] = []
    version: int = 0
    """The highest one that the rows keep."""
    records: list[tuple[bytes, bytes, int]] = []
    """Dedupe records for each of `shards`: key, value and expiry."""


class CopyRows(Message):
    """From the primary of old shards to that of new ones. The answer is the receiver's expiry clock."""

    rows: Piece
    """An encoded `CopiedRows`."""
    session: bytes
    number: int
    again: bool
    """A write id whose number counts attempts, as that of a range delete does."""
    clock_ms: int = 0
    """The receiver's expiry clock must have reached this time."""


def digest_of(owners: Owners) -> int:
    return xxh3_64_intdigest(encode(sorted(owners.items())))


async def ask[T](peers: Peers, node: str, op: Op, message: Message, answer: type[T], timeout_s: float) -> T:
    """Call a node, which may be this one. Raises its error, or ShardUnavailable."""
    result = await peers.call(node, op, message, timeout_s)
    if isinstance(result, ShardKVError):
        raise result
    return msgspec.convert(result, answer)
