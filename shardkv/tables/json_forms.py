"""The JSON that a list, mapping, union or nested class can be read from, for tools that lack the record type. Pure.

Invariant: where it is unclear what a type reads, as with a validator, its forms allow everything.

*Exact* forms also describe bytes, durations, the keys of mappings, and what pydantic converts a scalar to. The history
keeps them apart from the others, which must equal those that are stored since 0.8.0.
"""

import typing
from collections import abc
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec
from msgspec.structs import replace

from shardkv.tables.field_transforms import choices_of, transforms_of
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
    "duration": timedelta,
    "bytes": bytes,
    "utf8": str,
}
_ONLY_EXACT = ("duration", "bytes", "utf8")
"""The JSON of bytes is base64, except that pydantic by default stores them as text: "utf8"."""
_LISTS = (list, tuple, set, frozenset, abc.Sequence, abc.MutableSequence, abc.Set, abc.MutableSet)
_MAPPINGS = (dict, abc.Mapping, abc.MutableMapping)


class JsonForm(msgspec.Struct, frozen=True, omit_defaults=True):
    """One member of a union. In a tuple of forms, a value must fit one; an empty tuple allows every value."""

    kind: str
    """A key of `_SCALARS`, or "scalar", "choice", "list" or "object". Any other allows every value."""
    choices: tuple[str | int, ...] = ()
    items: tuple[JsonForm, ...] = ()
    """The forms of the items of a list, or of the values of a mapping. Of a "scalar": the form that it becomes."""
    fields: tuple[tuple[str, tuple[JsonForm, ...]], ...] = ()
    required: tuple[str, ...] = ()
    keys: tuple[JsonForm, ...] = ()
    """The forms of the keys of a mapping, before JSON has turned them into strings."""

    @property
    def meant(self) -> JsonForm:
        """The form that needs no conversion by pydantic."""
        return self.items[0] if self.kind == "scalar" and self.items else self


TEXT = (JsonForm("text"),)


def exact_forms_of(owner: Any, field: DeclaredField, depth: int = 0, model: Any = None) -> tuple[JsonForm, ...]:
    """Return the exact forms of a field of a class. `model`: the pydantic model that contains the class, if any."""
    model = owner if hasattr(owner, "model_fields") else model
    # A nested model counts as a conversion there. Here its own fields are checked.
    if model and {*transforms_of(owner, field._replace(aliases=(), default=None, factory=None))} - _models_in(
        field.annotation
    ):
        return ()
    return _union_of([field.annotation], depth, model)


def inexact(forms: tuple[JsonForm, ...]) -> tuple[JsonForm, ...]:
    """Return exact forms without what only those describe."""
    if any(form.meant.kind in _ONLY_EXACT for form in forms):
        return ()
    return tuple(dict.fromkeys(map(_inexact_form, forms)))


def _inexact_form(form: JsonForm) -> JsonForm:
    fields = tuple((name, inexact(own)) for name, own in form.fields)
    return replace(form, items=() if form.kind == "scalar" else inexact(form.items), fields=fields, keys=())


def _models_in(annotation: Any) -> set[str]:
    if hasattr(annotation, "model_fields") and not annotation.__pydantic_root_model__:
        return {annotation.__name__}
    return set[str]().union(*map(_models_in, typing.get_args(annotation)))


def _union_of(annotations: abc.Iterable[Any], depth: int, model: Any) -> tuple[JsonForm, ...]:
    if depth >= DEPTH_MAX:
        return ()
    forms = [_form_of(option, depth + 1, model) for each in annotations for option in options_of(each)]
    return () if None in forms else tuple(dict.fromkeys(filter(None, forms)))


def _form_of(option: Any, depth: int, model: Any) -> JsonForm | None:
    """Return None if the type may read any value."""
    origin, arguments = typing.get_origin(option) or option, typing.get_args(option)
    if option is bytes and model:
        encoding = getattr(model, "model_config", {}).get("val_json_bytes", "utf8")
        return {"utf8": JsonForm("utf8"), "base64": JsonForm("scalar", items=(JsonForm("bytes"),))}.get(encoding)
    for kind, scalar in _SCALARS.items():
        if option is scalar:
            is_converted = model and kind not in ("null", "text")
            return JsonForm("scalar", items=(JsonForm(kind),)) if is_converted else JsonForm(kind)
    if None not in arguments and (choices := choices_of(object, DeclaredField("", "", option))):
        return JsonForm("choice", choices=choices)
    if origin in _LISTS:
        return JsonForm("list", items=_union_of([each for each in arguments if each is not ...], depth, model))
    if origin in _MAPPINGS:
        return JsonForm(
            "object", items=_union_of(arguments[1:], depth, model), keys=_union_of(arguments[:1], depth, model)
        )
    fields = declared_fields(origin) if isinstance(origin, type) else None
    decorators = getattr(origin, "__pydantic_decorators__", None)
    if fields is None or (decorators and (decorators.model_validators or decorators.root_validators)):
        return None
    return JsonForm(
        "object",
        fields=tuple((each.json_name, exact_forms_of(origin, each, depth, model)) for each in fields),
        required=tuple(each.json_name for each in fields if each.is_required and not each.aliases),
    )


def fits(value: Any, forms: tuple[JsonForm, ...]) -> bool:
    """Return whether a decoded JSON value has one of these forms."""
    return not forms or any(_has_form(value, form) for form in forms)


def all_fit(values: list[Any], forms: tuple[JsonForm, ...]) -> bool:
    """Return whether all these values fit. That takes one call into C if they have the same scalar form."""
    lists: Any = list
    for form in forms:
        if form.kind in _SCALARS:
            with suppress(msgspec.ValidationError):
                msgspec.convert(values, lists[_SCALARS[form.kind]])
                return True
    return all(fits(value, forms) for value in values)


def _is_key(name: str, form: JsonForm) -> bool:
    if form.kind == "choice":
        return name in map(str, form.choices)
    try:
        msgspec.convert(name, _SCALARS.get(form.kind, Any), strict=False)
    except msgspec.ValidationError:
        return False
    return True


def _has_form(value: Any, form: JsonForm) -> bool:
    if form.kind == "list":
        return isinstance(value, list) and all(fits(item, form.items) for item in value)
    if form.kind == "object":
        return (
            isinstance(value, dict)
            and all(name in value for name in form.required)
            and all(fits(item, form.items) for item in value.values())
            and (form.keys in ((), TEXT) or all(any(_is_key(name, each) for each in form.keys) for name in value))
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
