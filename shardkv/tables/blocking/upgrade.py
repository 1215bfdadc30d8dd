"""Generated from tables/aio/upgrade.py by `python -m tests.make_client`: change that file."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from shardkv.errors import KeyTooLarge
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.tables.blocking.audit import check_entries, check_records, definition_in
from shardkv.tables.blocking.definitions import change_definition, read_copy
from shardkv.tables.blocking.steps import entry_steps, record_steps, transact_in_parts
from shardkv.tables.definition import FORMAT, EntryLayout, IndexDefinition, TableDefinition
from shardkv.tables.fences import all_fences
from shardkv.tables.reports import OnProgress
from shardkv.tables.schema import TableSchema
from shardkv.tables.table import schema_of
from shardkv.tables.untyped import UntypedTable


def upgrade_table(store: RawStore, table: TableSchema[Any], progress: OnProgress | None) -> bool:
    """Return whether a step was left."""
    first = read_copy(store, table)
    if not first.version:
        return False
    store.transact(_raise_fences, table)
    if filling := _indexes_with(store, table, "both"):
        for keys in record_steps(store, table, progress):
            transact_in_parts(store, partial(_fill, table), keys)
        store.transact(partial(_advance, layout="moved"), table, filling)
    if moved := _indexes_with(store, table, "moved"):
        for name in moved:
            for keys in entry_steps(store, table, progress, name):
                store.transact(check_entries, table, keys)
        store.transact(partial(_advance, layout="local"), table, moved)
    return (read_copy(store, table)).version != first.version


def _indexes_with(store: RawStore, table: TableSchema[Any], layout: EntryLayout) -> dict[str, IndexDefinition]:
    indexes = (read_copy(store, table)).definition.indexes
    return {name: index for name, index in indexes.items() if index.layout == layout}


def _raise_fences(tx: RawTransaction, table: TableSchema[Any]) -> None:
    """Have writers check a fence, and write each entry in both places. This also replaces missing fences."""
    definition = definition_in(tx, table)
    if definition is None or _has_fences(tx, table, definition):
        return
    indexes = {
        name: replace(index, layout="local" if index.tag else "both") if index.layout == "spread" else index
        for name, index in definition.indexes.items()
    }
    change_definition(tx, table, replace(definition, format=FORMAT, indexes=indexes, stamp="unstored"))


def _has_fences(tx: RawTransaction, table: TableSchema[Any], definition: TableDefinition) -> bool:
    if definition.stamp is None or tx._store._layers.is_embedded:
        return definition.stamp is not None
    return {*(tx.get_many(all_fences(table.keys.prefix))).values()} == {definition.stamp.encode()}


def _fill(table: TableSchema[Any], tx: RawTransaction, keys: list[bytes]) -> None:
    definition = definition_in(tx, table)
    if definition is None:
        return
    untyped = schema_of(UntypedTable(table.name, definition))  # an entry moves, however this program reads its record
    indexes = definition.indexes
    filled = {name: index for name, index in indexes.items() if index.layout == "both" and index.state != "dropping"}
    # A local entry is longer. No other fault costs a record an entry that it has now.
    check_records(tx, untyped, filled, keys, repair=True, is_fatal=lambda fault: isinstance(fault.error, KeyTooLarge))


def _advance(
    tx: RawTransaction, table: TableSchema[Any], done: dict[str, IndexDefinition], *, layout: EntryLayout
) -> None:
    """Give the next layout to the indexes for which a step was made, unless another call has."""
    definition = definition_in(tx, table)
    if definition is None:
        return
    advanced = {
        name: replace(index, layout=layout)
        for name, index in definition.indexes.items()
        if name in done and (index.added, index.layout) == (done[name].added, done[name].layout)
    }
    if advanced:
        change_definition(tx, table, replace(definition, indexes=definition.indexes | advanced))
