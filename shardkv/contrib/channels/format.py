"""The stored format of a channel layer, number 1. Pure.

    PREFIX:group:{GROUP}:CHANNEL      empty      a member of a group, with a TTL
    PREFIX:channel:{CHANNEL}:ID       envelope   a message of a normal channel, with a TTL
    the topic PREFIX:PROCESS          envelope   a message for the channels of one process

    envelope   msgpack of [1, the channels that get the message, the message as msgpack]
    ID         nanoseconds since 1970 by the sender's clock, as 16 hex digits, and 8 random hex digits
    PROCESS    the part of a channel's name between its last dot and the `!`

Channels allows no colons or braces in names, so they need no escapes.

Only one process reads a channel with a `!`, so its messages need not be rows that a reader takes. And a message to a
group is one write for each process, however many members that has.
"""

from typing import Any

import msgspec

from shardkv.base.units import plain_number
from shardkv.errors import UnsupportedFormat

FORMAT = 1
"""Never renumber."""


class ChannelEnvelope(msgspec.Struct, array_like=True, gc=False):
    format: int
    channels: list[str]
    message: bytes


_decode_envelope = msgspec.msgpack.Decoder(ChannelEnvelope).decode


class LayerKeys:
    """The keys and topics of one layer."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self.groups = f"{prefix}:group:{{"
        self.channels = f"{prefix}:channel:{{"

    def members_of(self, group: str) -> str:
        """Return the prefix of a group's members."""
        return f"{self.groups}{group}}}:"

    def messages_of(self, channel: str) -> str:
        """Return the prefix of a normal channel's messages."""
        return f"{self.channels}{channel}}}:"

    def message_key(self, channel: str, time_ns: int, random_bytes: bytes) -> str:
        return f"{self.messages_of(channel)}{time_ns:016x}{random_bytes.hex()}"

    def topic_of(self, process: str) -> str:
        return f"{self._prefix}:{process}"


def process_of(channel: str) -> str | None:
    """Return the process that reads a channel; None: it is a normal channel."""
    non_local, mark, _ = channel.partition("!")
    return non_local.rpartition(".")[2] if mark else None


def encode_message(message: dict[str, Any]) -> bytes:
    """Raises TypeError."""
    return msgspec.msgpack.encode(message, enc_hook=_as_plain)


def _as_plain(value: object) -> object:
    """Convert subclasses, such as the SafeString of a rendered template."""
    if isinstance(value, str):
        return str.__str__(value)
    if (number := plain_number(value)) is not value:
        return number
    kind: Any
    for kind in (int, float, bytes):
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(
        f"A message of a channel layer cannot hold a {type(value).__name__}. "
        "Use strings, bytes, numbers, booleans, None, lists and dicts."
    )


def decode_message(data: bytes) -> Any:
    return msgspec.msgpack.decode(data)


def encode_envelope(channels: list[str], message: bytes) -> bytes:
    return msgspec.msgpack.encode(ChannelEnvelope(FORMAT, channels, message))


def decode_envelope(data: Any) -> ChannelEnvelope:
    """Raises UnsupportedFormat."""
    try:
        envelope = _decode_envelope(data)
        if envelope.format == FORMAT:
            return envelope
    except ValueError, TypeError, RecursionError:
        pass
    raise UnsupportedFormat(
        f"A message of the channel layer is not in format {FORMAT}.",
        hint="If a newer shardkv sent it, upgrade this program. Otherwise, give the layer another prefix.",
    )
