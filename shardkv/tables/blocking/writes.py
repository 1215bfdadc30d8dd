"""Generated from tables/aio/writes.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple

from shardkv.errors import ConditionFailed, InvalidArgument, UniqueViolation
from shardkv.layers.blocking import RawTransaction
from shardkv.tables.blocking.definitions import definition_for_writes
from shardkv.tables.definition import IndexDefinition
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


def plan_put(
    table: TableSchema[Record], record: Record, ttl: Ttl | None, *, keep_ttl: bool = False, if_absent: bool = False
) -> RecordPut:
    """Raises InvalidArgument."""
    if keep_ttl and ttl is not None:
        raise InvalidArgument("A put takes ttl or keep_ttl, not both.")
    data = table.codec.encode(record)
    return RecordPut(table.id_of(record), data, ms_to_seconds(to_ttl_ms(ttl)), keep_ttl, if_absent)


def entry_ttl(record_ttl_s: float) -> float | None:
    """Return the TTL for the entries of a record."""
    grace_s = min(max(GRACE_S_MIN, GRACE_SHARE * record_ttl_s), GRACE_S_MAX)
    return None if record_ttl_s == inf else min(record_ttl_s + grace_s, TTL_MS_MAX / 1000)


class _WriteMutex:
    """Keeps the tasks of one transaction from reading an entry that another is about to write."""

    def __init__(self) -> None:
        self.lock = threading.Lock()


def put_records(tx: RawTransaction, table: TableSchema[Any], puts: Sequence[RecordPut]) -> None:
    """Write records, in order. Raises UniqueViolation, ConditionFailed, InvalidArgument."""
    with tx._layers.state(_WriteMutex).lock:
        keys, indexes = table.keys, (definition_for_writes(tx, table)).maintained()
        entries = [keys.entries_for(indexes, put.record_id, put.data) for put in puts]
        needed = [keys.prefix + put.record_id for put in puts if indexes or put.if_absent]
        needed += [entry for each in entries for name, entry in each.items() if indexes[name].unique]
        tx.get_many(needed)  # in one request; the transaction keeps the rows
        for put, new in zip(puts, entries, strict=True):
            _put_record(tx, table, indexes, put, new)


def _put_record(
    tx: RawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    put: RecordPut,
    new: dict[str, bytes],
) -> None:
    key = table.keys.prefix + put.record_id
    old_data = tx.get(key) if indexes or put.if_absent else None
    if put.if_absent and old_data is not None:
        raise ConditionFailed(
            f"The table {table.name} already has the record {shown_key(table, put.record_id)}.", detail={"key": key}
        )
    for name, entry in new.items():
        if indexes[name].unique and (holder := other_holder(tx, table, indexes, entry, put.record_id)):
            raise unique_violation(table, name, put.record_id, holder)
    old = table.keys.entries_if_any(indexes, put.record_id, old_data)
    outdated = _own_entries(tx, table, indexes, old - set(new.values()), put.record_id)
    old_ttl_s = inf if old_data is None else tx.ttl(key) or inf
    ttl_s = old_ttl_s if put.keep_ttl else put.ttl_s

    # If a limit refuses one of these writes, the earlier ones leave at most entries that readers skip.
    for entry in new.values():
        if entry not in old:
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.put(key, put.data, ttl=None if put.keep_ttl else ttl_s, keep_ttl=put.keep_ttl)
    has_same_expiry = put.keep_ttl or ttl_s == old_ttl_s == inf
    for name, entry in new.items():
        if entry in old and not (has_same_expiry and indexes[name].state == "ready"):
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.delete(*outdated)


def delete_record(tx: RawTransaction, table: TableSchema[Any], record_id: bytes) -> bool:
    """Delete a record, and return whether it existed."""
    with tx._layers.state(_WriteMutex).lock:
        key = table.keys.prefix + record_id
        indexes = (definition_for_writes(tx, table)).maintained()
        data = tx.get(key)
        if data is not None:
            entries = table.keys.entries_if_any(indexes, record_id, data)
            tx.delete(key, *_own_entries(tx, table, indexes, entries, record_id))
        return data is not None


def _own_entries(
    tx: RawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    entries: set[bytes],
    record_id: bytes,
) -> list[bytes]:
    """Leave out the unique entries that name another record, as they do while an index is added to duplicates."""
    ordered = sorted(entries)
    holders = tx.get_many([entry for entry in ordered if indexes[table.keys.index_of(entry) or ""].unique])
    return [entry for entry in ordered if holders.get(entry, record_id) == record_id]


def other_holder(
    tx: RawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    entry: bytes,
    record_id: bytes,
) -> bytes | None:
    """Return the id of another record that an entry names, if that record exists and still has the entry's values."""
    holder = tx.get(entry)
    if holder is None or holder == record_id:
        return None
    data = tx.get(table.keys.prefix + holder)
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
