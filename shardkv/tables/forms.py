"""The JSON that a list, mapping, union or nested class can be read from, for tools that lack the record type. Pure.

Invariant: where it is unclear what a type reads, as with a validator, its forms allow everything.
"""

from __future__ import annotations

import typing
from collections import abc
from datetime import date, datetime, time
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from shardkv.tables.readings import choices_of, reading_of
from shardkv.tables.shapes import DeclaredField, declared_fields, options_of

DEPTH_MAX = 4
"""Deeper values are not described. Every client reads the definition, and a type may contain itself."""

_SCALARS: dict[str, Any] = {
    "null": NoneType,
    "text": str,
    "integer": int,
    "number": float,
    "decimal": Decimal,
    "bool": bool,
    "date": date,
    "datetime": datetime,
    "time": time,
    "uuid": UUID,
}
_LISTS = (list, tuple, set, frozenset, abc.Sequence, abc.MutableSequence, abc.Set, abc.MutableSet)
_MAPPINGS = (dict, abc.Mapping, abc.MutableMapping)


class JsonForm(msgspec.Struct, frozen=True, omit_defaults=True):
    """One member of a union. In a tuple of forms, a value must fit one; an empty tuple allows every value."""

    kind: str
    """A key of `_SCALARS`, or "scalar", "choice", "list" or "object". Any other allows every value."""
    choices: tuple[str | int, ...] = ()
    items: tuple[JsonForm, ...] = ()
    """The forms of the items of a list, or of the values of a mapping."""
    fields: tuple[tuple[str, tuple[JsonForm, ...]], ...] = ()
    required: tuple[str, ...] = ()


def forms_of(owner: Any, field: DeclaredField, depth: int = 0, *, is_lax: bool = False) -> tuple[JsonForm, ...]:
    """Return the forms of a field of a class. `is_lax`: pydantic reads it, which converts between scalars."""
    is_lax = is_lax or hasattr(owner, "model_fields")
    # A nested model counts as a conversion there. Here its own fields are checked.
    if is_lax and {*reading_of(owner, field._replace(aliases=(), default=None, factory=None))} - _models_in(
        field.annotation
    ):
        return ()
    return _union_of([field.annotation], depth, is_lax=is_lax)


def _models_in(annotation: Any) -> set[str]:
    if hasattr(annotation, "model_fields") and not annotation.__pydantic_root_model__:
        return {annotation.__name__}
    return set[str]().union(*map(_models_in, typing.get_args(annotation)))


def _union_of(annotations: abc.Iterable[Any], depth: int, *, is_lax: bool) -> tuple[JsonForm, ...]:
    if depth >= DEPTH_MAX:
        return ()
    forms = [_form_of(option, depth + 1, is_lax=is_lax) for each in annotations for option in options_of(each)]
    return () if None in forms else tuple(dict.fromkeys(filter(None, forms)))


def _form_of(option: Any, depth: int, *, is_lax: bool) -> JsonForm | None:
    """Return None if the type may read any value."""
    origin, arguments = typing.get_origin(option) or option, typing.get_args(option)
    for kind, scalar in _SCALARS.items():
        if option is scalar:
            return JsonForm("scalar" if is_lax and kind not in ("null", "text") else kind)
    if None not in arguments and (choices := choices_of(object, DeclaredField("", "", option))):
        return JsonForm("choice", choices=choices)
    if origin in _LISTS:
        return JsonForm("list", items=_union_of([each for each in arguments if each is not ...], depth, is_lax=is_lax))
    if origin in _MAPPINGS:
        return JsonForm("object", items=_union_of(arguments[1:], depth, is_lax=is_lax))
    fields = declared_fields(origin) if isinstance(origin, type) else None
    decorators = getattr(origin, "__pydantic_decorators__", None)
    if fields is None or (decorators and (decorators.model_validators or decorators.root_validators)):
        return None
    return JsonForm(
        "object",
        fields=tuple((each.json_name, forms_of(origin, each, depth, is_lax=is_lax)) for each in fields),
        required=tuple(each.json_name for each in fields if each.is_required and not each.aliases),
    )


def fits(value: Any, forms: tuple[JsonForm, ...]) -> bool:
    """Return whether a decoded JSON value has one of these forms."""
    return not forms or any(_has_form(value, form) for form in forms)


def _has_form(value: Any, form: JsonForm) -> bool:
    if form.kind == "list":
        return isinstance(value, list) and all(fits(item, form.items) for item in value)
    if form.kind == "object":
        return (
            isinstance(value, dict)
            and all(name in value for name in form.required)
            and all(fits(item, form.items) for item in value.values())
            and all(fits(value[name], forms) for name, forms in form.fields if name in value)
        )
    if form.kind == "choice":
        return type(value) in (str, int) and value in form.choices
    if form.kind == "scalar":
        return isinstance(value, str | int | float)
    try:
        msgspec.convert(value, _SCALARS.get(form.kind, Any))
    except msgspec.ValidationError:
        return False
    return True
