"""Generated from tables/aio/unready_unique.py by `python -m tests.make_client`: change that file."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from shardkv.errors import InvalidRecord, TableMismatch
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.tables.blocking.definitions import DefinitionCopy
from shardkv.tables.checks import unique_violation
from shardkv.tables.definition import IndexDefinition, is_exclusive
from shardkv.tables.schema import TableSchema
from shardkv.wire.checks import next_prefix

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


def unfilled_holder(
    tx: RawTransaction, table: TableSchema[Any], name: str, index: IndexDefinition, puts: list[Replacement]
) -> tuple[bytes, bytes] | None:
    """Return the id of a put, and that of a record which has its new value and which the fill has not reached."""
    taken = _taken_values(table, name, index, puts)
    if not taken:
        return None
    tx._check_required()  # the index may have been ready for long
    keys, store = table.keys, tx._store
    # First the entries: if the fill passes a holder from now on, the commit conflicts.
    limit = store._layers.key_bytes_max
    tx.get_many([value for value in taken if len(value) <= limit])
    replaced = {record_id for record_id, _, _ in puts}
    filled = store.get(keys.progress(name))
    unfilled = keys.prefix + filled if filled else keys.records[0]
    for prefix in sorted({keys.prefix + table.declared.id_start_for(index, each) for each in taken.values()}):
        stop = next_prefix(prefix) or b""
        for key, data in store.scan(min(max(prefix, unfilled), stop), stop):
            holder = key.removeprefix(keys.prefix)
            for value in taken.keys() & _values_of(table, name, index, holder, data):
                is_other = holder not in replaced and table.records_among([key])
                if is_other and value in _values_of(table, name, index, holder, tx.get(key)):
                    return taken[value], holder
    return None


class AsyncUniqueValues:
    """The holders of the values in the unique indexes that are not ready, for one call of `migrate`.

    It compares stored values only. Records that the type reads alike become duplicates once they are stored like that.
    """

    def __init__(self, store: RawStore, table: TableSchema[Any], copy: DefinitionCopy) -> None:
        plan = copy.plan_for(table)
        self._store = store
        self._table = table
        self._indexes = {name: table.index(name) for name in plan.unenforced}
        self._indexes |= {name: plan.indexes[name] for name in plan.unfilled}
        self._holders: dict[bytes, list[bytes]] = {}
        """By value: the ids of the records that have had it."""
        self._step_start: bytes | None = None

    def catch_up(self, step_start: bytes) -> None:
        """Before a step, read the records that any program has migrated since the last one; at first, all records."""
        start, stop = self._table.keys.records if self._step_start is None else (self._step_start, step_start)
        self._step_start = step_start
        if self._indexes and start < stop:
            for key, data in self._store.scan(start, stop):
                if (record_id := self._table.id_in(key)) is not None:
                    for value in self._values(record_id, data):
                        holders = self._holders.setdefault(value, [])
                        if record_id not in holders[-1:]:
                            holders.append(record_id)

    def require_unique(self, tx: RawTransaction, results: dict[bytes, bytes]) -> None:
        """Raise UniqueViolation if a step would store a new duplicate. `results`: its new JSON, by record id."""
        if not self._indexes:
            return
        prefix = self._table.keys.prefix
        stored = tx.get_many([prefix + record_id for record_id in results])
        taken: dict[bytes, bytes] = {}
        for record_id, data in results.items():
            had = self._values(record_id, stored[prefix + record_id])
            for value, name in self._values(record_id, data).items():
                if value in had:
                    continue
                if holder := taken.get(value) or self._holder(tx, value, results):
                    error = unique_violation(self._table, name, record_id, holder)
                    error.hint = "Change one of them, or what the migration stores, and call migrate again."
                    raise error
                taken[value] = record_id

    def _holder(self, tx: RawTransaction, value: bytes, results: dict[bytes, bytes]) -> bytes | None:
        """Return the id of a record that has a value both before and after a step."""
        for holder in self._holders.get(value, ()):
            data = tx.get(self._table.keys.prefix + holder)
            if all(value in self._values(holder, each) for each in (data, results.get(holder, data))):
                return holder
        return None

    def _values(self, record_id: bytes, data: bytes | None) -> dict[bytes, str]:
        """Return the positions of a record's unique values, each with the name of its index."""
        return {
            position: name
            for name, index in self._indexes.items()
            for position in self._table.keys.positions_if_any(name, index, record_id, data)
            if is_exclusive(index, position)
        }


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
    if data is not None and table.transform_mark(name, index):
        with suppress(InvalidRecord):
            positions |= table.positions_of(name, table.decode(data, record_id), record_id) or set()
    return {position for position in positions if is_exclusive(index, position)}
