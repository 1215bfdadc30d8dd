"""`FieldValues`: turns an Arrow column into the values of a table's field, as far as the field's forms describe it.

Invariant: where the forms do not show what a value should become, it is what stored_values.py returns, and only
with --allow-loss.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

import msgspec
import pyarrow as pa
from pyarrow import types

from shardkv.importing.arrow.stored_values import (
    as_lists,
    decoded,
    is_binary,
    is_list,
    to_lists,
    to_objects,
    with_nulls,
)
from shardkv.importing.cells import KINDS, json_of, loses_digits
from shardkv.importing.rows import folded, quoted
from shardkv.tables.json_forms import TEXT, JsonForm, all_fit, fits

Forms = tuple[JsonForm, ...]

_TEXTS = {"text", "utf8", "choice"}
_TIMES = {"datetime", "time", "duration"}
_DESCRIBE = "If the field has a plain type, call migrate() with this version of shardkv, and import the file again"


class NotText(ValueError):
    """A binary value that is not UTF-8, in a column that is stored as text. Its argument is that column's name."""


class DoubtfulValue(ValueError):
    """A value that would be stored inexactly, or that a program may not read. Its arguments are why, and a hint."""


def binary_columns(name: str, column: pa.Array) -> Iterator[tuple[str, bool]]:
    """Yield the name of each binary column at any depth, and whether its values are UTF-8."""
    kind = column.type
    if types.is_dictionary(kind):
        yield from binary_columns(name, decoded(column))
    elif types.is_struct(kind):
        for field, child in zip(kind, column.flatten(), strict=True):
            yield from binary_columns(f"{name}.{field.name}", child)
    elif types.is_map(kind):
        for side, child in zip(("key", "value"), as_lists(column).flatten().flatten(), strict=True):
            yield from binary_columns(f"{name}.{side}", child)
    elif is_list(kind):
        yield from binary_columns(name, column.flatten())
    elif is_binary(kind):
        yield folded(name), all(each.decode(errors="ignore").encode() == each for each in column.to_pylist() if each)


