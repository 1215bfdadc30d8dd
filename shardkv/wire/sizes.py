"""The payloads of EXCHANGE_SIZES, with which the primaries of a keyspace keep it to its maximum. See PROTOCOL.md."""

from typing import Annotated

from shardkv.wire.frames import Message
from shardkv.wire.messages import Bounded, Name, Natural


class ShardUse(Message):
    """The size of a shard, from its primary."""

    shard: Natural
    bytes: Natural
    """The size of the shard's live keys and values."""
    is_counting: bool = False
    """Whether `bytes` may still lack some rows."""
    owed_bytes: Natural = 0
    """What it was ordered to evict, and has not yet."""
    oldest_bytes: Natural = 0
    """What it could evict next. 0 unless the keyspace is nearly full."""
    idle_ms: Natural = 0
    """For how long those rows have not been used."""
    spared_bytes: Natural = 0
    """The part of `bytes` that it never evicts."""


class EvictionOrder(Message):
    """Evict this many bytes, but stop at a size of `target_bytes`. So an order that comes twice or late is harmless."""

    shard: Natural
    bytes: Natural
    target_bytes: Natural


class ExchangeSizes(Message):
    keyspace: Name
    size_changes: Natural
    """The `size_changes` of the keyspace's document. Orders count only under the same setting."""
    uses: Annotated[list[ShardUse], Bounded]
    orders: Annotated[list[EvictionOrder], Bounded]
    has_waiters: bool = False
    """Whether a write may be refused on this answer. It then waits for the parts of transactions (Z9)."""


class ExchangedSizes(Message):
    uses: list[ShardUse]
