"""The payload of LOCK_TURN. See PROTOCOL.md, and `shardkv.locks.queues`."""

from typing import Annotated

import msgspec

from shardkv.wire.frames import Message
from shardkv.wire.messages import Natural


class LockTurn(Message):
    """Asks for the position of a waiter in the queue of a lock, which is the answer."""

    key: bytes
    waiter: Annotated[bytes, msgspec.Meta(max_length=16)]
    waited_ms: Natural | None
    """nil: the waiter leaves the queue."""