class FieldValues:
    """Converts one column. `is_json`: the field has the kind "json", whose parts records.py does not convert.

    `is_text`: the decisions of binary_columns.py. `base64` and `allow_loss`: those options.
    """

    def __init__(
        self,
        name: str,
        forms: Forms,
        is_text: Mapping[str, bool],
        base64: Sequence[str],
        *,
        is_json: bool,
        allow_loss: bool,
    ) -> None:
        self._is_text = is_text
        self._name = name
        self._forms = forms
        self._is_json = is_json
        self._base64 = tuple(f"{folded(given)}." for given in base64)
        self._allows_loss = allow_loss

    def __call__(self, column: pa.Array) -> list[Any]:
        """Return the objects whose JSON is stored. Raises ValueError."""
        return self._values(column, self._forms, self._name)

    def _doubt(self, problem: str, hint: str) -> None:
        if not self._allows_loss:
            raise DoubtfulValue(
                f"its column {quoted(self._name)} {problem}", f"{hint}. To accept that instead, pass --allow-loss."
            )

    def _values(self, column: pa.Array, forms: Forms, path: str) -> list[Any]:
        kind = column.type
        if types.is_dictionary(kind):
            return self._values(decoded(column), forms, path)
        if types.is_struct(kind):
            return self._records(column, [form for form in forms if form.kind == "object"], path)
        if types.is_map(kind):
            return self._maps(as_lists(column), forms, path)
        if is_list(kind):
            items = _union(form.items for form in forms if form.kind == "list")
            return to_lists(column, self._values(column.flatten(), items, path))
        values = to_objects(column)
        if column.null_count == len(column):
            return values
        kinds = {form.meant.kind for form in forms} - {"null"}
        if is_binary(kind):
            return self._binary(values, kinds, path)
        if len(kinds) == 1 and not kinds & {"list", "object"}:
            return self._scalars(values, kind, tuple(form.meant for form in forms), *kinds)
        return values

    def _records(self, column: pa.Array, objects: list[JsonForm], path: str) -> list[Any]:
        records: list[dict[str, Any]] = [{} for _ in range(len(column))]
        for field, child in zip(column.type, column.flatten(), strict=True):
            forms = _forms_of_member(objects, field.name)
            is_optional = all(field.name in dict(each.fields) and field.name not in each.required for each in objects)
            takes_default = is_optional and not fits(None, forms)
            for record, value in zip(records, self._values(child, forms, f"{path}.{field.name}"), strict=True):
                if value is not None or not takes_default:
                    record[field.name] = value
        return with_nulls(column, records)

    def _maps(self, lists: pa.Array, forms: Forms, path: str) -> list[Any]:
        key_path, item_path = f"{path}.key", f"{path}.value"
        keys, items = lists.flatten().flatten()
        objects = [form for form in forms if form.kind == "object"]
        if not objects:
            if not forms and len(keys):
                self._doubt("has maps, which would become lists of pairs, but its field may be a dict", _DESCRIBE)
            pairs = _union(form.items for form in forms if form.kind == "list")
            both = _union(form.items for form in pairs if form.kind == "list")
            sides = self._values(keys, both, key_path), self._values(items, both, item_path)
            return to_lists(lists, list(zip(*sides, strict=True)))
        key_forms = _union(TEXT if form.fields else form.keys for form in objects)
        names = self._names(self._values(keys, key_forms, key_path), key_forms)
        if any(form.fields for form in objects):  # each key of a map fills another field
            # A sample mixes the fields, so it says nothing about the texts if another field takes bytes.
            has_bytes = any(form.meant.kind == "bytes" for each in objects for _, own in each.fields for form in own)
            values = self._members(names, items, objects, path if has_bytes else item_path)
        else:
            values = self._values(items, _union(form.items for form in objects), item_path)
        maps = to_lists(lists, list(zip(names, values, strict=True)))
        return [None if pairs is None else self._mapping(pairs) for pairs in maps]

    def _names(self, keys: list[Any], forms: Forms) -> list[str]:
        """Return the keys of maps as the names that JSON has for them."""
        if all(type(key) is str for key in keys):
            return keys
        if not forms:
            self._doubt("has maps whose keys are not strings, but its field may read them as strings", _DESCRIBE)
        texts = map(msgspec.json.encode, keys)
        return [msgspec.json.decode(text) if text.startswith(b'"') else text.decode() for text in texts]

    def _members(self, names: list[str], items: pa.Array, objects: list[JsonForm], path: str) -> list[Any]:
        places: dict[str, list[int]] = {}
        for at, name in enumerate(names):
            places.setdefault(name, []).append(at)
        values: list[Any] = [None] * len(names)
        for name, own in places.items():
            column = pa.concat_arrays([items.slice(at, 1) for at in own])  # `take` does not support views
            for at, value in zip(own, self._values(column, _forms_of_member(objects, name), path), strict=True):
                values[at] = value
        return values

    def _mapping(self, pairs: list[tuple[str, Any]]) -> Any:
        mapping = dict(pairs)
        if len(mapping) == len(pairs):
            return mapping
        self._doubt("has a map with a repeated key, which would become a list of pairs", "Remove one of them")
        return pairs

    def _binary(self, values: list[bytes | None], kinds: set[str], path: str) -> list[Any]:
        if f"{folded(path)}.".startswith(self._base64):
            return values
        as_base64 = f"To store it as base64, pass --base64 {quoted(path)}"
        if kinds & _TEXTS and "bytes" not in kinds:
            try:
                if self._is_text.get(folded(path), True):
                    return [None if each is None else each.decode() for each in values]
            except UnicodeError:
                raise NotText(path) from None
            self._doubt("has binary values that are not UTF-8, but its field holds text", as_base64)
        elif kinds & _TEXTS or not kinds:
            self._doubt("has binary values, but its field may be bytes or str", f"{_DESCRIBE}. {as_base64}")
        elif "bytes" not in kinds:
            self._doubt("has binary values, which would become base64, but its field is not bytes", "Cast the column")
        return values

    def _scalars(self, values: list[Any], source: pa.DataType, forms: Forms, kind: str) -> list[Any]:
        present = [each for each in values if each is not None]
        if kind == "number" and not types.is_floating(source) and any(map(_is_rounded, present)):
            self._doubt("has numbers that lose digits in a float", "Declare the field as Decimal")
        if kind == "bytes":  # many words and numbers pass as base64
            self._doubt(f"has the type {source}, but its field is bytes", "Unless it holds base64, cast it to binary")
        if not self._is_json:
            return values
        if kind in _TIMES and any(isinstance(each, str) and loses_digits(each) for each in present):
            self._doubt("has nanoseconds, but programs read microseconds", "To keep them, use an integer field")
        if kind == "decimal" and types.is_floating(source) and str in map(type, present):
            self._doubt("has NaN or infinity, which a Decimal of pydantic cannot read", "Replace them")
        if all_fit(present, forms):
            return values
        return [each if each is None or fits(each, forms) else self._converted(each, kind) for each in values]

    def _converted(self, value: Any, kind: str) -> Any:
        """Convert a nested value as records.py would a whole field, such as 7.0 to an integer."""
        if kind in KINDS and kind != "text":
            with suppress(ValueError):
                return json_of(str(value), kind)
        self._doubt(f"has the value {value!r:.60} where its field needs the kind {kind}", "Cast the column")
        return value


def _union(options: Iterable[Forms]) -> Forms:
    """Return the forms of all options. If one allows every value, so does the result."""
    found = list(options)
    return tuple(form for forms in found for form in forms) if all(found) else ()


def _forms_of_member(objects: list[JsonForm], name: str) -> Forms:
    mappings = [each.items for each in objects if not each.fields]
    return _union(mappings + [forms for each in objects for field, forms in each.fields if field == name])


def _is_rounded(value: Any) -> bool:
    text = str(value)
    try:
        return len(text) > 15 and Decimal(text) not in (Decimal(repr(float(text))), Decimal(float(text)))
    except ValueError, ArithmeticError:  # it is no number, which gets a message of its own
        return False
