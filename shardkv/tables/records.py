"""The JSON of records: dataclasses, msgspec structs and pydantic models. Pure. It never imports pydantic.

Invariant: a record is only stored if it comes back equal.
"""

import dataclasses
import math
import re
import types
import typing
from collections.abc import Callable, Iterable
from copy import copy as shallow_copy
from datetime import datetime
from decimal import Decimal
from functools import cached_property
from operator import attrgetter
from typing import Annotated, Any, Literal, NamedTuple, Union, cast

import msgspec

from shardkv.base.units import encode_number
from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.tables.keys import kind_of
from shardkv.typed_codec import model_json

_PYDANTIC_MARKERS = {"AwareDatetime": datetime, "NaiveDatetime": datetime, "EmailStr": str}
"""Annotations of pydantic that are not the types of their values."""
_MSGSPEC_PLACE = re.compile(r"^Object missing required field `(?P<missing>[^`]+)`$| - at `\$\.(?P<at>[^.\[`]+)[^`]*`$")

SEARCHED_VALUES_MAX = 10_000
"""Ends the search for the cause of a refusal, since a serializer may hide a cycle."""

REPLACE_OR_DELETE = "Replace or delete it."
_FIT = (
    "If newer code has written it, update this program. Otherwise give new fields a default, fix the records with "
    "migrate(repair=...), or replace or delete this one."
)
_DECLARED = "Give it a value of its declared type, which its serializers and validators leave as it is."
_SECRET = (
    "pydantic hides a secret, and writes stars instead. To store it as plain text, add a `field_serializer` that "
    "returns `get_secret_value()`."
)
_EXCLUDED = "pydantic does not write a field with `exclude=True`. Remove that option, or leave the field at a default."
_NOT_FINITE = "JSON has no NaN or infinity. Use a finite number, or allow None."


class RecordField(NamedTuple):
    """A field of a record type."""

    json_name: str
    type: type | None
    """The type of its values other than None. None: they have several."""
    is_optional: bool
    default: object
    """None if it has no constant default."""

    @property
    def kind(self) -> str:
        """What a program without the type needs to write its JSON: the kind of a key's part, or a closer one."""
        kind = None if self.type is None else kind_of(self.type)
        if kind == "number" and self.type is not None:
            kind = "decimal" if issubclass(self.type, Decimal) else "integer" if issubclass(self.type, int) else kind
        return "text" if kind == "bytes" else kind or "json"


