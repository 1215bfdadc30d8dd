"""One call to another process of the cluster, on a connection of its own."""

from collections.abc import Callable
from typing import Any

import msgspec

from shardkv.transport.channel import Channel
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op

TLS_HANDSHAKE_S = 0.8
"""The timeout of a TLS handshake. With a silent store, a status must still fit in the 4 s of the web process."""


async def call_once(
    process: Identity, address: str, op: Op, message: Any, *, me: Callable[[], Identity], timeout_s: float
) -> msgspec.Raw:
    """Connect, send one request, and return the payload of its reply. Raises ShardKVError.

    `timeout_s` includes the time to connect. With TLS, TLS_HANDSHAKE_S is added to it.
    """
    if me().tls is not None:
        timeout_s += TLS_HANDSHAKE_S
    channel = Channel([address], me=me, expected=process)
    channel.start()
    try:
        return await channel.call(op, message, timeout_s=timeout_s)
    finally:
        await channel.close()
