"""Finds what can make a type read a field as something other than its JSON: aliases, validators, computed defaults.

Index entries come from the JSON. A type with such a *transform* of an indexed field must be compared with all records
once, and again when the transform changes (TABLES.md: transform). A false alarm only costs that comparison. Pure.
"""

import typing
from collections.abc import Iterator
from enum import EnumType, Flag
from types import CodeType, NoneType
from typing import Any

from shardkv.tables.shapes import DeclaredField, options_of

_TEXT_OPTIONS = ("to_lower", "to_upper", "strip_whitespace")
"""The options of pydantic's `StringConstraints` that change a text, and with "str_" of a model's configuration."""
_HOOKS = ("__post_init__", "model_post_init")


def transforms_of(record_type: Any, field: DeclaredField) -> list[str]:
    """Return a description of all that may change the value of a field when it is read; empty if there is nothing."""
    found = [f"alias {alias}" for alias in field.aliases]
    if field.is_computed:
        found.append("computed default")
    for name in _HOOKS:
        hook = getattr(record_type, name, None)
        if hook is not None and not hook.__module__.startswith("pydantic"):
            found.append(describe_function(hook))
    if getattr(record_type, "__pydantic_custom_init__", False):
        found.append(describe_function(record_type.__init__))
    if hasattr(record_type, "__pydantic_decorators__"):
        found += _validators_of(record_type, field.name)
    config = getattr(record_type, "model_config", None) or getattr(record_type, "__pydantic_config__", {})
    found += [name for name in _TEXT_OPTIONS if config.get(f"str_{name}")]
    for part in (field.annotation, *_metadata_of(record_type, field.name)):
        found += _conversions_in(part)
    return found


def choices_of(record_type: Any, field: DeclaredField) -> tuple[str | int, ...]:
    """Return the values that the enums or literals of a field allow; empty if the type may read others too."""
    values: list[Any] = []
    for option in options_of(field.annotation):
        if isinstance(option, EnumType) and not issubclass(option, Flag) and not [*_conversions_in(option)]:
            values += [*typing.cast(EnumType, option)]
        elif typing.get_origin(option) is typing.Literal:
            values += typing.get_args(option)
        elif option is not NoneType:
            return ()
    values = [getattr(each, "value", each) for each in values if each is not None]
    is_converted = hasattr(record_type, "model_fields") and transforms_of(record_type, field._replace(aliases=()))
    return () if is_converted or not {*map(type, values)} <= {str, int} else tuple(values)


def _metadata_of(record_type: Any, name: str) -> list[Any]:
    """Return what `Annotated` adds to a field. Pydantic also applies that in a nested dataclass."""
    if fields := getattr(record_type, "model_fields", None) or getattr(record_type, "__pydantic_fields__", None):
        return [*fields[name].metadata]
    if hasattr(record_type, "__struct_fields__"):  # which no model can contain
        return []
    return [typing.get_type_hints(record_type, include_extras=True).get(name)]


def _validators_of(model: Any, name: str) -> Iterator[str]:
    decorators = model.__pydantic_decorators__
    for group in ("validators", "field_validators", "root_validators", "model_validators"):
        for decorator in getattr(decorators, group).values():
            if {name, "*"} & {*getattr(decorator.info, "fields", "*")}:
                yield describe_function(decorator.func)


def _conversions_in(part: Any) -> Iterator[str]:
    """Yield the conversions in an annotation or its metadata."""
    if inner := getattr(part, "__supertype__", getattr(part, "__value__", None)):  # of a NewType, or a `type` statement
        yield from _conversions_in(inner)
    if arguments := typing.get_args(part):
        for argument in arguments:
            yield from _conversions_in(argument)
    elif isinstance(part, EnumType):
        if (fallback := part._missing_).__module__ != "enum":  # type: ignore[attr-defined]
            yield describe_function(fallback)  # it reads other values as members
    elif hasattr(part, "func"):
        yield describe_function(part.func)
    elif hasattr(part, "__get_pydantic_core_schema__"):  # such as EmailStr
        yield getattr(part, "__name__", type(part).__name__)
    else:
        yield from (name for name in _TEXT_OPTIONS if getattr(part, name, None))


def describe_function(function: Any) -> str:
    """Return a text that is the same in every process, and changes with the function's own code."""
    code = getattr(function, "__code__", None)
    return getattr(function, "__qualname__", type(function).__name__) if code is None else _describe_code(code)


def _describe_code(code: CodeType) -> str:
    constants = [
        _describe_code(each)
        if isinstance(each, CodeType)
        else repr(sorted(map(repr, each)) if isinstance(each, frozenset) else each)  # the order of a set varies
        for each in code.co_consts
    ]
    return f"{code.co_code.hex()} {code.co_names} {constants}"
