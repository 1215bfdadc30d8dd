"""The rows that a keyspace never evicts (Z13): locks, and the data of queues, tables, logs and their adapters. Pure.

The node knows them by their stored formats. So the rule needs no mark in a row, and also holds for the rows of earlier
releases, and for those that were written before the keyspace became a cache. Another row of the same form stays too,
which costs room but no data.

A lock of redis-py is a UUID under any key, as many cached values are. These *tokens* stay only while they are few.
"""

import re
from enum import IntEnum


class RowKind(IntEnum):
    EVICTABLE = 0
    TOKEN = 1
    UNEVICTABLE = 2


_TABLE = rb"[\w./-]{1,100}+:"
_PART = rb"[^\x00-${}]*+#"

_BY_KEY = re.compile(
    rb"queue:\{[\w.~@/%%-]++\}:(?:wait|run|lease|dead|payload|unique|period):"  # queues/format.py
    rb"|log\.1:\{"  # logs/format.py
    rb"|%s!(?:definition\Z|(?:fence|progress|builder|migration)\.|note~|[\w./-]++:.*[#}]\Z)"  # TABLES.md
    rb"|celery-(?:binding|mail|parts):\{"  # contrib/celery/routes.py and parts.py
    rb"|.*celery-(?:task-meta-|taskset-meta-|chord-\{)" % _TABLE,  # contrib/celery/results.py
    re.DOTALL,
)
_BY_KEY_AND_VALUE = [
    (re.compile(key, re.DOTALL), re.compile(value))
    for key, value in [
        (rb"%s(?:\{%s\}|%s)(?:%s)*+" % (_TABLE, _PART, _PART, _PART), rb"\s*\{|\s{40}"),  # a record of TABLES.md
        (rb".+:result:[0-9a-f]{32}", rb'\{"format":\d{1,20},"id":'),  # contrib/tasks/format.py
        (rb"[^{]+:group:\{[^}]+\}:.+", rb"\Z"),  # contrib/channels/format.py
        (rb"[^{]+:channel:\{[^}]+\}:[0-9a-f]{24}", rb"\x93\x01"),
    ]
]
"""The first 40 bytes of a value decide, since the head of a large row has no more."""
_DEPENDS_ON_VALUE = re.compile(b"|".join(key.pattern for key, _ in _BY_KEY_AND_VALUE), re.DOTALL)
_SOME_VALUE = re.compile(b"|".join(value.pattern for _, value in _BY_KEY_AND_VALUE))

_HOLDER = re.compile(rb'.* pid \d+"?', re.DOTALL)
"""`holder_value` of locks/waiting.py, as text, JSON or msgpack."""
_HOLDER_BYTES_MAX = 300
"""A host name has up to 255 bytes."""
_TOKEN = re.compile(rb"[0-9a-f]{12}[14][0-9a-f]{3}[89ab][0-9a-f]{15}")
"""A UUID of version 4, or of version 1 as older releases of redis-py create it."""


def kind_of(key: bytes, value: bytes, expiry_ms: int) -> RowKind:
    """Return whether a row may be evicted."""
    if _BY_KEY.match(key) or (expiry_ms and len(value) <= _HOLDER_BYTES_MAX and _HOLDER.fullmatch(value)):
        return RowKind.UNEVICTABLE
    forms = _BY_KEY_AND_VALUE if _SOME_VALUE.match(value) and _DEPENDS_ON_VALUE.fullmatch(key) else None
    if forms and any(keys.fullmatch(key) and values.match(value) for keys, values in forms):
        return RowKind.UNEVICTABLE
    return RowKind.TOKEN if len(value) == 32 and _TOKEN.fullmatch(value) else RowKind.EVICTABLE


def kind_of_large(key: bytes, start: bytes) -> RowKind:
    """Return the kind of a row whose value is too large for a lock, given its first 40 bytes."""
    return kind_of(key, start, expiry_ms=0)
