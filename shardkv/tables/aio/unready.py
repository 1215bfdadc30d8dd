"""Keeps duplicates out of a declared unique index that is not ready, and so lacks entries (TABLES.md: unready).

While writers do not maintain it, nothing would make two puts of one value conflict, so a new value is refused. While it
is filled, every put that takes a value writes its entry. The records without an entry can then only lose values, so a
scan outside the transaction finds each holder that the entries miss.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from shardkv.errors import InvalidRecord, TableMismatch
from shardkv.layers.aio import AsyncRawTransaction
from shardkv.tables.definition import IndexDefinition, is_exclusive
from shardkv.tables.schema import TableSchema

Replacement = tuple[bytes, bytes | None, bytes]
"""The id of a record, its old JSON if it has one, and its new JSON."""


def require_no_new_value(
    table: TableSchema[Any], name: str, stored: IndexDefinition | None, puts: Iterable[Replacement]
) -> None:
    """Raise TableMismatch if a put takes a new value in an index that writers do not maintain."""
    for record_id in _taken_values(table, name, table.index(name), puts).values():
        step = (
            f"Call add_index({name!r}) on the table, or add_indexes() at the start of your program. If you have "
            "dropped the index permanently, remove it from the declaration of the Table."
        )
        if stored is not None and not table.declares(name, stored):
            step = f"It is stored as {stored.describe()}. Give the new index another name, and call add_index."
        elif stored is not None:
            step = f"Call drop_index({name!r}) to finish its drop, and then add it again or stop declaring it."
        raise TableMismatch(
            f"{table.label(record_id)} takes a new value in the unique index {name}, which the table {table.name} "
            "does not enforce.",
            detail={"table": table.name, "index": name, "key": table.keys.prefix + record_id},
            hint=step,
        )


async def unfilled_holder(
    tx: AsyncRawTransaction, table: TableSchema[Any], name: str, index: IndexDefinition, puts: list[Replacement]
) -> tuple[bytes, bytes] | None:
    """Return the id of a put, and that of a record which has its new value and which the fill has not reached."""
    taken = _taken_values(table, name, index, puts)
    if not taken:
        return None
    await tx._check_required()  # the index may have been ready for long
    keys, store = table.keys, tx._store
    # First the entries: if the fill passes a holder from now on, the commit conflicts.
    limit = store._layers.key_bytes_max
    await tx.get_many([value for value in taken if len(value) <= limit])
    replaced = {record_id for record_id, _, _ in puts}
    filled = await store.get(keys.progress(name))
    async for key, data in store.scan(keys.prefix + filled if filled else keys.records[0], keys.records[1]):
        holder = key.removeprefix(keys.prefix)
        for value in taken.keys() & _values_of(table, name, index, holder, data):
            is_other = holder not in replaced and table.records_among([key])
            if is_other and value in _values_of(table, name, index, holder, await tx.get(key)):
                return taken[value], holder
    return None


def _taken_values(
    table: TableSchema[Any], name: str, index: IndexDefinition, puts: Iterable[Replacement]
) -> dict[bytes, bytes]:
    """Return the unique values that records have not had before, each with the id of its record."""
    return {
        value: record_id
        for record_id, old_data, data in puts
        for value in _values_of(table, name, index, record_id, data)
        - _values_of(table, name, index, record_id, old_data)
    }


def _values_of(
    table: TableSchema[Any], name: str, index: IndexDefinition, record_id: bytes, data: bytes | None
) -> set[bytes]:
    """Return the positions of a record's unique values, both as it is stored and as the program reads it."""
    positions = {*table.keys.positions_if_any(name, index, record_id, data)}
    if data is not None and table.reading_mark(name, index):
        with suppress(InvalidRecord):
            positions |= table.positions_of(name, table.decode(data, record_id), record_id) or set()
    return {position for position in positions if is_exclusive(index, position)}
