"""`PageConverter`: turns the pages of a partition into Arrow batches. docs/cli-import.md has the table of types.

Invariants: a value that does not fit raises an error with its key, and never becomes null. Python code runs for each
row only to find that key, for UUIDs, times of day and durations, for other spellings, and for the records of a table.
"""

import re
import time
import typing
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import partial, reduce
from itertools import chain, starmap
from operator import attrgetter, is_not, itemgetter, methodcaller
from typing import Any
from uuid import UUID

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from shardkv.client.blocking.client_cache import client_at
from shardkv.client.core.partitions import KeyPartition, masked, scan_of, ttl_origin_ms
from shardkv.contrib.arrow.column_warnings import ColumnWarnings
from shardkv.contrib.arrow.field_names import FieldNames, WholeSchema
from shardkv.contrib.arrow.sampled import sampled_scalar
from shardkv.contrib.arrow.table_columns import TableRows
from shardkv.contrib.arrow.text_parsers import duration_ticks, in_json_notation, time_ticks
from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.importing.arrow.manifest import AS_JSON, EXPIRY, KEY, VALUE
from shardkv.importing.blocks import decode_columns
from shardkv.wire.messages import Page

VERSION = "_version"
_BYTES = (pa.binary(), pa.large_binary(), pa.string(), pa.large_string())
_STRINGS = (pa.string(), pa.large_string(), pa.string_view())
ROW_COLUMNS = {KEY: _BYTES, VALUE: _BYTES, EXPIRY: (pa.int64(),), VERSION: (pa.int64(), pa.uint64())}
"""The columns that are no field of the value, and the types that they can have."""
UNFIT_HINT = "Change the schema, or the row. If a text stands for null, pass it to --null (in Python: `nulls`)."
INFERRED_HINT = "Name the column's type with --types (in Python: `types`), or take a larger --sample."

_UNFIT = (ValueError, TypeError, ArithmeticError, RecursionError, msgspec.DecodeError, InvalidRecord)
_SCALARS = (int, float, bool, Decimal)
NEEDS_ESCAPE = re.compile(r'["\\\x00-\x1f]')
"""A struct of msgspec allows no such name."""
_OTHER_TEXT = re.compile(r"^(Invalid enum value|Expected `str` matching regex) .*(?= - at `)")
"""How msgspec refuses a text that an inferred type does not accept."""
OTHER_NAMES_MAX = 2_000
FIRST_ROWS = 16
"""The first rows usually have all names, and listing those of a whole page would cost more than converting it."""
_TO_UTC = (
    (r"(\d) (?:UTC|Z|([+-][\d:]+))$", r"\1\2"),
    (r"^(\d{4}-\d\d-\d\d)$", r"\1T00:00:00"),
    (r"^(.{11}[\d:.]+)$", r"\1Z"),
    (r"(?:\.0+|(\.\d*[1-9])0+)([Z+-])", r"\1\2"),
)
"""Gives a time of day and a zone to ISO texts, and drops the zeros that Arrow takes for too much precision."""


