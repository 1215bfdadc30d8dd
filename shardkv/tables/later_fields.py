"""Carries the fields that a record type lacks from a stored record into the one that replaces it. Pure.

Invariant: a field only stays with the object that it belonged to. Where that is unclear, the put is refused.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any

import msgspec

from shardkv.errors import TableMismatch
from shardkv.tables.history import KnownField
from shardkv.tables.shapes import JsonShape, ObjectShape

USE_LATER_TYPE = "Write it with the later record type, or remove that type's fields with migrate(drop_unknown=True)."

EXACT_JSON = msgspec.json.Decoder(float_hook=msgspec.Raw)
"""It keeps every digit of a number."""


def unknown_paths(shape: JsonShape, data: bytes) -> set[str]:
    """Return the paths of the fields in a stored value that a shape lacks. The value may be damaged."""
    try:
        return _unknown_in(shape, EXACT_JSON.decode(data), "")
    except (ValueError, RecursionError, msgspec.DecodeError):
        return set()


def _unknown_in(shape: JsonShape, value: Any, prefix: str) -> set[str]:
    found = set[str]()
    if isinstance(value, dict) and (known := shape.object_for(value)):
        found.update(prefix + name for name in value.keys() - known.names)
        for name in known.inner.keys() & value.keys():
            found |= _unknown_in(known.inner[name], value[name], f"{name}.")
    elif isinstance(value, dict) and shape.values:
        found.update(*(_unknown_in(shape.values, each, prefix) for each in value.values()))
    elif isinstance(value, list) and shape.items:
        found.update(*(_unknown_in(shape.items, each, prefix) for each in value))
    return found


class LaterFields:
    """The fields to keep in one record, by path. `label`: names the record in errors."""

    def __init__(self, kept: Mapping[str, KnownField], label: str) -> None:
        self._kept = kept
        self._label = label

    def merged(self, shape: JsonShape, old_data: bytes, new_data: bytes) -> bytes:
        """Return the new JSON with the kept fields of the old one. Raises TableMismatch."""
        new = EXACT_JSON.decode(new_data)
        self._carry(shape, EXACT_JSON.decode(old_data), new, "")
        return msgspec.json.encode(new)

    def _carry(self, shape: JsonShape, old: Any, new: Any, prefix: str) -> None:
        if isinstance(old, dict) and isinstance(new, dict):
            if known := shape.object_for(new):
                # In a union, an object of another class is another object.
                if len(shape.objects) == 1 or (shape.object_for(old) is known and known.allows(old)):
                    self._carry_fields(known, old, new, prefix)
            elif shape.values:
                for key in old.keys() & new.keys():
                    self._carry(shape.values, old[key], new[key], prefix)
        elif isinstance(old, list) and isinstance(new, list) and shape.items:
            for old_at, new_at in self._pairs(shape.items, old, new, prefix).items():
                self._carry(shape.items, old[old_at], new[new_at], prefix)

    def _carry_fields(self, known: ObjectShape, old: dict[str, Any], new: dict[str, Any], prefix: str) -> None:
        for name, value in old.items():
            if name in new:
                if name in known.inner:
                    self._carry(known.inner[name], value, new[name], f"{name}.")
            elif name not in known.names and prefix + name in self._kept:
                if former := known.fields.keys() & self._kept[prefix + name].aliases:
                    raise self._refusal(f"has the field {name}, which this program still calls {min(former)}")
                new[name] = value

    def _pairs(self, shape: JsonShape, old: list[Any], new: list[Any], prefix: str) -> dict[int, int]:
        """Return the new position of each old item that is still in a list. Items have no identity but their values."""
        places: dict[bytes, deque[int]] = defaultdict(deque)
        old_values = [_known_json(shape, item) for item in old]
        new_values = [_known_json(shape, item) for item in new]
        pairs = {}
        if len(old) == len(new):
            pairs = {at: at for at in range(len(old)) if old_values[at] == new_values[at]}
        for at, value in enumerate(new_values):
            if at not in pairs:
                places[value].append(at)
        for at, value in enumerate(old_values):
            if at not in pairs and places[value]:
                pairs[at] = places[value].popleft()
        left = [item for at, item in enumerate(old) if at not in pairs]
        if len(pairs) == len(new) or not any(_unknown_in(shape, item, prefix) & self._kept.keys() for item in left):
            return pairs
        if len(old) == len(new) and all(old_at == new_at for old_at, new_at in pairs.items()):
            return {at: at for at in range(len(old))}  # items were changed in place
        raise self._refusal(
            f"has fields in the items of {prefix[:-1]} that this program lacks, and the put both changes items and "
            "adds, removes or moves some",
            "Change items with one put, and add, remove or move items with another. ",
        )

    def _refusal(self, problem: str, first_hint: str = "") -> TableMismatch:
        return TableMismatch(
            f"{self._label} {problem}.",
            hint=first_hint + USE_LATER_TYPE,
        )


def _known_json(shape: JsonShape, value: Any) -> bytes:
    return msgspec.json.encode(_known_part(shape, value), order="sorted")


def _known_part(shape: JsonShape | None, value: Any) -> Any:
    """Return a value without the fields that a shape lacks."""
    if shape is not None and isinstance(value, dict):
        if known := shape.object_for(value):
            return {name: _known_part(known.inner.get(name), value[name]) for name in value.keys() & known.names}
        return {key: _known_part(shape.values, each) for key, each in value.items()}
    if shape is not None and isinstance(value, list):
        return [_known_part(shape.items, each) for each in value]
    return value
