"""A put, update or delete of a record together with its index entries, in a transaction (TABLES.md has the rules).

Invariant: every check comes before the first write, so a program that catches an error can still commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple

from shardkv.errors import ConditionFailed, InvalidArgument, InvalidRecord, TableMismatch, UniqueViolation
from shardkv.layers.aio import AsyncRawTransaction
from shardkv.tables.aio.agreement import is_checked, require_agreement
from shardkv.tables.aio.definitions import DefinitionCopy, definition_for_writes, read_copy
from shardkv.tables.checks import is_misread, require_indexed_fields, too_long
from shardkv.tables.definition import IndexDefinition, TableDefinition
from shardkv.tables.later_fields import USE_LATER_TYPE, LaterFields, unknown_paths
from shardkv.tables.records import Record
from shardkv.tables.schema import TableSchema
from shardkv.units import TTL_MS_MAX, Ttl, ms_to_seconds, to_ttl_ms

GRACE_S_MIN = 1.0
GRACE_S_MAX = 600.0
GRACE_SHARE = 0.1
"""An entry outlives its record by this share of the TTL. Each shard starts a TTL when it applies its part of a commit,
and a failure can delay the part with the record. The share bounds how many entries readers have to skip."""


class RecordPut(NamedTuple):
    """A checked put. It is created once, before the attempts."""

    record_id: bytes
    data: bytes
    ttl_s: float
    """`math.inf`: it never expires."""
    keep_ttl: bool
    if_absent: bool
    declared_entries: dict[str, bytes | None]
    """By index: where the program expects the record."""
    is_migration: bool = False
    drops_unknown: bool = False


class _Change(NamedTuple):
    """A put, and what it does to the stored record."""

    put: RecordPut
    old_data: bytes | None
    data: bytes
    """With the fields that it keeps."""
    old_entries: set[bytes]
    entries: dict[str, bytes]
    """By index."""


def plan_put(
    table: TableSchema[Record], record: Record, ttl: Ttl | None, *, keep_ttl: bool = False, if_absent: bool = False
) -> RecordPut:
    """Raises InvalidArgument."""
    if keep_ttl and ttl is not None:
        raise InvalidArgument("A put takes ttl or keep_ttl, not both.")
    data = table.codec.encode(record)
    record_id = table.id_of(record)
    entries = {name: table.entry_of(name, record, record_id) for name in table.index_names}
    return RecordPut(record_id, data, ms_to_seconds(to_ttl_ms(ttl)), keep_ttl, if_absent, entries)


def entry_ttl(record_ttl_s: float) -> float | None:
    """Return the TTL for the entries of a record."""
    grace_s = min(max(GRACE_S_MIN, GRACE_SHARE * record_ttl_s), GRACE_S_MAX)
    return None if record_ttl_s == inf else min(record_ttl_s + grace_s, TTL_MS_MAX / 1000)


class _WriteMutex:
    """Keeps the tasks of one transaction from reading an entry that another is about to write."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()


async def put_records(tx: AsyncRawTransaction, table: TableSchema[Any], puts: Sequence[RecordPut]) -> None:
    """Write records, in order. Raises UniqueViolation, ConditionFailed, InvalidArgument, KeyTooLarge."""
    async with tx._layers.state(_WriteMutex).lock:
        await _put_records(tx, table, puts)


async def update_record(
    tx: AsyncRawTransaction, table: TableSchema[Record], record_id: bytes, changes: dict[str, Any]
) -> Record | None:
    """Change some fields of a record, and return the new record; None if there is none."""
    async with tx._layers.state(_WriteMutex).lock:
        await definition_for_writes(tx, table)  # a wrong key must not look like a missing record
        data = await tx.get(table.keys.prefix + record_id)
        if data is None:
            return None
        record = table.codec.changed(table.decode(data, record_id), changes)
        put = plan_put(table, record, None, keep_ttl=True)
        if put.record_id != record_id:
            hint = "Put the record with its new key, and delete this one."
            raise table.invalid(record_id, data, "has key fields that do not match its key", hint)
        await _put_records(tx, table, [put])
        return record