class RecordCodec[Record]:
    """Converts the records of one type to JSON and back. Raises InvalidArgument for a type that it cannot convert."""

    def __init__(self, record_type: type[Record]) -> None:
        self._type = record_type
        self._encode: Callable[[Any], bytes]
        self._decode: Callable[[bytes], Record]
        model: Any = record_type
        try:
            if isinstance(record_type, type) and hasattr(record_type, "model_validate_json"):
                self.fields = _fields_of_model(model)
                self._encode = _dump_model
                self._decode = model.model_validate_json
            else:
                self.fields = _fields_of_class(record_type)
                self._encode = msgspec.json.Encoder(enc_hook=encode_number).encode
                self._decode = msgspec.json.Decoder(record_type).decode
        except (TypeError, NameError) as error:
            raise InvalidArgument(f"{record_type!r} cannot be the record type of a table: {error}.") from None

    def encode(self, record: Record) -> bytes:
        """Return the JSON of a record. Raises InvalidArgument, with the name of a field that has a wrong value."""
        name = self._type.__name__
        if type(record) is not self._type:
            raise InvalidArgument(f"Expected a record of the type {name}, got {type(record).__name__}.")
        try:
            data = self._encode(self._with_defaults(record))
        except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError) as error:
            where = "".join(f"The field {field}: " for field in self.fields if not _has_json(getattr(record, field)))
            hint = "Use types that JSON can hold, such as str, numbers, datetime, lists, dicts and nested records."
            raise InvalidArgument(f"This {name} cannot be stored as JSON. {where}{error!s:.300}.", hint=hint) from None
        try:
            copy = self._decode(data)
        except (ValueError, msgspec.DecodeError) as error:
            raise InvalidArgument(f"This {name} has a wrong value: {error!s:.500}.", hint=_remedy(record)) from None
        if self._values_of(record) == self._values_of(copy):  # the usual case, without a Python call for each field
            return data
        for field in self.fields:
            given, returned = getattr(record, field), getattr(copy, field)
            if not _is_same(given, returned):
                raise _changed_error(f"{name}.{field}", record, field, given, returned)
        return data

    @cached_property
    def _values_of(self) -> Callable[[Record], object]:
        return attrgetter(*self.fields)

    def _with_defaults(self, record: Record) -> Record:
        """Set all fields of a dataclass. msgspec leaves defaults to the class, and then does not encode them."""
        attributes = getattr(record, "__dict__", None)
        if attributes is None or self.fields.keys() <= attributes.keys() or not dataclasses.is_dataclass(record):
            return record
        complete = shallow_copy(record)
        for name in self.fields:
            object.__setattr__(complete, name, getattr(record, name))
        return typing.cast(Record, complete)

    def decode(self, data: bytes) -> Record:
        """Return the record for stored JSON. Raises InvalidRecord, whose message continues a sentence about it."""
        try:
            return self._decode(data)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            if not _is_json_object(data):
                raise InvalidRecord("is not a JSON object", hint=REPLACE_OR_DELETE) from None
            raise InvalidRecord(f"is not a valid {self._type.__name__}: {self._reason(error)}", hint=_FIT) from None

    def decode_all(self, values: Iterable[bytes]) -> list[Record] | None:
        """Return the records for stored JSON; None if `decode` refuses any."""
        try:
            return [*map(self._decode, values)]
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return None

    def as_read(self, data: bytes) -> bytes:
        """Return stored JSON as the type would store it again. Unlike a record's `==`, it covers every value."""
        return self._encode(self.decode(data))

    def _reason(self, error: Exception) -> str:
        """Describe an error of decoding. Its own message may quote stored values, so only take the names of fields."""
        if hasattr(error, "errors") and hasattr(error, "title"):  # of pydantic
            found = [(next(iter(each["loc"]), None), each["type"]) for each in error.errors()]
        elif place := _MSGSPEC_PLACE.search(str(error)):
            found = [(place["at"], "wrong value") if place["at"] else (place["missing"], "missing")]
        else:
            found = []
        names = {*self.fields, *(field.json_name for field in self.fields.values())}
        reasons = dict.fromkeys(f"the field {name} ({kind})" for name, kind in found if name in names)
        return ", ".join(reasons) or f"reading it raises {type(error).__name__}"

    def changed(self, record: Record, changes: dict[str, Any]) -> Record:
        """Return a copy of a record with other values in some fields. Raises InvalidArgument."""
        original: Any = record
        try:
            if hasattr(original, "model_copy"):
                changed: Record = self._validated(original.model_copy(update=changes))
            elif isinstance(original, msgspec.Struct):
                changed = cast("Record", msgspec.structs.replace(original, **changes))
            elif all(field.init for field in dataclasses.fields(original)):
                changed = dataclasses.replace(original, **changes)  # its `__init__` may validate
            else:  # `replace` would reset the other fields, so build it as the decoder does
                changed = object.__new__(self._type)
                for name in self.fields:
                    object.__setattr__(changed, name, changes.get(name, getattr(original, name)))
                if post_init := getattr(changed, "__post_init__", None):
                    post_init()
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"This {self._type.__name__} has a wrong value: {error!s:.500}.") from None
        return changed

    def _validated(self, model: Any) -> Any:
        """Run the validators of a pydantic model, which `model_copy` skips, unlike the `replace` of other types.

        A value that comes back equal stays: its validator may undo a serializer, and must not be applied twice.
        """
        try:
            copy = self._decode(self._encode(model))
            raw = [name for name in self.fields if not _is_same(getattr(model, name), getattr(copy, name))]
            values = {each.json_name: getattr(model, name) for name, each in self.fields.items()}
            valid = model.model_validate(values) if raw else model
        except Exception:  # noqa: BLE001 - a validator may raise anything. `encode` reports the wrong value
            return model
        return model.model_copy(update={name: getattr(valid, name) for name in raw})


def _is_json_object(data: bytes) -> bool:
    try:
        msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    except ValueError, RecursionError, msgspec.DecodeError:
        return False
    return True


def _dump_model(model: Any) -> bytes:
    return model_json(model, warnings=False).encode()


def _fields_of_model(model: Any) -> dict[str, RecordField]:
    return {
        name: record_field(
            info.serialization_alias or name,
            info.annotation,
            None if info.is_required() or info.default_factory else info.default,
        )
        for name, info in model.model_fields.items()
    }


def _fields_of_class(record_type: Any) -> dict[str, RecordField]:
    if isinstance(record_type, type) and issubclass(record_type, msgspec.Struct):
        if record_type.__struct_config__.array_like:
            raise TypeError("it is array_like, and records are stored as JSON objects")
        return {
            info.name: record_field(
                info.encode_name, info.type, None if info.default is msgspec.NODEFAULT else info.default
            )
            for info in msgspec.structs.fields(record_type)
        }
    if not (isinstance(record_type, type) and dataclasses.is_dataclass(record_type)):
        raise TypeError("it is not a dataclass, a msgspec struct or a pydantic model")
    hints = typing.get_type_hints(record_type)
    return {
        info.name: record_field(
            info.name, hints[info.name], None if info.default is dataclasses.MISSING else info.default
        )
        for info in dataclasses.fields(record_type)
    }