class PageConverter:
    """Raises InvalidArgument for a schema that it cannot read."""

    def __init__(
        self, schema: pa.Schema, nulls: tuple[str, ...], table: TableRows | None, whole: WholeSchema | None = None
    ) -> None:
        whole = whole or WholeSchema()
        self._schema = schema
        self._nulls = dict.fromkeys(nulls)
        self._table = table
        self._fields = [field for field in schema if field.name not in ROW_COLUMNS]
        self._stored = {}
        for field in schema:
            if schema.names.count(field.name) > 1:
                raise InvalidArgument(f"The schema has several columns named {field.name!r}.")
            if field.type not in (allowed := ROW_COLUMNS.get(field.name, [field.type])):
                raise InvalidArgument(f"The column {field.name} must have the type {' or '.join(map(str, allowed))}.")
            self._stored[field.name] = _stored(field.type, field.name)
        self._loose = {field.name: Any for field in self._fields if self._stored[field.name][1] in _SCALARS}
        self._annotations = {field.name: self._annotation(field) for field in self._fields}
        row_type, self._getters = _row_type(self._annotations | self._loose)
        self._names = FieldNames([field.name for field in self._fields], whole)
        self._other_names: dict[str, Any] = {}
        self._decoders = self._new_decoders()
        self._complete_decoders = self._new_decoders(is_complete=True)
        self._closed_decoders: list[Callable[[bytes], Any]] = []
        self._proving_decoders = self._complete_decoders
        """The decoders to try first. Their success proves that no null stands for a field with another spelling."""
        self._check_inferred = _inferred_check(schema, whole, nulls)
        self.column_warnings = ColumnWarnings(self._fields)
        self._decode_laxly = msgspec.json.Decoder(row_type, strict=False, float_hook=str).decode
        self._lax_fields = [field for field in self._fields if types.is_nested(self._stored[field.name][0])]
        untyped, self._untyped_getters = _row_type({field.name: Any for field in self._lax_fields})
        self._decode_untyped = msgspec.json.Decoder(untyped, float_hook=str).decode
        self._as_read = table.reading() if table else None

    def _new_decoders(self, *, is_closed: bool = False, is_complete: bool = False) -> list[Callable[[bytes], Any]]:
        """Return a decoder for JSON's own types, and one that leaves numbers and booleans as they are.

        `is_closed`: they fail at a name that is new. `is_complete`: they fail at a missing field.
        """
        others = self._other_names if is_closed else {}
        row_types = [
            _row_type(self._annotations | loose | others, is_closed=is_closed, is_complete=is_complete)[0]
            for loose in ({}, self._loose)
        ]
        # The hook keeps all digits of a number.
        return [msgspec.json.Decoder(each, float_hook=str).decode for each in row_types]

    def _annotation(self, field: pa.Field) -> Any:
        if field.metadata == AS_JSON:
            return msgspec.Raw
        return Any if self._has_null_texts(field) else self._stored[field.name][1] | None

    def _has_null_texts(self, field: pa.Field) -> bool:
        is_no_text = self._stored[field.name][1] in _SCALARS or types.is_temporal(field.type)
        return bool(self._nulls) and is_no_text

    def batches(self, partition: KeyPartition) -> Iterator[pa.RecordBatch]:
        return starmap(self.batch_of, self.pages(partition))

    def pages(self, partition: KeyPartition, *, with_ttls: bool = False) -> Iterator[tuple[Page, int]]:
        """Yield the arguments of `batch_of`."""
        names, scan = self._schema.names, scan_of(partition)
        scan.keys_only = {*names} <= {KEY} and not with_ttls
        scan.with_ttls = with_ttls or EXPIRY in names
        scan.with_versions = VERSION in names
        asked_ms = int(time.time() * 1000)
        for page in client_at(partition._locator)._partition_pages(partition, scan):
            origin_ms = ttl_origin_ms(partition, page, asked_ms)
            if self._table is not None:
                page = masked(page, [*map(self._table.key_pattern.fullmatch, page.keys)])
            yield page, origin_ms
            asked_ms = int(time.time() * 1000)

    def batch_of(self, page: Page, origin_ms: int) -> pa.RecordBatch:
        """`origin_ms`: the time from which its TTLs count."""
        try:
            return self._convert(page, origin_ms)
        except _UNFIT as error:
            if len(page.keys) == 1:
                reason = f"it {error.message}" if isinstance(error, InvalidRecord) else f"{error!s:.300}"
                if page.values and isinstance(error, msgspec.DecodeError | UnicodeError):
                    refuse_msgpack(page.keys[0], page.values[0])
                raise InvalidArgument(
                    f"The row with the key {page.keys[0][:200]!r} does not fit the schema: {reason.rstrip('.')}.",
                    detail={"key": page.keys[0]},
                    hint=INFERRED_HINT if self._check_inferred else UNFIT_HINT,
                ) from None
            half = len(page.keys) // 2
            if half:  # one of these names the key
                self.batch_of(masked(page, [True] * half), origin_ms)
                self.batch_of(masked(page, [False] * half + [True] * (half + 1)), origin_ms)
            raise

    def _convert(self, page: Page, origin_ms: int) -> pa.RecordBatch:
        values = (page.values or []) if self._fields else []
        if self._as_read:
            values = [*map(self._as_read, values)]
        if self._check_inferred:
            self._check_inferred(values)
        batch = None
        if not self._names.must_respell:
            batch = self._batch(page, origin_ms, values)
            if not self._proving_decoders:
                self._check_names(batch, values)
            elif values and self._proving_decoders is self._complete_decoders:
                self._names.present.update(self._annotations)
        if batch is None or self._names.must_respell:
            values = [*map(self._names.respelled, values)]
            batch = self._batch(page, origin_ms, values)
        for field in self._schema:
            if not field.nullable and batch[field.name].null_count:
                raise ValueError(f"column {field.name!r}: it is missing or null")
        self.column_warnings.check(batch, values, self._names.present)
        return batch

    def _check_names(self, batch: pa.RecordBatch, values: list[bytes]) -> None:
        """A null may stand for a field with another spelling."""
        masks = [batch[field.name].is_null() for field in self._fields if batch[field.name].null_count]
        if masks:
            with_nulls = [*map(values.__getitem__, pc.indices_nonzero(reduce(pc.or_, masks)).to_pylist())]
            self._learn_names(with_nulls[:FIRST_ROWS])
            self._learn_names(with_nulls)
            # A closed pass spares this second look, but builds an object for each other field of all rows.
            others = len(self._other_names)
            if 2 * len(with_nulls) * (len(self._fields) + others) > len(values) * others:
                self._proving_decoders = self._closed_decoders

    def _learn_names(self, values: list[bytes]) -> None:
        if self._closed_decoders:
            with suppress(msgspec.ValidationError):
                deque(map(self._closed_decoders[-1], values), 0)
                return
        seen = self._names.learn(values)
        if len(self._other_names) <= OTHER_NAMES_MAX:
            self._other_names |= {name: msgspec.Raw for name in seen if name not in self._annotations}
        names = [*self._annotations, *self._other_names]
        if len(names) <= OTHER_NAMES_MAX and not NEEDS_ESCAPE.search("".join(names)):
            self._closed_decoders = self._new_decoders(is_closed=True)

    def _batch(self, page: Page, origin_ms: int, values: list[bytes]) -> pa.RecordBatch:
        rows, is_loose = self._rows(values)
        plain = {KEY: page.keys, VALUE: page.values, VERSION: page.versions}
        columns = []
        for field in self._schema:
            try:
                if field.name == EXPIRY:
                    ttls = pa.array(page.ttls, pa.int64())
                    column = pc.if_else(pc.equal(ttls, 0), None, pc.add(ttls, origin_ms))
                elif field.name in plain:
                    column = pa.array(plain[field.name], field.type)
                else:
                    column = self._column(field, [*map(self._getters[field.name], rows)], is_loose=is_loose)
            except _UNFIT as error:
                raise ValueError(f"column {field.name!r}: {error}") from None
            columns.append(column)
        return pa.record_batch(columns, schema=self._schema)

    def _rows(self, values: list[bytes]) -> tuple[list[Any], bool]:
        """Return the rows, and whether their numbers and booleans are still unconverted."""
        for decoders in (self._proving_decoders, self._decoders):
            for is_loose, decode in enumerate(decoders):  # an import of CSV stores numbers as texts
                with suppress(msgspec.ValidationError):
                    return [*map(decode, values)], bool(is_loose)
            self._proving_decoders = []
        rows = [*map(self._decode_laxly, values)]  # for such texts inside lists and structs
        untyped = [*map(self._decode_untyped, values)]
        for field in self._lax_fields:
            try:
                _check_exact(map(self._untyped_getters[field.name], untyped), self._stored[field.name][0])
            except _UNFIT as error:
                raise ValueError(f"column {field.name!r}: {error}") from None
        return rows, True

    def _column(self, field: pa.Field, cells: list[Any], *, is_loose: bool) -> pa.Array:
        stored, python = self._stored[field.name]
        if field.metadata == AS_JSON:
            texts = pa.array([*map(msgspec.json.encode, cells)], field.type)
            return pc.if_else(pc.equal(texts, "null"), None, texts)
        if self._has_null_texts(field):
            cells = _converted([*map(self._nulls.get, cells, cells, strict=False)], stored, python)
        elif is_loose and field.name in self._loose:
            cells = _converted(cells, stored, python)
        return from_stored(pa.array(cells, stored), field.type)


