"""Builds JSON objects from columns, without a Python call for each. Pure."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import repeat
from typing import Any

import msgspec

from shardkv.importing.rows import first_duplicate, quoted

_encode = msgspec.json.Encoder().encode


def encode_objects(columns: Mapping[str, Iterable[Any]], count: int) -> list[bytes]:
    """Return the JSON of `count` objects with these fields. An object lacks those that are `msgspec.UNSET`."""
    return list(map(_encode, to_records(list(columns), list(columns.values()), count)))


def to_records(names: Sequence[str], columns: Sequence[Iterable[Any]], count: int) -> Iterable[Any]:
    """Return `count` objects that have these fields as JSON."""
    return map(_record_type(tuple(names)), *columns, strict=False) if names else repeat({}, count)


@lru_cache(maxsize=256)
def _record_type(names: tuple[str, ...]) -> Callable[..., Any]:
    if len(set(names)) < len(names):
        raise TypeError(f"has the name {quoted(first_duplicate(names))} twice")
    renamed = {f"f{at}": name for at, name in enumerate(names)}
    try:
        return msgspec.defstruct("Record", list(renamed), rename=renamed, gc=False)
    except ValueError:  # a Struct is much faster than a dict, but its names may not need escapes
        return lambda *fields: {
            name: each for name, each in zip(names, fields, strict=True) if each is not msgspec.UNSET
        }
