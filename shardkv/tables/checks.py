"""Compares one record with the indexes of its table (TABLES.md: reading). Pure.

Errors about a stored record name its key, and quote none of its other values: they end up in logs and replies.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from shardkv.errors import InvalidArgument, InvalidRecord, KeyTooLarge, ShardKVError, TableMismatch
from shardkv.tables.definition import IndexDefinition, TableDefinition, parse_document
from shardkv.tables.reports import ProblemKind
from shardkv.tables.schema import TableSchema

FIX_AND_RESUME = "Change or delete that record and call add_index again, or call drop_index."


class RecordFault(NamedTuple):
    kind: ProblemKind
    error: ShardKVError
    spoils_index: bool = True
    """False: the indexes can have the record all the same."""


def check_record(
    table: TableSchema[Any], indexes: dict[str, IndexDefinition], record_id: bytes, data: bytes, key_bytes_max: int
) -> tuple[dict[str, bytes], list[RecordFault]]:
    """Return the entries that a stored record should have, by index, and what is wrong with the record."""
    faults = []
    record = None
    try:
        record = table.decode(data, record_id)
    except InvalidRecord as error:
        faults.append(RecordFault("invalid", error, spoils_index=not _has_fields(indexes, data)))
    if record is not None and not table.has_id(record, record_id):
        error_ = table.invalid(record_id, data, "has key fields that do not match its key", FIX_AND_RESUME)
        return {}, [RecordFault("invalid", error_)]
    entries = {}
    for name, index in indexes.items():
        try:
            entry = table.keys.entries_for({name: index}, record_id, data)[name]
        except InvalidArgument:
            faults.append(_unindexable(table, name, index, record, record_id, data))
            continue
        if len(entry) > key_bytes_max:
            faults.append(RecordFault("invalid", too_long(table, name, record_id, len(entry), key_bytes_max)))
            continue
        entries[name] = entry
        if record is not None and table.declares(name, index) and table.entry_of(name, record, record_id) != entry:
            faults.append(RecordFault("misread", misread(table, name, record_id, data)))
    return entries, faults


def _has_fields(indexes: dict[str, IndexDefinition], data: bytes) -> bool:
    try:
        document = parse_document(data)
    except InvalidArgument:
        return False
    return all(field.name in document for index in indexes.values() for field in index.fields)


def _unindexable(
    table: TableSchema[Any], name: str, index: IndexDefinition, record: object, record_id: bytes, data: bytes
) -> RecordFault:
    if record is not None and table.declares(name, index) and table.entry_of(name, record, record_id):
        return RecordFault("misread", misread(table, name, record_id, data))  # such as a number that is read as text
    problem = f"has a value that the index {name} cannot hold"
    return RecordFault("invalid", table.invalid(record_id, data, problem, FIX_AND_RESUME))


def is_misread(table: TableSchema[Any], name: str, index: IndexDefinition, record_id: bytes, data: bytes) -> bool:
    """Return whether the program reads a stored record with other values than those that a declared index has."""
    try:
        entry = table.entry_of(name, table.decode(data, record_id), record_id)
    except InvalidRecord:  # the program does not read it at all
        return False
    return entry is not None and entry not in table.keys.entries_if_any({name: index}, record_id, data)


def misread(table: TableSchema[Any], name: str, record_id: bytes, data: bytes) -> InvalidRecord:
    error = table.invalid(
        record_id,
        data,
        f"is stored with other values for the index {name} than {table.record_type.__name__} reads, as after a new "
        "alias, validator or default",
        "Call migrate() on the table, which stores every record as this program reads it.",
    )
    error.detail["index"] = name
    return error


def too_long(table: TableSchema[Any], name: str, record_id: bytes, size: int, limit: int) -> KeyTooLarge:
    return KeyTooLarge(
        f"{table.label(record_id)} needs an entry of {size} bytes in the index {name}; key_bytes_max is {limit}.",
        detail={"table": table.name, "index": name, "key": table.keys.prefix + record_id, "limit": limit},
        hint="Shorten the value, delete the record, or index a hash of the value instead.",
    )


def require_indexed_fields(table: TableSchema[Any], stored: TableDefinition, record_id: bytes, data: bytes) -> None:
    """Raise TableMismatch if a put lacks an indexed field for which its readers would not take the index's default."""
    lacked = [
        (name, field.name)
        for name, index in stored.maintained().items()
        for field in index.fields
        if field.name not in table.names
    ]
    document = parse_document(data) if lacked else {}
    for name, field in lacked:
        known = stored.history.known(field)
        if field not in document and (known.computed or document.keys() & known.aliases):
            raise TableMismatch(
                f"{table.label(record_id)} lacks the field {field}, which another record type "
                f"{'computes' if known.computed else 'reads from an alias'}. The index {name} would miss the record.",
                detail={"table": table.name, "index": name, "key": table.keys.prefix + record_id},
                hint=f"Write it with a record type that has that field, or call drop_index({name!r}).",
            )