def refuse_msgpack(key: bytes, value: bytes) -> None:
    """Raise InvalidArgument if a value that is not JSON is a record of the codec "msgpack"."""
    try:
        msgspec.msgpack.decode(value, type=dict)
    except ValueError, TypeError, RecursionError, msgspec.DecodeError:
        return
    raise InvalidArgument(
        f"The row with the key {key[:200]!r} holds MessagePack, but columns are read only from JSON.",
        detail={"key": key},
        hint='Write the rows with codec="json", or omit the schema and decode the column _value.',
    ) from None


def _converted(untyped: list[Any], stored: pa.DataType, python: Any) -> list[Any]:
    convert: Callable[..., list[Any]] = partial(msgspec.convert, type=_LIST[python | None])
    with suppress(msgspec.ValidationError):
        return convert(untyped)
    try:
        cells = convert(untyped, strict=False)
    except msgspec.ValidationError:
        if not {list, dict}.isdisjoint(map(type, untyped)):
            raise
        untyped = in_json_notation(untyped, python)
        cells = convert(untyped, strict=False)
    _check_exact(untyped, stored)
    return cells


def _inferred_check(
    schema: pa.Schema, whole: WholeSchema, nulls: tuple[str, ...]
) -> Callable[[list[bytes]], None] | None:
    """Return a function that refuses what the sample has not shown: other fields, and other kinds of values."""
    if not whole.inferred:
        return None
    typed = [field for field in schema if field.name in whole.inferred and field.name not in ROW_COLUMNS]
    row_type, _ = _row_type(
        {field.name: _as_sampled(field.type, nulls) for field in typed if field.metadata != AS_JSON}
    )
    decode = msgspec.json.Decoder(row_type).decode

    def check(values: list[bytes]) -> None:
        try:
            deque(map(decode, values), 0)
        except msgspec.ValidationError as error:
            raise ValueError(_OTHER_TEXT.sub("the sample had no such text", str(error))) from None
        if len(schema) == len(whole.names):  # after `select`, the caller wants no others
            for name in set[str]().union(*map(decode_columns, values)).difference(whole.names, ROW_COLUMNS):
                raise ValueError(f"the sample lacked its field {name!r}")

    return check


