"""What a connection returns for a request: the reply, an error, or `ConnectionLost`."""

import msgspec

from shardkv.errors import ShardKVError
from shardkv.wire.frames import Reply


class ConnectionLost(msgspec.Struct, frozen=True):
    """A request without an answer: the connection broke or was never open. `sent`: the request may have arrived."""

    reason: str
    sent: bool
    timed_out: bool = False


type Outcome = Reply | ConnectionLost | ShardKVError
