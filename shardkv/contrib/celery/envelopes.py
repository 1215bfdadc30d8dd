"""The stored form of a message, number 2. Pure.

A message is kombu's JSON envelope. In format 2, its first field is `"shardkv":2`; 0.4.0 stored none. That mark says
that the publisher has honored `global_keyprefix`. Without it, a message in an unprefixed queue may be of any site.

A message that is too large for one value is stored in parts (see `parts.py`), and a reference stands in its place:

    {"shardkv":2,"parts":{"id":"9f0c...","count":5}}
"""

import msgspec

_MARK = b'{"shardkv":2,'
_REFERENCE_STARTS = (_MARK + b'"parts":', b'{"parts":')
MARK_BYTES = len(_MARK)


class PartsReference(msgspec.Struct, frozen=True):
    """The parts of a large message."""

    id: str
    count: int


class _Stub(msgspec.Struct):
    parts: PartsReference


def marked(payload: bytes) -> bytes:
    """Add the mark to a JSON object that has at least one field, unless it has the mark."""
    return payload if is_marked(payload) else _MARK + payload[1:]


def is_marked(payload: object) -> bool:
    return isinstance(payload, bytes) and payload.startswith(_MARK)


def encode_reference(reference: PartsReference) -> bytes:
    return msgspec.json.encode(_Stub(reference))


def reference_in(payload: object) -> PartsReference | None:
    """Return None unless the payload is a reference."""
    if not (isinstance(payload, bytes) and payload.startswith(_REFERENCE_STARTS)):
        return None
    try:
        return msgspec.json.decode(payload, type=_Stub).parts
    except ValueError:
        return None  # the channel then reports that it is no message
