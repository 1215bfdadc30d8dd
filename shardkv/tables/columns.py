"""Computes the ids and index entries of many records at once, field by field. Pure.

Invariant: each function returns what its twin for one record would, or None. After None, the caller uses that twin,
which handles every other case, and has the errors.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import date, datetime
from functools import lru_cache
from itertools import repeat
from operator import add, attrgetter, itemgetter
from typing import Any
from uuid import UUID

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.tables.definition import IndexDefinition, KeyField, decode_document, join_columns
from shardkv.tables.keys import NONE, encode_column
from shardkv.tables.schema import TableSchema

type EntryColumns = dict[str, list[bytes]]
"""By index: the one entry of each record."""

_COLUMN_TYPES = {"datetime": list[datetime | None], "date": list[date | None], "uuid": list[UUID | None]}


def id_column(table: TableSchema[Any], keys: Sequence[tuple[Any, ...]]) -> list[bytes]:
    """Return the `id` for the values of each key, of which there is at least one. Raises what `id` does."""
    fields = zip(table.declared.key, zip(*keys, strict=True), strict=True)
    with suppress(InvalidArgument):
        columns = [encode_column(values, field.kind) for field, values in fields]
        if not any(NONE in column for column in columns):
            return join_columns(columns, tag=table.declared.tag)
    return [*map(table.id, keys)]


def id_column_in(table: TableSchema[Any], values: list[bytes], *, is_valid: bool = False) -> list[bytes] | None:
    """Return the id that the key fields in the JSON of each record give. `is_valid`: as for `position_columns`."""
    parts = _columns_in(table.declared.key, values, is_valid=is_valid)
    if parts is None or any(NONE in column for column in parts.values()):
        return None
    return join_columns([parts[field] for field in table.declared.key], tag=table.declared.tag)


def position_columns(
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    record_ids: list[bytes],
    values: list[bytes],
    *,
    is_valid: bool = False,
) -> dict[str, list[bytes]] | None:
    """Return, by index, the one position that `positions_in` gives the JSON of each record.

    `is_valid`: `parse_document` is known to accept each value, so that only the needed fields are decoded.
    """
    parts = _columns_in({field for index in indexes.values() for field in index.fields}, values, is_valid=is_valid)
    if parts is None:
        return None
    return {
        name: table.keys.position_column(name, index, [parts[field] for field in index.fields], record_ids)
        for name, index in indexes.items()
    }


def _columns_in(
    fields: Collection[KeyField], values: list[bytes], *, is_valid: bool
) -> dict[KeyField, list[str]] | None:
    if any(field.path for field in fields):
        return None
    if not fields:
        return {}
    names = tuple(sorted({field.name for field in fields}))
    try:
        if is_valid:
            rows = [*map(_decoder_of(names), values)]
            columns = {name: [*map(attrgetter(f"f{at}"), rows)] for at, name in enumerate(names)}
        else:
            documents = [*map(decode_document, values)]
            columns = {name: [*map(itemgetter(name), documents)] for name in names}
        return {field: _parts_in(field, columns[field.name]) for field in fields}
    except InvalidArgument, KeyError, ValueError, RecursionError, msgspec.DecodeError:
        return None


@lru_cache(maxsize=256)
def _decoder_of(names: tuple[str, ...]) -> Callable[[bytes], Any]:
    """Return a function that decodes only these fields, as f0, f1 and so on. Raises ValueError for unusual names."""
    renamed = {f"f{at}": name for at, name in enumerate(names)}
    return msgspec.json.Decoder(msgspec.defstruct("Fields", [*renamed], rename=renamed, gc=False)).decode


def _parts_in(field: KeyField, values: list[Any]) -> list[str]:
    if field.folded or (field.kind == "number" and str in map(type, values)):
        return [*map(field.part_of_json, values)]
    if field.kind in _COLUMN_TYPES:
        values = msgspec.convert(values, _COLUMN_TYPES[field.kind])
    return encode_column(values, field.kind)


def entry_columns(
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    positions: dict[str, list[bytes]],
    record_ids: list[bytes],
    key_bytes_max: int,
) -> EntryColumns | None:
    """Return the entries at the `position_columns`. None, too, if one is too long."""
    columns = {}
    for name, index in indexes.items():
        column = _entry_column(table, index, positions[name], record_ids)
        if column is None or max(map(len, column), default=0) > key_bytes_max:
            return None
        columns[name] = column
    return columns


def entries_by_record(columns: EntryColumns, count: int) -> list[dict[bytes, str]]:
    """Return the entries of each of `count` records, with the names of their indexes."""
    rows = zip(*columns.values(), strict=True) if columns else repeat((), count)
    return [*map(dict, map(zip, rows, repeat(columns)))]


def _entry_column(
    table: TableSchema[Any], index: IndexDefinition, positions: list[bytes], record_ids: list[bytes]
) -> list[bytes] | None:
    """Return the one entry that `entries_at` gives each position."""
    if index.tag or index.layout == "spread":
        return positions
    if index.layout == "both":
        return None
    if index.unique:
        return [table.keys.entries_at(index, [at], each)[0] for at, each in zip(positions, record_ids, strict=True)]
    if table.declared.tag:
        heads = map(itemgetter(0), map(bytes.partition, record_ids, repeat(b"}")))
        return [*map(b"%s%s}".__mod__, zip(positions, heads, strict=True))]
    return [*map(add, positions, map((b"{" + table.keys.prefix + b"%s}").__mod__, record_ids), strict=False)]