def _as_sampled(kind: pa.DataType, nulls: tuple[str, ...] = ()) -> Any:
    if types.is_struct(kind):
        return _row_type({field.name: _as_sampled(field.type) for field in kind}, is_closed=True)[0] | None
    if _is_list(kind):
        return _LIST[_as_sampled(kind.value_type)] | None
    return sampled_scalar(kind, nulls)


def _check_exact(untyped: Iterable[Any], stored: pa.DataType) -> None:
    """Refuse what msgspec's lax mode has changed, at any depth: it takes "null" for a null, and rounds to integers."""
    if stored in _STRINGS:
        return
    cells = [*filter(partial(is_not, None), untyped)]
    if types.is_struct(stored):
        objects = msgspec.convert(cells, list[dict[str, Any]])
        for field in stored:
            _check_exact(map(methodcaller("get", field.name), objects), field.type)
    elif types.is_map(stored):
        pairs = [*chain.from_iterable(msgspec.convert(cells, list[list[Any]]))]
        _check_exact(map(itemgetter(0), pairs), stored.key_type)
        _check_exact(map(itemgetter(1), pairs), stored.item_type)
    elif _is_list(stored):
        _check_exact(chain.from_iterable(msgspec.convert(cells, list[list[Any]])), stored.value_type)
    else:
        python = _stored(stored, "")[1]
        converted = msgspec.convert(cells, _LIST[python], strict=False)  # this type allows no null
        # Only a text with a fraction or an exponent has passed through a float.
        may_be_rounded = python is int and msgspec.json.encode(cells).translate(None, b'[]",-0123456789')
        if may_be_rounded and converted != [*map(Decimal, cells)]:
            raise ValueError("the number would be rounded")


# Types are built at run time here, which a type checker cannot follow.
_LIST: Any = list
_TUPLE: Any = tuple
_TYPED_DICT: Any = vars(typing)["TypedDict"]


def _row_type(
    annotations: dict[str, Any], *, is_closed: bool = False, is_complete: bool = False
) -> tuple[Any, dict[str, Callable[[Any], Any]]]:
    """Return the type as which to decode a value, and a getter for each field."""
    names = {f"field{number}": name for number, name in enumerate(annotations)}
    default = msgspec.NODEFAULT if is_complete else None
    fields = [(attribute, annotations[name], default) for attribute, name in names.items()]
    try:
        struct = msgspec.defstruct("Row", fields, rename=names, gc=False, forbid_unknown_fields=is_closed)
    except ValueError:  # a struct is faster, but allows no quote or backslash in a name
        getters = [methodcaller("get", name) for name in annotations]
        return _TYPED_DICT("Row", annotations, total=is_complete), dict(zip(annotations, getters, strict=True))
    return struct, {name: attrgetter(attribute) for attribute, name in names.items()}


def _is_list(kind: pa.DataType) -> bool:
    return isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType) and not types.is_map(kind)


def _is_binary(kind: pa.DataType) -> bool:
    return kind in (pa.binary(), pa.large_binary(), pa.binary_view()) or bool(types.is_fixed_size_binary(kind))


