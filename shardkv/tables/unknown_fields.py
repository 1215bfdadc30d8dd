"""Carries the fields that a record type lacks from a stored record into the one that replaces it. Pure.

Invariant: a field only stays with the object that it belonged to. Where that is unclear, it raises.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from itertools import starmap
from operator import eq
from typing import Any

import msgspec

from shardkv.errors import TableMismatch
from shardkv.tables.history import KnownField
from shardkv.tables.shapes import JsonShape, ObjectShape, by_name

USE_LATER_TYPE = "Write it with the later record type, or erase its fields: pass removed or drop_unknown to Table."

EXACT_JSON = msgspec.json.Decoder(float_hook=msgspec.Raw)
"""A decoder that keeps every digit of a number."""

Steps = tuple[str, ...]
"""The names that lead from a record to a field. The items of lists and dicts add no step."""


def history_path(steps: Steps) -> str:
    """Return the path of a field as shapes.py has it."""
    return ".".join(steps[-2:])


def unknown_paths(shape: JsonShape, data: bytes) -> set[Steps]:
    """Return the fields in a stored value that a shape lacks. The value may be damaged."""
    try:
        return _unknown_in(shape, EXACT_JSON.decode(data), ())
    except ValueError, RecursionError, msgspec.DecodeError:
        return set()


def _unknown_in(shape: JsonShape, value: Any, prefix: Steps) -> set[Steps]:
    found = set[Steps]()
    if known := shape.object_for(value):
        value = by_name(value)
        found.update((*prefix, name) for name in value.keys() - known.names)
        for name in value.keys() & (known.inner.keys() | known.renamed.keys()):
            if inner := known.inner.get(known.renamed.get(name) or name):
                found |= _unknown_in(inner, value[name], prefix if known.is_tuple else (*prefix, name))
    elif isinstance(value, dict) and shape.values:
        found.update(*(_unknown_in(shape.values, each, prefix) for each in value.values()))
    elif isinstance(value, list) and shape.items:
        found.update(*(_unknown_in(shape.items, each, prefix) for each in value))
    return found


class FieldCarrier:
    """The fields to keep in one record, and those to erase from it. `label`: names the record in errors."""

    def __init__(self, kept: Mapping[Steps, KnownField], label: str, erased: Collection[Steps] = ()) -> None:
        self._kept = kept
        self._label = label
        self._erased = erased
        self.carried = set[Steps]()
        self.lost = set[Steps]()

    def merged(self, shape: JsonShape, old_data: bytes, new_data: bytes) -> bytes:
        """Return the new JSON with the kept fields of the old one. Raises TableMismatch."""
        new = EXACT_JSON.decode(new_data)
        self._carry(shape, EXACT_JSON.decode(old_data), new, ())
        return msgspec.json.encode(new)

    def _carry(self, shape: JsonShape, old: Any, new: Any, prefix: Steps) -> None:
        if type(old) is not type(new):
            return
        if known := shape.object_for(new):
            # In a union, an object of another class is another object.
            if len(shape.classes_for(new)) == 1 or (shape.object_for(old) is known and known.allows(by_name(old))):
                carry = self._carry_fields if isinstance(new, dict) else self._carry_elements
                carry(known, old, new, prefix)
        elif isinstance(new, dict) and shape.values:
            for key in old.keys() & new.keys():
                self._carry(shape.values, old[key], new[key], prefix)
        elif isinstance(new, list) and shape.items:
            for old_at, new_at in self._pairs(shape.items, old, new, prefix).items():
                self._carry(shape.items, old[old_at], new[new_at], prefix)

    def _carry_fields(self, known: ObjectShape, old: dict[str, Any], new: dict[str, Any], prefix: Steps) -> None:
        for name, value in old.items():
            steps = (*prefix, name)
            present = known.renamed.get(name, name)
            if name in known.names:
                if present in known.inner and present in new and (present == name or present not in old):
                    self._carry(known.inner[present], value, new[present], prefix if known.is_tuple else steps)
            elif steps in self._erased:
                new.pop(name, None)
            elif name not in new and steps in self._kept:
                if former := known.fields.keys() & self._kept[steps].aliases:
                    raise self._refusal(f"has the field {name}, which this program still calls {min(former)}")
                new[name] = value
                self.carried.add(steps)

    def _carry_elements(self, known: ObjectShape, old: list[Any], new: list[Any], prefix: Steps) -> None:
        """An element is lost if the one before it is gone, because it would take the place of that."""
        elements = by_name(new)
        self._carry_fields(known, by_name(old), elements, prefix)
        while str(len(new)) in elements:
            new.append(elements[str(len(new))])
        self.lost |= {(*prefix, at) for at in elements if int(at) >= len(new)}

    def _pairs(self, shape: JsonShape, old: list[Any], new: list[Any], prefix: Steps) -> dict[int, int]:
        """Return the new position of each old item that is still in a list. Items have no identity but their values."""
        pairs = _with_equal_items({}, shape, old, new, ignored=set())
        may_be_in_place = len(old) == len(new) and all(starmap(eq, pairs.items()))
        # An item has not changed just because the type has added the default of a field.
        added = {name for item in new if isinstance(item, dict) for name in item}
        added = {name for name in added if any(isinstance(item, dict) and name not in item for item in old)}
        pairs = _with_equal_items(pairs, shape, old, new, ignored=added) if added else pairs
        left = [item for at, item in enumerate(old) if at not in pairs]
        at_stake = {steps for item in left for steps in _unknown_in(shape, item, prefix) & self._kept.keys()}
        if len(pairs) == len(new) or not at_stake:
            return pairs
        if len(old) == len(new) and all(starmap(eq, pairs.items())):
            return {at: at for at in range(len(old))}  # items were changed in place
        if may_be_in_place:  # only the added defaults show a move, so the caller decides whether the loss matters
            self.lost |= at_stake
            return pairs
        raise self._refusal(
            f"has fields in the items of {prefix[-1]} that this program lacks, and the put both changes items and "
            "adds, removes or moves some",
            "Change items with one put, and add, remove or move items with another. ",
        )

    def _refusal(self, problem: str, first_hint: str = "") -> TableMismatch:
        return TableMismatch(f"{self._label} {problem}.", hint=first_hint + USE_LATER_TYPE)


def _with_equal_items(
    pairs: dict[int, int], shape: JsonShape, old: list[Any], new: list[Any], ignored: set[str]
) -> dict[int, int]:
    """Pair the remaining items that are equal in the known fields, other than `ignored`. Each prefers its position."""
    taken = {*pairs.values()}
    old_values = {at: _known_json(shape, item, ignored) for at, item in enumerate(old) if at not in pairs}
    new_values = {at: _known_json(shape, item, ignored) for at, item in enumerate(new) if at not in taken}
    found = {at: at for at, value in old_values.items() if len(old) == len(new) and value == new_values.get(at)}
    places: dict[bytes, deque[int]] = defaultdict(deque)
    for at, value in new_values.items():
        if at not in found:
            places[value].append(at)
    for at, value in old_values.items():
        if at not in found and places[value]:
            found[at] = places[value].popleft()
    return pairs | found


def _known_json(shape: JsonShape, value: Any, ignored: set[str]) -> bytes:
    known = _known_part(shape, value)
    if isinstance(known, dict):
        known = {name: known[name] for name in known.keys() - ignored}
    return msgspec.json.encode(known, order="sorted")


def _known_part(shape: JsonShape | None, value: Any) -> Any:
    """Return a value without the fields that a shape lacks."""
    if shape is not None and (known := shape.object_for(value)):
        value = by_name(value)
        return {name: _known_part(known.inner.get(name), value[name]) for name in value.keys() & known.names}
    if shape is not None and isinstance(value, dict):
        return {key: _known_part(shape.values, each) for key, each in value.items()}
    if shape is not None and isinstance(value, list):
        return [_known_part(shape.items, each) for each in value]
    return value
