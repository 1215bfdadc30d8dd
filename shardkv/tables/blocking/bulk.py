"""Generated from tables/aio/bulk.py by `python -m tests.make_client`: change that file."""

from collections.abc import Callable, Iterable, Sized
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from shardkv.base.units import Ttl, to_ttl_ms
from shardkv.errors import BatchTooLarge, InvalidArgument, InvalidRecord, ShardKVError, TransactionConflict
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.tables.blocking.definitions import read_copy, stored_copy
from shardkv.tables.blocking.inserts import store_records
from shardkv.tables.blocking.steps import end_of, range_steps, transact_in_parts
from shardkv.tables.blocking.time_zones import check_zones
from shardkv.tables.blocking.unready_unique import AsyncUniqueValues
from shardkv.tables.blocking.writes import NamedFields, RecordPut, delete_records, plan_put, plan_puts, put_records
from shardkv.tables.definition import MigrationProgress, parse_document, parse_migration
from shardkv.tables.field_transforms import describe_function
from shardkv.tables.history import mark_of
from shardkv.tables.queries import TableQuery
from shardkv.tables.reports import OnProgress, TableProgress
from shardkv.tables.schema import TableSchema, check_name

LOAD_RECORDS = 1000
LOAD_BYTES = 4 * 1024 * 1024
"""Ends a step of large records. With the largest record on top, it still fits into a transaction."""
MIGRATE_RECORDS = 100
"""Records in one transaction. After a conflict, the writers of these records wait for it."""

_TRY_FEWER = BatchTooLarge, TransactionConflict
"""After these, nothing was written, and a transaction with half as many records may succeed."""

Repair = Callable[[dict[str, Any]], dict[str, Any]]


def load_records[Record](
    store: RawStore,
    table: TableSchema[Record],
    records: Iterable[Record],
    ttl: Ttl | None,
    progress: OnProgress | None,
) -> int:
    """Put records in order, and return their number. An error gets the number that are stored as `loaded`."""
    to_ttl_ms(ttl)
    total = len(records) if isinstance(records, Sized) else 0
    remaining = iter(records)
    puts: list[RecordPut] = []
    size = LOAD_RECORDS
    done = 0
    try:
        while puts := puts or plan_puts(table, islice(remaining, size), ttl, LOAD_BYTES):
            step = puts[:size]
            try:
                store_records(store, table, step)
            except _TRY_FEWER:
                if len(step) == 1:
                    raise
                size = len(step) // 2
                continue
            puts = puts[len(step) :]
            done += len(step)
            size = _grown(size, LOAD_RECORDS)
            if progress is not None:
                progress(TableProgress("records", done, total))
    except ShardKVError as error:
        error.detail["loaded"] = done
        raise
    except Exception as error:  # of the program's iterator
        error.add_note(f"The table {table.name} has stored the first {done:,} records of this load.")
        raise
    return done