def _stored(kind: pa.DataType, column: str) -> tuple[pa.DataType, Any]:
    """Return how JSON holds the values of a type: for Arrow, and for msgspec."""
    if types.is_dictionary(kind):
        return _stored(kind.value_type, column)
    if _is_list(kind):
        item, python = _stored(kind.value_type, column)
        return pa.list_(item), _LIST[python | None]
    if types.is_map(kind):
        key, python_key = _stored(kind.key_type, column)
        item, python = _stored(kind.item_type, column)
        return pa.map_(key, item), _LIST[_TUPLE[python_key, python | None]]
    if types.is_struct(kind):
        fields = {field.name: _stored(field.type, column) for field in kind}
        python = _TYPED_DICT("Nested", {name: each[1] | None for name, each in fields.items()}, total=False)
        return pa.struct({name: each[0] for name, each in fields.items()}), python
    if types.is_integer(kind):
        return kind, int
    if types.is_floating(kind):
        return pa.float64(), float
    if types.is_boolean(kind) or types.is_null(kind):
        return kind, bool
    if types.is_decimal(kind):
        return kind, Decimal
    if _is_binary(kind):  # as bytes, the lax decoder would take the base64 text "null" for a null
        return pa.string(), str
    if kind in _STRINGS:
        return kind, str
    if kind == pa.uuid():
        return pa.string(), str
    if types.is_timestamp(kind) or types.is_date(kind) or types.is_time(kind) or types.is_duration(kind):
        return pa.string(), str
    raise InvalidArgument(f"The column {column!r} has the type {kind}, which is not supported.", hint="Use a string.")


def from_stored(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert a new array from its stored type, at every depth."""
    if array.type == kind:
        return array
    if types.is_timestamp(kind):
        array = _to_times(array, kind)
    elif types.is_date(kind):
        with suppress(pa.ArrowInvalid):
            array[:16].cast(kind)  # Arrow would build an error for every text
            return array.cast(kind)
        array = pc.replace_substring_regex(array, r"[T ]00:00:00(\.0+)?$", "")  # as pandas and Oracle write a date
    elif types.is_time(kind) or types.is_duration(kind):
        ticks_of = time_ticks if types.is_time(kind) else duration_ticks
        distinct = array.dictionary_encode()
        ticks = [ticks_of(text, kind.unit) for text in distinct.dictionary.to_pylist()]
        return pa.array(ticks, kind).take(distinct.indices)
    elif _is_binary(kind):
        texts = array.to_pylist()
        if pc.any(pc.starts_with(array, "\\x")).as_py():  # PostgreSQL's hex
            texts = [bytes.fromhex(text[2:]) if text and text.startswith("\\x") else text for text in texts]
        return pa.array(msgspec.convert(texts, list[bytes | None]), kind)
    elif kind == pa.uuid():
        return pa.array([None if text is None else UUID(text).bytes for text in array.to_pylist()], kind)
    elif types.is_dictionary(kind):
        array = from_stored(array, kind.value_type).dictionary_encode()
    elif types.is_struct(kind):
        children = [from_stored(child, field.type) for child, field in zip(array.flatten(), kind, strict=True)]
        for child, field in zip(children, kind, strict=True):
            if not field.nullable and child.null_count > array.null_count:
                raise ValueError(f"its field {field.name!r} is missing or null")
        return pa.StructArray.from_arrays(children, fields=list(kind), mask=array.is_null())
    elif types.is_map(kind):
        keys, items = from_stored(array.keys, kind.key_type), from_stored(array.items, kind.item_type)
        array = pa.MapArray.from_arrays(array.offsets, keys, items, mask=array.is_null())
    elif _is_list(kind):
        array = pa.ListArray.from_arrays(
            array.offsets, from_stored(array.values, kind.value_type), mask=array.is_null()
        )
    elif types.is_floating(kind) and not pc.is_inf(array.cast(kind).cast(array.type)).equals(pc.is_inf(array)):
        raise ValueError(f"the number is too large for {kind}")
    return array.cast(kind)


def _to_times(texts: pa.Array, kind: pa.DataType) -> pa.Array:
    """A time without a zone counts as UTC."""
    with suppress(pa.ArrowInvalid):
        usual = pa.timestamp("ns", kind.tz)  # imports store nine digits, which only this unit accepts
        texts[:16].cast(usual)  # Arrow would build an error for every text
        return texts.cast(usual)
    for pattern, replacement in _TO_UTC:
        texts = pc.replace_substring_regex(texts, pattern, replacement)
    return texts.cast(pa.timestamp(kind.unit, "UTC"))
