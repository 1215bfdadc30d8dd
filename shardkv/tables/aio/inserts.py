"""Stores new records without a read: one atomic batch requires that they and their unique values are absent.

A client guesses that its next records are new once it has stored many new ones in a row (TABLES.md: insert).

Invariant: it refuses nothing. Whatever is unusual or fails goes to the transaction of writes.py, before any effect.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from typing import Any

from shardkv.errors import AuthError, ConditionFailed, RequestError, TryAgain
from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.aio.definitions import guarded_copy
from shardkv.tables.aio.time_zones import check_zones
from shardkv.tables.aio.writes import RecordPut, entry_ttl, needs_only_absence, new_rows, put_records
from shardkv.tables.schema import TableSchema
from shardkv.write_batch import WriteBatch

NEW_RECORDS_MIN = 16
"""A wrong guess wastes a write. With this many, a program that mixes new and stored records rarely guesses."""


class _NewRecords(Counter[str]):
    """By table: how many of the last records that a client has put were new."""


async def store_records(store: AsyncRawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> None:
    """Do what `put_records` does in a transaction of its own."""
    if not (expects_new(store, table) and await try_insert(store, table, puts)):
        count_new(store, table, await store.transact(put_records, table, puts))


def expects_new(store: AsyncRawStore, table: TableSchema[Any]) -> bool:
    """Return whether the next records are probably new."""
    return store._layers.state(_NewRecords)[table.name] >= NEW_RECORDS_MIN


def count_new(store: AsyncRawStore, table: TableSchema[Any], count: int) -> None:
    """Record the result of `put_records`."""
    counts = store._layers.state(_NewRecords)
    counts[table.name] = count and counts[table.name] + count


async def try_insert(store: AsyncRawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> bool:
    """Store records if all of them are new, and return whether it has done so. Raises OutcomeUnknown."""
    is_stored = False
    try:
        # Even an outage is no result: a record that exists may not need the shards of its unique entries.
        with suppress(ConditionFailed, RequestError, TryAgain, AuthError):
            is_stored = bool(puts) and await _insert(store, table, puts)
    finally:
        if not is_stored:
            count_new(store, table, 0)
    return is_stored


async def _insert(store: AsyncRawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> bool:
    prefix = table.keys.prefix
    copy, guard, version = await guarded_copy(store, table, prefix + puts[0].record_id, None)
    if not needs_only_absence(store, table, copy):
        return False
    records, entries, claimed = new_rows(store, table, copy, puts)
    conditions = dict.fromkeys(claimed, 0)
    if len(conditions) < len(claimed):  # two of the records have one key, or one unique value
        return False
    await check_zones(store, table, chain(records, entries), "write")
    batch = WriteBatch()
    if ttls_s := {put.record_id: put.ttl_s for put in puts if put.ttl_s != inf}:
        for entry, record_id in entries.items():
            batch.put(entry, record_id, ttl=entry_ttl(ttls_s.get(record_id, inf)))
        for put in puts:
            batch.put(prefix + put.record_id, put.data, ttl=ttls_s.get(put.record_id))
    else:
        batch.put_many([*entries, *records], [*entries.values(), *records.values()])
    conditions[guard] = version
    await store.write(batch, if_versions=conditions, atomic=True)
    return True
