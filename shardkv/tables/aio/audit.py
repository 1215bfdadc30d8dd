"""Compares some records with their index entries, in a transaction, and repairs the entries. `verify` does so for all.

Filling an index and upgrading a table are such repairs too.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf
from typing import Any

from shardkv.layers.aio import AsyncRawStore, AsyncRawTransaction
from shardkv.tables.aio.definitions import read_copy, stored_copy
from shardkv.tables.aio.steps import range_steps, record_steps, transact_in_parts
from shardkv.tables.aio.writes import GRACE_S_MAX, entry_ttl, other_holder
from shardkv.tables.checks import RecordFault, check_record, unique_violation
from shardkv.tables.definition import IndexDefinition, TableDefinition, join_parts, parse_definition
from shardkv.tables.queries import BATCH_ROWS_MAX, TableQuery
from shardkv.tables.reports import OnProgress, TableProblem, TableReport
from shardkv.tables.schema import TableSchema
from shardkv.tables.time_zones import ZoneAudit
from shardkv.wire.checks import next_prefix

TTL_TOLERANCE_S = 10.0
"""A record and its entry are read at different moments."""


async def definition_in(tx: AsyncRawTransaction, table: TableSchema[Any]) -> TableDefinition | None:
    """Read the definition as a part of a transaction."""
    data = await tx.get(table.keys.definition)
    return None if data is None else parse_definition(data, table.keys.definition)


async def indexes_in(tx: AsyncRawTransaction, table: TableSchema[Any]) -> dict[str, IndexDefinition]:
    definition = await definition_in(tx, table)
    return {} if definition is None else definition.indexes


def _is_settled(index: IndexDefinition) -> bool:
    return index.state == "ready" and index.layout in ("spread", "local")


async def verify_table(
    store: AsyncRawStore,
    table: TableSchema[Any],
    query: TableQuery,
    values: Sequence[object],
    progress: OnProgress | None,
    *,
    repair: bool,
) -> TableReport:
    """Check the records that have `values` in the leading fields of their key. `query`: the query for those."""

    async def check_step(tx: AsyncRawTransaction, keys: list[bytes]) -> list[TableProblem]:
        indexes = {name: index for name, index in (await indexes_in(tx, table)).items() if _is_settled(index)}
        return await check_records(tx, table, indexes, keys, repair=repair)

    copy = await (stored_copy if repair else read_copy)(store, table)
    report = TableReport(unchecked=[name for name, each in copy.definition.indexes.items() if not _is_settled(each)])
    if query.is_empty:
        return report
    zones = ZoneAudit(table.name, table.time_fields)
    async for keys in record_steps(store, table, progress, span=(query.start, query.stop)):
        zones.add(keys)
        for problems in await transact_in_parts(store, check_step, keys):
            report._add(problems)
        report.records += len(keys)
    for span, id_start in _entry_ranges(table, copy.definition, values):
        size = BATCH_ROWS_MAX if id_start else None  # most of those belong to other records
        async for keys in range_steps(store, span, "entries", progress, size=size, value_prefix=id_start):
            stale = await store.transact(partial(check_entries, repair=repair, only_settled=True), table, keys)
            report._add(stale)
            zones.add(keys, ignored={problem.key for problem in stale})
    report._add(TableProblem("zones", key, str(error)) for key, error in zones.mixes())
    return report


def _entry_ranges(
    table: TableSchema[Any], stored: TableDefinition, values: Sequence[object]
) -> Iterator[tuple[tuple[bytes, bytes], bytes]]:
    """Yield the ranges with the entries of the records that have these leading values, including stale entries.

    If a range also has those of other records, it comes with what the ids of the wanted ones start with.
    """
    if not values:
        yield table.keys.entries, b""
        return
    parts = table.parts(table.key_names, stored.key, values)
    for name, index in stored.indexes.items():
        shared = stored.shared_start(index)
        start = table.keys.index_prefix(name) + join_parts(parts[:shared], tag=index.tag)
        yield (start, next_prefix(start) or b""), b"" if shared >= len(parts) else join_parts(parts, tag=stored.tag)


async def check_records(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    indexes: dict[str, IndexDefinition],
    keys: list[bytes],
    *,
    repair: bool,
    is_fatal: Callable[[RecordFault], bool] = lambda fault: False,
) -> list[TableProblem]:
    """Check that these records have their entries in these indexes. Raises the error of a fault that `is_fatal`."""
    prefix = table.keys.prefix
    problems: list[TableProblem] = []
    wanted: dict[bytes, dict[bytes, str]] = {}
    for key, data in (await tx.get_many(keys)).items():
        if data is None:
            continue
        wanted[key], faults = check_record(table, indexes, key[len(prefix) :], data, tx._store._layers.key_bytes_max)
        for fault in filter(is_fatal, faults):
            raise fault.error
        problems += [TableProblem(fault.kind, key, str(fault.error)) for fault in faults[:1]]
    holders = await tx.get_many([entry for entries in wanted.values() for entry in entries])
    await tx.get_many([prefix + holder for holder in holders.values() if holder is not None])
    for key, entries in wanted.items():
        for entry, name in entries.items():
            if problem := await _check_entry_of(tx, table, key, name, indexes[name], entry, repair=repair):
                problems.append(problem)
    return problems


async def _check_entry_of(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    key: bytes,
    name: str,
    index: IndexDefinition,
    entry: bytes,
    *,
    repair: bool,
) -> TableProblem | None:
    record_id = key.removeprefix(table.keys.prefix)
    if holder := await other_holder(tx, table, {name: index}, entry, record_id):
        return TableProblem("duplicate", key, unique_violation(table, name, record_id, holder).message)
    record_ttl_s = await tx.ttl(key) or inf
    entry_ttl_s = await tx.ttl(entry) or inf
    if await tx.get(entry) != record_id:
        problem = TableProblem("missing", entry, f"The index {name} lacks the record {key!r:.200}.", repair)
    elif not record_ttl_s - TTL_TOLERANCE_S <= entry_ttl_s <= record_ttl_s + GRACE_S_MAX + TTL_TOLERANCE_S:
        problem = TableProblem("ttl", entry, f"The entry of {key!r:.200} in {name} has another TTL.", repair)
    else:
        return None
    if repair:
        tx.put(entry, record_id, ttl=entry_ttl(record_ttl_s))
    return problem


async def check_entries(
    tx: AsyncRawTransaction,
    table: TableSchema[Any],
    keys: list[bytes],
    *,
    repair: bool = True,
    only_settled: bool = False,
) -> list[TableProblem]:
    """Check that these entries name matching records. `only_settled`: skip the indexes that are being changed."""
    definition = await definition_in(tx, table)
    if definition is None:
        return []  # nothing says which entries are right
    problems = []
    for entry in await unused_entries(tx, table, definition.indexes, keys):
        name = table.keys.index_of(entry) or ""
        if only_settled and name in definition.indexes and not _is_settled(definition.indexes[name]):
            continue
        if (await tx.ttl(entry) or inf) <= GRACE_S_MAX + TTL_TOLERANCE_S:
            continue  # its record may have expired
        problems.append(TableProblem("stale", entry, f"An entry in {name} names no matching record.", repair))
        if repair:
            tx.delete(entry)
    return problems


async def unused_entries(
    tx: AsyncRawTransaction, table: TableSchema[Any], indexes: dict[str, IndexDefinition], keys: list[bytes]
) -> list[bytes]:
    """Return the entries among these keys that name no matching record."""
    prefix = table.keys.prefix
    found = await tx.get_many([key for key in keys if table.keys.index_of(key) is not None])
    holders = {entry: prefix + holder for entry, holder in found.items() if holder is not None}
    records = await tx.get_many(table.records_among(holders.values()))
    unused = []
    for entry, key in holders.items():
        name = table.keys.index_of(entry) or ""
        if name in indexes:
            if entry not in table.keys.entries_if_any({name: indexes[name]}, key[len(prefix) :], records.get(key)):
                unused.append(entry)
        elif key in records:  # its value is an id, so it is left from an index, and no key of another program
            unused.append(entry)
    return unused
