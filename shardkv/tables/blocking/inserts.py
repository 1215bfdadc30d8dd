"""Generated from tables/aio/inserts.py by `python -m tests.make_client`: change that file."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from typing import Any

from shardkv.errors import AuthError, ConditionFailed, RequestError, TryAgain
from shardkv.layers.blocking import RawStore
from shardkv.tables.blocking.definitions import guarded_copy
from shardkv.tables.blocking.time_zones import check_zones
from shardkv.tables.blocking.writes import RecordPut, entry_ttl, needs_only_absence, new_rows, put_records
from shardkv.tables.schema import TableSchema
from shardkv.write_batch import WriteBatch

NEW_RECORDS_MIN = 16
"""A wrong guess wastes a write. With this many, a program that mixes new and stored records rarely guesses."""


class _NewRecords(Counter[str]):
    """By table: how many of the last records that a client has put were new."""


def store_records(store: RawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> None:
    """Do what `put_records` does in a transaction of its own."""
    if not (expects_new(store, table) and try_insert(store, table, puts)):
        count_new(store, table, store.transact(put_records, table, puts))


def expects_new(store: RawStore, table: TableSchema[Any]) -> bool:
    """Return whether the next records are probably new."""
    return store._layers.state(_NewRecords)[table.name] >= NEW_RECORDS_MIN


def count_new(store: RawStore, table: TableSchema[Any], count: int) -> None:
    """Record the result of `put_records`."""
    counts = store._layers.state(_NewRecords)
    counts[table.name] = count and counts[table.name] + count


def try_insert(store: RawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> bool:
    """Store records if all of them are new, and return whether it has done so. Raises OutcomeUnknown."""
    is_stored = False
    try:
        # Even an outage is no result: a record that exists may not need the shards of its unique entries.
        with suppress(ConditionFailed, RequestError, TryAgain, AuthError):
            is_stored = bool(puts) and _insert(store, table, puts)
    finally:
        if not is_stored:
            count_new(store, table, 0)
    return is_stored


def _insert(store: RawStore, table: TableSchema[Any], puts: Sequence[RecordPut]) -> bool:
    prefix = table.keys.prefix
    copy, guard, version = guarded_copy(store, table, prefix + puts[0].record_id, None)
    if not needs_only_absence(store, table, copy):
        return False
    records, entries, claimed = new_rows(store, table, copy, puts)
    conditions = dict.fromkeys(claimed, 0)
    if len(conditions) < len(claimed):  # two of the records have one key, or one unique value
        return False
    check_zones(store, table, chain(records, entries), "write")
    batch = WriteBatch()
    if ttls_s := {put.record_id: put.ttl_s for put in puts if put.ttl_s != inf}:
        for entry, record_id in entries.items():
            batch.put(entry, record_id, ttl=entry_ttl(ttls_s.get(record_id, inf)))
        for put in puts:
            batch.put(prefix + put.record_id, put.data, ttl=ttls_s.get(put.record_id))
    else:
        batch.put_many([*entries, *records], [*entries.values(), *records.values()])
    conditions[guard] = version
    store.write(batch, if_versions=conditions, atomic=True)
    return True
