"""Stores a renamed field under its former name too, while an index has that name (TABLES.md: former-name). Pure.

So that index keeps every record, and a unique one keeps refusing duplicates, until one on the new name replaces it.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from shardkv.tables.definition import EACH, KeyField
from shardkv.tables.shapes import JsonShape
from shardkv.tables.unknown_fields import EXACT_JSON


def with_former_names(shape: JsonShape, fields: Iterable[KeyField], data: bytes) -> bytes:
    """Return the JSON of a record with its values where these indexed fields expect them. It may be `data` itself."""
    document = EXACT_JSON.decode(data)
    copies = sum(_copy_along(shape, document, (field.name, *field.path)) for field in fields)
    return msgspec.json.encode(document) if copies else data


def _copy_along(shape: JsonShape | None, value: Any, steps: Sequence[str]) -> int:
    """Return the number of values that it has copied."""
    if shape is None or not steps:
        return 0
    step, *rest = steps
    if step == EACH:
        return sum(_copy_along(shape.items, item, rest) for item in value) if isinstance(value, list) else 0
    known = shape.object_for(value) if isinstance(value, dict) else None
    if known is None or (name := known.renamed.get(step, step)) not in value:
        return 0
    value[step] = value[name]
    return (name != step) + _copy_along(known.inner.get(name), value[name], rest)