def _grown(size: int, size_max: int) -> int:
    """Return the size of the step after one that has succeeded. It grows slowly, so that few steps fail."""
    return min(size + size // 16 + 1, size_max)


def delete_in_steps(store: RawStore, table: TableSchema[Any], query: TableQuery, progress: OnProgress | None) -> int:
    """Delete the records of a query by the key, in many transactions, and return their number."""
    if query.is_empty:
        return 0
    _refuse_after_loss(store, table, query)
    deleted = 0
    for keys in range_steps(store, (query.start, query.stop), "records", progress, size=LOAD_RECORDS):
        deleted += sum(transact_in_parts(store, partial(_delete_found, table, query), keys))
    _refuse_after_loss(store, table, query)  # one may have been accepted in the meantime
    return deleted


def delete_in_range(tx: RawTransaction, table: TableSchema[Any], query: TableQuery) -> int:
    """Delete the records of a query by the key, and return their number."""
    if query.is_empty:
        return 0
    keys = [key for key, _ in tx.scan(query.start, query.stop)]  # the transaction keeps the values
    _refuse_after_loss(tx._store, table, query)
    return _delete_found(table, query, tx, keys)


def _delete_found(table: TableSchema[Any], query: TableQuery, tx: RawTransaction, keys: list[bytes]) -> int:
    records = table.records_among(keys)
    if query.time_bounds:
        check_zones(tx._store, table, query.time_bounds, "query", records)
    return delete_records(tx, table, [key.removeprefix(table.keys.prefix) for key in records])


def _refuse_after_loss(store: RawStore, table: TableSchema[Any], query: TableQuery) -> None:
    """No scan finds the lost records, so they would return. A delete of the whole range would hit other keys too."""
    if store._has_loss(query.start, query.stop):
        raise InvalidArgument(
            f"Cannot delete a range of the table {table.name}: its shard has lost data that a restore may put back.",
            hint="First restore or forget that loss. `shardkv cluster status` shows how.",
        )


class TableMigration[Record]:
    """One call of `migrate`. It takes the arguments of that method."""

    def __init__(
        self,
        store: RawStore,
        table: TableSchema[Record],
        function: Callable[[Record], Record] | None,
        *,
        name: str | None,
        repair: Repair | None,
        drop_unknown: bool,
    ) -> None:
        for argument, given in (("function", function), ("repair", repair)):
            if given is not None and not callable(given):
                raise InvalidArgument(f"`{argument}` must be a function, got {given!r:.40}.")
        self._store = store
        self._table = table
        self._function = function
        self._repair = repair
        self._drop_unknown = drop_unknown
        self._is_named = name is not None
        self._key = table.keys.migration(self._own_name() if name is None else check_name(name, "a migration"))

    def _own_name(self) -> str:
        """Return a name that differs for other work, which must not resume this migration. No program can choose it."""
        table = self._table
        if self._function is not None:
            return "~" + mark_of([_identity(self._function), self._drop_unknown])
        return "~" + mark_of([table.type_mark, self._drop_unknown or table.drop_unknown, *sorted(table.removed)])

    def run(self, progress: OnProgress | None) -> int:
        stored_copy(self._store, self._table)
        self._store._layers.state(NamedFields).pop((self._table.name, self._table.type_mark), None)  # name them again
        start, stop = self._table.keys.records
        state: MigrationProgress | None = self._store.transact(self._start, end_of(self._store, start, stop))
        size = MIGRATE_RECORDS
        changed = done = total = 0
        if progress is not None and state is not None:
            done = self._store.count(start, state.next)
            total = done + self._store.count(state.next, state.stop)
            progress(TableProgress("records", done, total))
        values = AsyncUniqueValues(self._store, self._table, read_copy(self._store, self._table))
        while state is not None:
            values.catch_up(state.next)
            keys = list(self._store.scan(state.next, state.stop, limit=size, keys_only=True))
            try:
                state, count = self._store.transact(self._step, state, keys, values)
            except _TRY_FEWER:
                if len(keys) <= 1:
                    raise
                size = len(keys) // 2
                continue
            changed += count
            done += len(keys)
            size = _grown(size, MIGRATE_RECORDS)
            if progress is not None and keys:
                progress(TableProgress("records", done, total))
        return changed

    def _stored(self, tx: RawTransaction) -> MigrationProgress | None:
        data = tx.get(self._key)
        return None if data is None else parse_migration(data, self._key)

    def _start(self, tx: RawTransaction, stop: bytes) -> MigrationProgress | None:
        """Return how far the migration has come; None if it is finished. `stop`: follows the last record of now."""
        stored = self._stored(tx)
        if stored is not None and stored.finished:
            return None
        state = stored or MigrationProgress(next=self._table.keys.records[0], stop=stop)
        state = msgspec.structs.replace(state, stop=max(state.stop, stop))
        if state != stored:
            tx.put(self._key, msgspec.json.encode(state))
        return state

    def _step(
        self, tx: RawTransaction, state: MigrationProgress, keys: list[bytes], values: AsyncUniqueValues
    ) -> tuple[MigrationProgress | None, int]:
        """Rewrite the records that follow `state`. Returns the next state as `_start` does, and how many changed."""
        stored = self._stored(tx)
        if stored != state:  # another call has made this step
            return None if stored is None or stored.finished else stored, 0
        if not keys:
            if self._is_named:
                tx.put(self._key, msgspec.json.encode(msgspec.structs.replace(state, finished=True)))
            else:
                tx.delete(self._key)
            return None, 0
        found = tx.get_many(self._table.records_among(keys))
        old = {key: data for key, data in found.items() if data is not None}
        puts = [put for key, data in old.items() if (put := self._put_for(key, data)).data != data]
        values.require_unique(tx, {put.record_id: put.data for put in puts})
        put_records(tx, self._table, puts)
        new = tx.get_many(list(old))
        state = msgspec.structs.replace(state, next=keys[-1] + b"\0")
        tx.put(self._key, msgspec.json.encode(state))
        return state, sum(new[key] != data for key, data in old.items())

    def _put_for(self, key: bytes, data: bytes) -> RecordPut:
        table = self._table
        record_id = key.removeprefix(table.keys.prefix)
        try:
            record, repaired = self._read(record_id, data)
            if self._function is not None:
                record = self._function(record)
        except Exception as error:
            error.add_note(f"{table.label(record_id)} has stopped the migration. {self._how_to_resume()}")
            raise
        try:
            put = plan_put(table, record, None, keep_ttl=True)
        except InvalidArgument as error:
            raise InvalidArgument(
                f"{table.label(record_id)} cannot be migrated. {error.message}",
                detail={"table": table.name, "key": key},
                hint=error.hint or "Make the function return the new record.",
            ) from None
        if put.record_id != record_id:
            raise InvalidArgument(
                f"{table.label(record_id)} would get another key, which a migration cannot change.",
                detail={"table": table.name, "key": key},
                hint="Put the record with its new key, and delete this one.",
            )
        return put._replace(is_migration=True, drops_unknown=self._drop_unknown, repaired=repaired)

    def _how_to_resume(self) -> str:
        if self._is_named or self._function is None:
            return "Call migrate again to resume."
        return "Earlier records may have changed. Only a function of the same name, or an unchanged lambda, resumes it."

    def _read(self, record_id: bytes, data: bytes) -> tuple[Record, bytes | None]:
        """Return a stored record, and its repaired JSON if it needs a repair."""
        try:
            return self._table.decode(data, record_id), None
        except InvalidRecord as error:
            if self._repair is None:
                raise
            try:
                document = parse_document(data)
            except InvalidArgument:
                raise error from None
        repaired = self._repair(document)
        if not isinstance(repaired, dict):
            raise InvalidArgument(f"`repair` must return the new JSON object as a dict, got {type(repaired).__name__}.")
        data = msgspec.json.encode(repaired)
        try:
            return self._table.decode(data, record_id), data
        except InvalidRecord as error:
            error.hint = "Correct `repair`, which has returned this."
            raise


def _identity(function: Any) -> str:
    """Return the name of a function, so that it resumes after a correction. A lambda has only its code."""
    function = getattr(function, "func", function)  # of a `partial`
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if name.endswith("<lambda>"):
        return describe_function(function)
    return f"{getattr(function, '__module__', '')}.{name}"
