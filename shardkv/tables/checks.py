"""Compares one record with the indexes of its table (TABLES.md: transform). Pure.

Errors about a stored record name its key, and quote none of its other values: they end up in logs and replies.
"""

from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from shardkv.errors import InvalidArgument, InvalidRecord, KeyTooLarge, ShardKVError, TableMismatch, UniqueViolation
from shardkv.tables.definition import IndexDefinition, KeyField, TableDefinition, parse_document
from shardkv.tables.history import KnownField
from shardkv.tables.reports import ProblemKind
from shardkv.tables.schema import TableSchema

FIX_AND_RESUME = "Change or delete that record and call add_index again, or call drop_index."
DUPLICATES_MAX = 10_000
"""A fill stops searching once it has found this many."""
SHOWN_KEYS_MAX = 100
"""In the message about duplicates."""


class RecordFault(NamedTuple):
    kind: ProblemKind
    error: ShardKVError
    spoils_index: bool = True
    """False: the indexes can have the record all the same."""


class Duplicate(NamedTuple):
    """A record whose unique entry names another one."""

    entry: bytes
    holder: bytes
    record_id: bytes


def check_record(
    table: TableSchema[Any], indexes: dict[str, IndexDefinition], record_id: bytes, data: bytes, key_bytes_max: int
) -> tuple[dict[bytes, str], list[RecordFault]]:
    """Return the entries that a stored record should have, with their indexes, and what is wrong with the record."""
    faults = []
    record = None
    try:
        record = table.decode(data, record_id)
    except InvalidRecord as error:
        faults.append(RecordFault("invalid", error, spoils_index=not _has_fields(indexes, data)))
    if record is not None and not table.has_id(record, record_id):
        return {}, [RecordFault("invalid", table.misplaced(record_id, data))]
    entries: dict[bytes, str] = {}
    for name, index in indexes.items():
        try:
            positions = table.keys.positions_in(name, index, record_id, parse_document(data))
        except InvalidArgument:
            faults.append(_unindexable(table, name, index, record, record_id, data))
            continue
        wanted = table.keys.entries_at(index, positions, record_id)
        if (size := max(map(len, wanted), default=0)) > key_bytes_max:
            faults.append(RecordFault("invalid", too_long(table, name, record_id, size, key_bytes_max)))
        entries |= {entry: name for entry in wanted if len(entry) <= key_bytes_max}
        is_declared = record is not None and table.declares(name, index)
        if is_declared and table.positions_of(name, record, record_id) != {*positions}:
            faults.append(RecordFault("misread", mismatch_error(table, name, record_id, data)))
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
    if record is not None and table.declares(name, index) and table.positions_of(name, record, record_id):
        # For example, a number is read as text.
        return RecordFault("misread", mismatch_error(table, name, record_id, data))
    problem = f"has a value that the index {name} cannot hold"
    return RecordFault("invalid", table.invalid(record_id, data, problem, FIX_AND_RESUME))


def mismatch_positions(
    table: TableSchema[Any], name: str, index: IndexDefinition, record_id: bytes, data: bytes | None
) -> set[bytes]:
    """Return the positions that a record has either as it is stored or as the program reads it, but not both ways."""
    try:
        read = None if data is None else table.positions_of(name, table.decode(data, record_id), record_id)
    except InvalidRecord:  # the program does not read it at all
        return set()
    return set() if read is None else read ^ {*table.keys.positions_if_any(name, index, record_id, data)}


def mismatch_error(table: TableSchema[Any], name: str, record_id: bytes, data: bytes) -> InvalidRecord:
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


def unindexable_put(
    table: TableSchema[Any], name: str, index: IndexDefinition, record_id: bytes, error: InvalidArgument
) -> InvalidArgument:
    """Return the error for a put whose JSON an index cannot hold. Only for a declared index is that bad input."""
    problem = f"{table.label(record_id)} has a value that the index {name} cannot hold."
    detail = {"table": table.name, "index": name, "key": table.keys.prefix + record_id}
    if table.declares(name, index):
        return InvalidArgument(f"{problem} {error.message}", detail=detail)
    return TableMismatch(
        f"{problem} That index is stored as {index.describe()}.",
        detail=detail,
        hint=f"If a field has changed its type, call drop_index({name!r}).",
    )


LackedField = tuple[str, KeyField, int, str, KnownField]
"""The name of an index, one of its fields, and the depth, the name and the history of one step of that."""


def lacked_fields(table: TableSchema[Any], stored: TableDefinition) -> list[LackedField]:
    """Return the indexed fields that a type lacks, and for which other types may not take the index's default."""
    return [
        (name, field, depth, step, known)
        for name, index in stored.maintained().items()
        for field in index.fields
        for depth, step, path in field.named_steps()
        if path not in table.paths and path not in table.names
        if (known := stored.history.known(path)).computed or known.aliases
    ]


def require_indexed_fields(
    table: TableSchema[Any], lacked: list[LackedField], record_id: bytes, document: dict[str, Any]
) -> None:
    """Raise TableMismatch if the JSON of a put leaves one of these fields to its readers."""
    for name, field, depth, step, known in lacked:
        for parent in field.values_at(document, depth):
            if isinstance(parent, dict) and step not in parent and (known.computed or parent.keys() & known.aliases):
                raise TableMismatch(
                    f"{table.label(record_id)} lacks the field {step}, which another record type "
                    f"{'computes' if known.computed else 'reads from an alias'}. "
                    f"The index {name} would miss the record.",
                    detail={"table": table.name, "index": name, "key": table.keys.prefix + record_id},
                    hint=f"Write it with a record type that has that field, or call drop_index({name!r}).",
                )


def _key_values(table: TableSchema[Any], record_id: bytes) -> object:
    with suppress(InvalidArgument):
        return table.decode_key(record_id)
    return record_id


def shown_key(table: TableSchema[Any], record_id: bytes) -> str:
    """Return the key of a record for a message."""
    return f"{_key_values(table, record_id)!r:.200}"


def unique_violation(table: TableSchema[Any], index: str, record_id: bytes, holder: bytes) -> UniqueViolation:
    return UniqueViolation(
        f"The records {shown_key(table, record_id)} and {shown_key(table, holder)} of the table {table.name} cannot "
        f"have the same values in the unique index {index}.",
        detail={"table": table.name, "index": index, "key": table.keys.prefix + holder},
    )


def duplicates_error(table: TableSchema[Any], index: str, duplicates: list[Duplicate]) -> UniqueViolation:
    """Return the error of a fill, which groups the records by the values that they share."""
    groups: dict[bytes, dict[bytes, None]] = {}
    for entry, holder, record_id in duplicates:
        groups.setdefault(entry, {}).update(dict.fromkeys([holder, record_id]))
    shown, room = [], SHOWN_KEYS_MAX
    for group in groups.values():
        if room > 0:
            shown.append(" and ".join(shown_key(table, record_id) for record_id in islice(group, room)))
        room -= len(group)
    count = f"{'at least ' * (len(duplicates) >= DUPLICATES_MAX)}{len(groups):,} value{'s' * (len(groups) > 1)}"
    rest = f', and {-room:,} more in detail["duplicates"]' if room < 0 else ""
    return UniqueViolation(
        f"Records of the table {table.name} share {count} in the unique index {index}: {'; '.join(shown)}{rest}.",
        detail={
            "table": table.name,
            "index": index,
            "key": table.keys.prefix + duplicates[0].record_id,
            "duplicates": [[_key_values(table, record_id) for record_id in group] for group in groups.values()],
        },
        hint="Change or delete all but one record of each value and call add_index again, or call drop_index.",
    )