async def _put_records(tx: AsyncRawTransaction, table: TableSchema[Any], puts: Sequence[RecordPut]) -> None:
    copy = await definition_for_writes(tx, table)
    keys = table.keys
    indexes = copy.definition.maintained()
    unique = {name: index for name, index in indexes.items() if index.unique}
    claimed = [entry for put in puts for name, entry in put.declared_entries.items() if name in unique and entry]
    needed = [keys.prefix + put.record_id for put in puts] + list(_storable(tx, set(claimed)))
    rows = await tx.get_many(needed)  # in one request; the transaction keeps the rows
    changes = []
    latest = None
    for put in puts:
        key = keys.prefix + put.record_id
        old_data = rows[key]
        data = put.data
        if old_data is not None and not put.drops_unknown and (unknown := unknown_paths(table.shape, old_data)):
            # A type is in the history before it writes. So a definition that is read after the record has its fields.
            if latest is None and not unknown <= _kept_paths(table, copy.definition):
                latest = (await read_copy(tx._store, table)).definition
            data = _with_later_fields(table, latest or copy.definition, unknown, put, old_data)
        rows[key] = data
        changes.append(_plan_change(tx, table, copy.definition, put, old_data, data))
    await _require_agreement(tx, table, copy, changes)
    if unique and len(changes) > 1:
        touched = {entry for change in changes for entry in (*change.old_entries, *change.entries.values())}
        await tx.get_many(sorted(entry for entry in touched if keys.index_of(entry) in unique))
    for change in changes:
        await _put_record(tx, table, indexes, change)


def _kept_paths(table: TableSchema[Any], stored: TableDefinition) -> set[str]:
    """Return the fields that a put keeps. An index shows that its field is in use, whichever type wrote first."""
    indexed = {field.name for index in stored.maintained().values() for field in index.fields}
    return stored.history.later_paths(table.type_mark) | indexed


def _with_later_fields(
    table: TableSchema[Any], stored: TableDefinition, unknown: set[str], put: RecordPut, old_data: bytes
) -> bytes:
    kept = {path: stored.history.known(path) for path in unknown & _kept_paths(table, stored)}
    if not kept or put.if_absent:
        return put.data
    label = table.label(put.record_id)
    data = LaterFields(kept, label).merged(table.shape, old_data, put.data)
    try:
        table.decode(data)
    except InvalidRecord:
        message = f"{label} has fields of a later type, which {table.record_type.__name__} does not allow."
        raise TableMismatch(message, hint=USE_LATER_TYPE) from None
    return data


def _plan_change(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    stored: TableDefinition,
    put: RecordPut,
    old_data: bytes | None,
    data: bytes,
) -> _Change:
    """Compute the entries of a put, and check them."""
    indexes = stored.maintained()
    limit = tx._store._layers.key_bytes_max
    require_indexed_fields(table, stored, put.record_id, data)
    old_entries = table.keys.entries_if_any(indexes, put.record_id, old_data)
    entries = {}
    for name, entry in table.keys.entries_for(indexes, put.record_id, data).items():
        if put.declared_entries.get(name) != entry and table.declares(name, indexes[name]):
            raise TableMismatch(
                f"{table.label(put.record_id)} would be stored with other values for the index {name} than it has.",
                detail={"table": table.name, "index": name, "key": table.keys.prefix + put.record_id},
                hint="Store the indexed fields as they are: without a serializer, and without omitting a new default.",
            )
        if len(entry) <= limit:
            entries[name] = entry
        elif entry not in old_entries:  # a value that was too long before does not block other changes
            raise too_long(table, name, put.record_id, len(entry), limit)
    return _Change(put, old_data, data, _storable(tx, old_entries), entries)


def _storable(tx: AsyncRawTransaction, entries: set[bytes]) -> set[bytes]:
    """Leave out the entries that are too long to exist. A record may have got such a value before the index."""
    limit = tx._store._layers.key_bytes_max
    return {entry for entry in entries if len(entry) <= limit}


