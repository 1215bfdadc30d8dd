"""Computes the ids and index entries of many records at once, field by field. Pure.

Invariant: each function returns what its twin for one record would, or None. After None, the caller uses that twin,
which handles every other case, and has the errors.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import date, datetime
from itertools import repeat
from operator import add, itemgetter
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


def id_column_in(table: TableSchema[Any], values: list[bytes]) -> list[bytes] | None:
    """Return the id that the key fields in the JSON of each record give."""
    parts = _columns_in(table.declared.key, values)
    if parts is None or any(NONE in column for column in parts.values()):
        return None
    return join_columns([parts[field] for field in table.declared.key], tag=table.declared.tag)


def position_columns(
    table: TableSchema[Any], indexes: dict[str, IndexDefinition], record_ids: list[bytes], values: list[bytes]
) -> dict[str, list[bytes]] | None:
    """Return, by index, the one position that `positions_in` gives the JSON of each record."""
    parts = _columns_in({field for index in indexes.values() for field in index.fields}, values)
    if parts is None:
        return None
    return {
        name: table.keys.position_column(name, index, [parts[field] for field in index.fields], record_ids)
        for name, index in indexes.items()
    }


def _columns_in(fields: Collection[KeyField], values: list[bytes]) -> dict[KeyField, list[str]] | None:
    if any(field.path for field in fields):
        return None
    try:
        documents = [*map(decode_document, values)] if fields else []
        return {field: _parts_in(field, documents) for field in fields}
    except InvalidArgument, KeyError, ValueError, RecursionError, msgspec.DecodeError:
        return None


def _parts_in(field: KeyField, documents: list[dict[str, Any]]) -> list[str]:
    values = [*map(itemgetter(field.name), documents)]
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
