"""The conversion between a program's payloads and stored messages. Pure.

A message records the kind of its payload, so every subscriber reads what was published, whatever its client's options.
"""

from typing import Any, cast

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.topics.format import StoredMessage
from shardkv.value_codec import CheckedCodec, to_codec
from shardkv.write_batch import pack_text

_JSON = cast(CheckedCodec, to_codec("json"))
_CODECS = {"json": _JSON, "text": CheckedCodec("text", str.encode, bytes.decode)}


@public("shardkv")
class TopicMessage[Published = Any](msgspec.Struct, frozen=True):
    """A message that a subscription has received."""

    topic: str
    """The name of its topic."""
    payload: Published
    """What was published."""


def encode_payload(payload: object, codec: CheckedCodec | None) -> StoredMessage:
    """Raises InvalidArgument."""
    if codec is not None:
        return "bytes", codec.encode(payload)
    if isinstance(payload, str | bytes | bytearray | memoryview):
        return "text" if isinstance(payload, str) else "bytes", pack_text(payload, "payload")
    try:
        return "json", _JSON.encode(payload)
    except InvalidArgument as error:
        hint = "A payload is bytes, a string or a JSON value. For other types, pass a codec to topic()."
        raise InvalidArgument(error.message, hint=hint) from error.__cause__


def decode_message(topic: str, stored: StoredMessage, codec: CheckedCodec | None) -> TopicMessage[Any]:
    """Raises InvalidArgument."""
    kind, data = stored
    codec = codec or _CODECS.get(kind)
    try:
        return TopicMessage(topic, data if codec is None else codec.decode(data))
    except InvalidArgument as error:
        message = f"{error.message} The subscription has skipped this message of the topic {topic!r}."
        raise InvalidArgument(message, detail=error.detail | {"topic": topic}, hint=error.hint) from error.__cause__