def record_field(json_name: str, annotation: object, default: object) -> RecordField:
    found = _types_in(annotation)
    others = found - {types.NoneType}
    only = others.pop() if len(others) == 1 else None
    return RecordField(json_name, only if isinstance(only, type) else None, types.NoneType in found, default)


def _types_in(annotation: Any) -> set[Any]:
    """Return the types of the values that an annotation allows."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Annotated:
        return _types_in(arguments[0])
    if origin is Literal:
        return set(map(type, arguments))
    if origin in (Union, types.UnionType):
        return set().union(*map(_types_in, arguments))
    for attribute in ("__supertype__", "__value__"):  # of a NewType, and of a `type` statement
        if origin is None and hasattr(annotation, attribute):
            return _types_in(getattr(annotation, attribute))
    if getattr(annotation, "__module__", "").startswith("pydantic."):
        return {_PYDANTIC_MARKERS.get(getattr(annotation, "__name__", ""), object)}
    return {origin or annotation}


def _has_json(value: object) -> bool:
    try:
        msgspec.json.encode(value, enc_hook=_dump_nested_model)
    except TypeError, ValueError, OverflowError, RecursionError, AttributeError, msgspec.EncodeError:
        return False
    return True


def _dump_nested_model(value: object) -> object:
    return msgspec.Raw(_dump_model(value)) if hasattr(value, "model_dump_json") else encode_number(value)


def _changed_error(path: str, owner: object, part: Any, given: Any, returned: Any) -> InvalidArgument:
    """Return the error for a part of `owner` that does not come back equal. It names the innermost difference."""
    parts, returned_parts = _parts_of(given), _parts_of(returned)
    if _is_excluded(owner, part):
        return InvalidArgument(f"The field {path} would lose its value.", hint=_EXCLUDED)
    if hasattr(given, "get_secret_value"):
        return InvalidArgument(f"The field {path} would lose its value.", hint=_SECRET)
    if type(given) is type(returned) and parts.keys() == returned_parts.keys():
        for name, value in parts.items():
            if not _is_same(value, returned_parts[name]):
                step = f"[{name!r:.40}]" if isinstance(given, list | tuple | dict) else f".{name}"
                return _changed_error(path + step, given, name, value, returned_parts[name])
    return InvalidArgument(
        f"The field {path} is {given!r:.80}, but would be read back as {returned!r:.80}.", hint=_remedy(given)
    )


def _remedy(value: object) -> str:
    """Return the advice for a refused value. It adds each known cause that occurs in it, as any may be the one."""
    hints = [_DECLARED]
    values = [value]
    for each in values:  # it grows
        if hasattr(each, "get_secret_value"):
            hints.append(_SECRET)
        elif isinstance(each, float) and not math.isfinite(each):
            hints.append(_NOT_FINITE)
        for name, part in _parts_of(each).items():
            if _is_excluded(each, name):
                hints.append(_EXCLUDED)
            elif len(values) < SEARCHED_VALUES_MAX:
                values.append(part)
    return " ".join(dict.fromkeys(hints))


def _is_excluded(owner: object, name: object) -> bool:
    return bool(getattr(getattr(type(owner), "model_fields", {}).get(name), "exclude", False))


def _parts_of(value: Any) -> dict[Any, Any]:
    """Return the items or the fields of a value."""
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, dict):
        return value
    return {name: getattr(value, name, None) for name in _field_names(type(value))}


def _field_names(owner: type) -> Iterable[str]:
    return next(filter(None, (getattr(owner, listing, None) for listing in _FIELD_LISTINGS)), ())


def _is_same(given: Any, returned: Any) -> bool:
    """Like `==`, but also for classes that compare by identity, and for times in the hour that a clock repeats."""
    if given == returned:
        return True
    if type(given) is not type(returned):
        return False
    if isinstance(given, datetime):
        return bool(given.isoformat() == returned.isoformat())
    if isinstance(given, list | tuple):
        return len(given) == len(returned) and all(map(_is_same, given, returned, strict=False))
    if isinstance(given, dict):
        return given.keys() == returned.keys() and all(_is_same(given[key], returned[key]) for key in given)
    names = _field_names(type(given))
    return bool(names) and all(_is_same(getattr(given, name), getattr(returned, name)) for name in names)


_FIELD_LISTINGS = ("__struct_fields__", "__dataclass_fields__", "model_fields")