async def _require_agreement(
    tx: AsyncRawTransaction, table: TableSchema[Any], copy: DefinitionCopy, changes: list[_Change]
) -> None:
    """Raise InvalidRecord if a put takes a unique value that, as this program reads them, another record may have."""
    for name, index in copy.definition.indexes.items():
        if not (index.unique and index.state == "ready" and table.declares(name, index)):
            continue
        if is_checked(tx._store, table, name, copy):
            continue
        for put, old_data, _, old_entries, entries in changes:
            is_remedy = put.is_migration or (old_data and is_misread(table, name, index, put.record_id, old_data))
            if entries.get(name) not in old_entries and not is_remedy:
                await require_agreement(tx._store, table, name, copy)
                break


async def _put_record(
    tx: AsyncRawTransaction, table: TableSchema[Any], indexes: dict[str, IndexDefinition], change: _Change
) -> None:
    put, old_data, data, old, new = change
    key = table.keys.prefix + put.record_id
    if put.if_absent and old_data is not None:
        raise ConditionFailed(
            f"The table {table.name} already has the record {shown_key(table, put.record_id)}.", detail={"key": key}
        )
    for name, entry in new.items():
        if indexes[name].unique and (holder := await other_holder(tx, table, indexes, entry, put.record_id)):
            raise unique_violation(table, name, put.record_id, holder)
    outdated = await _own_entries(tx, table, indexes, old - set(new.values()), put.record_id)
    old_ttl_s = inf if old_data is None else await tx.ttl(key) or inf
    ttl_s = old_ttl_s if put.keep_ttl else put.ttl_s

    # If a limit refuses one of these writes, the earlier ones leave at most entries that readers skip.
    for entry in new.values():
        if entry not in old:
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.put(key, data, ttl=None if put.keep_ttl else ttl_s, keep_ttl=put.keep_ttl)
    has_same_expiry = put.keep_ttl or ttl_s == old_ttl_s == inf
    for name, entry in new.items():
        if entry in old and not (has_same_expiry and indexes[name].state == "ready"):
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.delete(*outdated)


async def delete_record(tx: AsyncRawTransaction, table: TableSchema[Any], record_id: bytes) -> bool:
    """Delete a record, and return whether it existed."""
    async with tx._layers.state(_WriteMutex).lock:
        key = table.keys.prefix + record_id
        indexes = (await definition_for_writes(tx, table)).definition.maintained()
        data = await tx.get(key)
        if data is not None:
            entries = _storable(tx, table.keys.entries_if_any(indexes, record_id, data))
            tx.delete(key, *await _own_entries(tx, table, indexes, entries, record_id))
        return data is not None


async def _own_entries(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    entries: set[bytes],
    record_id: bytes,
) -> list[bytes]:
    """Leave out the unique entries that name another record, as they do while an index is added to duplicates."""
    ordered = sorted(entries)
    holders = await tx.get_many([entry for entry in ordered if indexes[table.keys.index_of(entry) or ""].unique])
    return [entry for entry in ordered if holders.get(entry, record_id) == record_id]


async def other_holder(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    entry: bytes,
    record_id: bytes,
) -> bytes | None:
    """Return the id of another record that an entry names, if that record exists and still has the entry's values."""
    holder = await tx.get(entry)
    if holder is None or holder == record_id:
        return None
    data = await tx.get(table.keys.prefix + holder)
    return holder if entry in table.keys.entries_if_any(indexes, holder, data) else None


def shown_key(table: TableSchema[Any], record_id: bytes) -> str:
    """Return the key of a record for a message."""
    with suppress(InvalidArgument):
        return f"{table.decode_key(record_id)!r:.200}"
    return f"{record_id!r:.200}"


def unique_violation(table: TableSchema[Any], index: str, record_id: bytes, holder: bytes) -> UniqueViolation:
    return UniqueViolation(
        f"The records {shown_key(table, record_id)} and {shown_key(table, holder)} of the table {table.name} cannot "
        f"have the same values in the unique index {index}.",
        detail={"table": table.name, "index": index, "key": table.keys.prefix + holder},
    )
