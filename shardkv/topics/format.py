"""The stored format of topics, number 1. Pure.

A topic has one key. Each publication overwrites it with a value that holds one or more messages.

    key      topic:{NAME}:message
    value    a JSON array with the fields of `_PublicationHeader`, a line feed, and the payloads without separators

For example, `topic:{news}:message` may have the value

    [1,["json","text"],[12,5]]
    {"to":"ann"}hello

One key is in one shard of any keyspace, and a watch reports each of its writes in order. So publishers need neither a
counter nor a clock. The key expires at once, because subscribers read the history and not the row. A backup, an export
or a scan then has no message that could be published a second time.

NAME is not escaped: the fixed ends of the key delimit it, and a prefix of names is a prefix of keys.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Annotated, Literal

import msgspec

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.wire.spans import Span, next_prefix

SUBSCRIPTION_KEEP_S = 300
"""Far longer than a failover. It is below that of a watch, because a busy topic fills the history for this long."""

FORMAT = 1
"""Never renumber. Fields that older readers may drop go to the end of the header; other changes need a number."""
TTL_MS = 1
NAME_BYTES_MAX = 1024
VALUE_BYTES = 256 * 1024
"""Approximate maximum size of a value with several messages. It is that of one answer to a watch."""
HEADER_BYTES_PER_MESSAGE = 16

_BEFORE_NAME = b"topic:{"
_AFTER_NAME = b"}:message"

PayloadKind = Literal["bytes", "text", "json"]
StoredMessage = tuple[PayloadKind, bytes]


class _PublicationHeader(msgspec.Struct, array_like=True, gc=False):
    """The first line of a value. Its lists have an entry for each message."""

    format: int
    kinds: list[PayloadKind]
    sizes: list[Annotated[int, msgspec.Meta(ge=0)]]


_encode_header = msgspec.json.Encoder().encode
_decode_header = msgspec.json.Decoder(_PublicationHeader).decode


def check_length(name: bytes) -> bytes:
    """Return a name, a prefix or a pattern. Raises InvalidArgument if it is too long."""
    if len(name) > NAME_BYTES_MAX:
        raise InvalidArgument(
            f"The name {name[:40]!r}... has {len(name)} bytes; the limit for topics is {NAME_BYTES_MAX}.",
            hint="Use a shorter name.",
        )
    return name


def key_of(name: bytes) -> bytes:
    return _BEFORE_NAME + name + _AFTER_NAME


def name_in(key: bytes) -> bytes | None:
    """Return the name of the topic that has this key; None: the key is of another program."""
    if key.startswith(_BEFORE_NAME) and key.endswith(_AFTER_NAME):
        return key[len(_BEFORE_NAME) : -len(_AFTER_NAME)]
    return None


def span_of_name(name: bytes) -> Span:
    """Return the range that has only the key of this topic."""
    key = key_of(name)
    return key, key + b"\0"


def span_of_prefix(prefix: bytes) -> Span:
    """Return a range with the keys of all topics whose names have this prefix."""
    start = _BEFORE_NAME + prefix
    return start, next_prefix(start)


def encode_values(messages: Iterable[StoredMessage], value_bytes_max: int) -> Iterator[tuple[bytes, int]]:
    """Yield the values that publish these messages, each with its number of messages. Write them in this order."""
    room = min(VALUE_BYTES, value_bytes_max) - HEADER_BYTES_PER_MESSAGE
    some: list[StoredMessage] = []
    used = 0
    for message in messages:
        size = len(message[1]) + HEADER_BYTES_PER_MESSAGE
        if some and used + size > room:
            yield encode_value(some), len(some)
            some = []
            used = 0
        some.append(message)
        used += size
    if some:
        yield encode_value(some), len(some)


def encode_value(messages: list[StoredMessage]) -> bytes:
    kinds = [kind for kind, _ in messages]
    payloads = [payload for _, payload in messages]
    header = _PublicationHeader(FORMAT, kinds, list(map(len, payloads)))
    return b"".join([_encode_header(header), b"\n", *payloads])


def decode_value(key: bytes, value: bytes) -> list[StoredMessage]:
    """Return the messages of a value. Raises UnsupportedFormat."""
    line, separator, body = value.partition(b"\n")
    try:
        header = _decode_header(line)
    except ValueError, RecursionError:
        raise _not_a_publication(key) from None
    is_whole = separator and len(header.kinds) == len(header.sizes) and sum(header.sizes) == len(body)
    if header.format != FORMAT or not is_whole:
        raise _not_a_publication(key)
    rows = zip(header.kinds, header.sizes, accumulate(header.sizes), strict=True)
    return [(kind, body[end - size : end]) for kind, size, end in rows]


def _not_a_publication(key: bytes) -> UnsupportedFormat:
    return UnsupportedFormat(
        f"A write of the key {key.decode(errors='backslashreplace')!r} holds no messages in format {FORMAT}.",
        detail={"key": key},
        hint="If a newer shardkv wrote it, upgrade this program. The subscription continues after it.",
    )
