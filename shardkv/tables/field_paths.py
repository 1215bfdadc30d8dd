"""What an index declares as one of its fields, such as "address.city", "tags[]" or "casefold(email)". Pure.

These are data, never functions, so the stored definition can hold them, and older code can maintain their indexes.
"""

import re
import types
import typing
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.tables.definition import EACH
from shardkv.tables.records import RecordField, record_field
from shardkv.tables.shapes import DeclaredField, declared_fields, options_of

_FOLDED = re.compile(r"casefold\((.*)\)")
_PATH = re.compile(r"\w+(?:\.\w+|\[\])*")
_STEP = re.compile(r"\w+|\[\]")


class FieldPath(NamedTuple):
    """The way from a record to the values of one field of an index."""

    steps: tuple[str, ...]
    """Names of attributes, and EACH."""
    json_steps: tuple[str, ...]
    leaf: RecordField
    is_folded: bool = False
    owners: tuple[tuple[type, DeclaredField], ...] = ()
    """Each field on the way, with its class. Empty for a plain field of the record."""

    def values_in(self, record: object) -> list[Any]:
        """Return the values as the program reads them. Raises AttributeError and TypeError."""
        values: list[Any] = [record]
        for step in self.steps:
            if step == EACH:
                values = [item for value in values for item in value or ()]
            else:
                values = [_attribute(value, step) for value in values]
        return values


def _attribute(value: Any, name: str) -> Any:
    if value is None:
        return None
    return value.get(name) if isinstance(value, dict) else getattr(value, name)


def resolve_path(record_type: type, text: str) -> FieldPath:
    """Follow a declared field through the annotations. Raises InvalidArgument, whose message is a clause."""
    folded = _FOLDED.fullmatch(text)
    path = folded[1] if folded else text
    if not _PATH.fullmatch(path):
        hint = 'Write a field as "name", "address.city", "tags[]", "lines[].sku" or "casefold(name)".'
        raise InvalidArgument(f"not a field of {record_type.__name__}", hint=hint)
    steps = tuple(_STEP.findall(path))
    annotation: Any = record_type
    default = None
    json_steps = []
    owners = []
    for step in steps:
        options = [each for each in options_of(annotation) if each is not types.NoneType]
        only = options[0] if len(options) == 1 else None
        if step == EACH:
            annotation = _item_annotation(only)
            default = None
            json_steps.append(EACH)
        else:
            field = _field_named(only, step)
            annotation = field.annotation
            default = field.default
            json_steps.append(field.json_name)
            owners.append((only, field))
    leaf = record_field(json_steps[-1], annotation, default)
    return FieldPath(steps, tuple(json_steps), leaf, bool(folded), typing.cast(Any, tuple(owners)))


def _item_annotation(annotation: Any) -> Any:
    origin = typing.get_origin(annotation)
    items = [each for each in typing.get_args(annotation) if each is not ...]
    is_list = isinstance(origin, type) and issubclass(origin, Collection) and not issubclass(origin, Mapping)
    if not is_list or not items or any(each != items[0] for each in items):
        hint = "Declare it as a list, set or tuple with one type of items, such as list[str]."
        raise InvalidArgument("but what comes before [] is not a list", hint=hint)
    return items[0]


def _field_named(owner: Any, name: str) -> DeclaredField:
    is_class = isinstance(owner, type) and typing.get_origin(owner) is None
    fields = {field.name: field for field in (declared_fields(owner) if is_class else None) or ()}
    if not fields:
        hint = "A path leads through fields of one class each, defined before the table. Write [] after a list."
        raise InvalidArgument(f"but what comes before {name} has no fields", hint=hint)
    if name not in fields:
        raise InvalidArgument(f"not a field of {owner.__name__}", hint=f"Its fields are {', '.join(fields)}.")
    return fields[name]
