"""The conversion between a program's payloads and stored bytes. Pure.

A job records the kind of its payload, so every worker reads what was put, whatever the options of its client.
"""

from typing import Any, cast

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.value_codec import CheckedCodec, to_codec
from shardkv.write_batch import pack_text

_JSON = cast(CheckedCodec, to_codec("json"))
_TEXT = CheckedCodec("text", str.encode, bytes.decode)


class StoredPayload(msgspec.Struct, gc=False):
    kind: str
    data: bytes | None
    """None: the key of a separate payload is missing."""


def encode_payload(payload: object, codec: CheckedCodec | None) -> tuple[str, bytes]:
    """Return the kind and the bytes of a payload. Raises InvalidArgument."""
    if codec is not None:
        return "bytes", codec.encode(payload)
    if isinstance(payload, str | bytes | bytearray | memoryview):
        return "text" if isinstance(payload, str) else "bytes", pack_text(payload, "payload")
    try:
        return "json", _JSON.encode(payload)
    except InvalidArgument as error:
        hint = "A payload is bytes, a string or a JSON value. For other types, pass a codec to queue()."
        raise InvalidArgument(error.message, hint=hint) from error.__cause__


def decode_payload(stored: StoredPayload, codec: CheckedCodec | None) -> Any:
    """Return the payload as it was put. Raises InvalidArgument."""
    if stored.data is None:
        raise InvalidArgument("The key with the payload of this job was deleted.")
    codec = codec or {"text": _TEXT, "json": _JSON}.get(stored.kind)
    return stored.data if codec is None else codec.decode(stored.data)
