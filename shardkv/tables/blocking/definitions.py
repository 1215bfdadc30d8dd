"""Generated from tables/aio/definitions.py by `python -m tests.make_client`: change that file."""

import logging
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from msgspec.structs import replace

from shardkv.errors import AuthError, ConditionFailed, KeyspaceFull
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.layers.contexts import bookkeeping
from shardkv.tables.definition import TableDefinition, encode_definition, parse_definition
from shardkv.tables.fences import all_fences, fence_beside
from shardkv.tables.history import FieldTransform, TransformState
from shardkv.tables.schema import TableSchema
from shardkv.tables.write_plan import WritePlan, plan_writes
from shardkv.write_batch import WriteBatch

STAMP_BYTES = 8
GUARD_KEPT_S = 10.0
"""How long a client reuses the version of a guard. In one keyspace, any age is safe. But a keyspace that is created
again repeats versions, and a program that outlives the former one must not follow its table forever."""
FOREIGN_KEYS_MAX = 1000
"""Keys in one read of a search for a table's records, among those of other programs."""

log = logging.getLogger("shardkv.tables")


class DefinitionCopy(NamedTuple):
    definition: TableDefinition
    data: bytes
    version: int
    """0: it is not stored yet."""
    accepted: WeakSet[TableSchema[Any]]
    """The declarations that were compared with it."""
    guards: dict[bytes, tuple[int, float]]
    """By key: a version that proves that the indexes are those of this copy, and when it was read. A conflict removes
    the one that it has used."""
    validated: set[str]
    """The marks of the transforms that are alone and have no validation pending, or that a client may not check."""
    plans: WeakKeyDictionary[TableSchema[Any], WritePlan]

    def plan_for(self, table: TableSchema[Any]) -> WritePlan:
        """Return the plan for the writes of a declaration."""
        return self.plans.get(table) or self.plans.setdefault(table, plan_writes(table, self.definition))


def _new_copy(definition: TableDefinition, data: bytes, version: int) -> DefinitionCopy:
    return DefinitionCopy(definition, data, version, WeakSet(), {}, set(), WeakKeyDictionary())


class _Copies(dict[str, DefinitionCopy]):
    """The copies that a store has, or that an attempt writes by, by the name of their table."""


class _Unlisted(set[tuple[str, str]]):
    """The tables and record types that a client has no right to add to the history."""


class _Unreadable(set[str]):
    """The tables whose definition a client has no right to read."""


class _Empty(set[str]):
    """The tables without a definition in which a search has found no record. A reader does not repeat it."""


def copy_in(store: RawStore, table: TableSchema[Any]) -> DefinitionCopy | None:
    """Return the copy that a client or an engine has, however old."""
    return store._layers.state(_Copies).get(table.name)


def keep_copy(store: RawStore, table: TableSchema[Any], copy: DefinitionCopy) -> DefinitionCopy:
    """Compare a new copy with the declaration, and keep it. Raises InvalidArgument for another key."""
    if table not in copy.accepted:
        table.require_key(copy.definition)
        copy.accepted.add(table)
    store._layers.state(_Copies)[table.name] = copy
    return copy


def known_copy(store: RawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Return the copy that a client has. Without one, and on an engine, where that is cheap, read the definition."""
    copy = copy_in(store, table)
    if copy is None or not copy.version or table not in copy.accepted or store._layers.is_embedded:
        return read_copy(store, table)
    return copy


def require_key(store: RawStore, table: TableSchema[Any]) -> None:
    """Raise TableMismatch if the table is stored with another key. That never changes, so any copy will do."""
    copy = copy_in(store, table)
    if copy is not None and copy.version and table in copy.accepted:
        return
    unreadable = store._layers.state(_Unreadable)
    try:
        if table.name not in unreadable and store.get(table.keys.definition) is not None:
            read_copy(store, table)
    except AuthError:  # its grant may cover only the records of one tenant
        unreadable.add(table.name)


def read_copy(store: RawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Read the definition. If there is none, return the one that the first write would store."""
    key = table.keys.definition
    row = store.get(key, with_version=True)
    if row is None:
        has_records = _has_records(store, table)
        row = store.get(key, with_version=True) if has_records else None  # the first write may have come between
    if row is None:
        definition = _without_definition(table) if has_records else table.declared
        return keep_copy(store, table, _new_copy(definition, b"", 0))
    copy = copy_in(store, table)
    if copy is None or (copy.data, copy.version) != row:
        copy = _new_copy(parse_definition(row[0], key), *row)
    copy.guards[key] = copy.version, time.monotonic()
    store._layers.state(_Empty).discard(table.name)
    return keep_copy(store, table, copy)


def _has_records(store: RawStore, table: TableSchema[Any]) -> bool:
    """Search past any number of keys of other programs. If that was done before, check only the first key."""
    empty = store._layers.state(_Empty)
    start, stop = table.keys.records
    count = 1
    while keys := list(store.scan(start, stop, limit=count, keys_only=True)):
        if table.records_among(keys):
            return True
        if table.name in empty:
            break
        start = keys[-1] + b"\0"
        count = FOREIGN_KEYS_MAX
    empty.add(table.name)
    return False


def _without_definition(table: TableSchema[Any]) -> TableDefinition:
    """Return the definition for records that have lost theirs. Nothing shows that the indexes are complete."""
    indexes = {name: replace(index, state="building") for name, index in table.declared.indexes.items()}
    return replace(table.declared, indexes=indexes)


def stored_copy(store: RawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Read the definition for a writer. Store it if there is none, and add the program's record type to its history."""
    store._layers.state(_Empty).discard(table.name)  # ready indexes need proof that there is no record
    while not ((copy := read_copy(store, table)).version and _is_listed(store, table, copy)):
        history = copy.definition.history.with_type(table.type_mark, table.paths)
        history = history.with_choices(table.paths, table.choices).with_forms(
            table.paths, table.forms, table.exact_forms
        )
        if copy.definition is table.declared:  # the table has no record that the type could misread
            marks = [table.transform_mark(name, index) for name, index in table.declared.indexes.items()]
            history = history.with_transforms({mark: new_transform("alone") for mark in marks if mark})
        definition = replace(copy.definition, history=history)
        try:
            replace_definition(store, table, copy, definition)
        except (AuthError, KeyspaceFull) as error:
            adds_only_choices = table.type_mark in copy.definition.history.types
            if not copy.version or not (isinstance(error, AuthError) or adds_only_choices):
                raise
            store._layers.state(_Unlisted).add((table.name, table.type_mark))
    return copy


def _is_listed(store: RawStore, table: TableSchema[Any], copy: DefinitionCopy) -> bool:
    return copy.plan_for(table).is_listed or (table.name, table.type_mark) in store._layers.state(_Unlisted)


def replace_definition(
    store: RawStore, table: TableSchema[Any], copy: DefinitionCopy, definition: TableDefinition
) -> None:
    """Store the first definition, or one with another history, unless the stored one has changed since `copy`.

    Other programs must learn of a new history only if it changes the transforms, or how an indexed field is read.
    """
    key = table.keys.definition
    has_same_transforms = definition.history.readings == copy.definition.history.readings
    with suppress(ConditionFailed), bookkeeping():
        if copy.version and has_same_transforms and definition.indexed_fields() == copy.definition.indexed_fields():
            store.put(key, encode_definition(definition), if_version=copy.version)
            return
        batch = WriteBatch()
        for each, value in _rows_for(store, table, definition).items():
            batch.put(each, value)
        store.write(batch, if_versions={key: copy.version}, atomic=True)


def new_transform(state: TransformState) -> FieldTransform:
    return FieldTransform(os.urandom(STAMP_BYTES).hex(), state)


def replace_transforms(
    store: RawStore, table: TableSchema[Any], copy: DefinitionCopy, changes: Mapping[str, FieldTransform | None]
) -> None:
    """Change or remove some transforms, unless the definition has changed since `copy`, or is not stored."""
    if copy.version:
        history = copy.definition.history.with_transforms(changes)
        # Format 1 has no stamp, so a state that returns would otherwise look as if it had never changed.
        revision = copy.definition.revision + 1
        replace_definition(store, table, copy, replace(copy.definition, history=history, revision=revision))


def change_definition(tx: RawTransaction, table: TableSchema[Any], definition: TableDefinition) -> None:
    """Store a definition with other indexes. From the commit on, no write follows an earlier one."""
    tx.put_many(_rows_for(tx._store, table, definition))


def _rows_for(store: RawStore, table: TableSchema[Any], definition: TableDefinition) -> dict[bytes, bytes]:
    """Return the definition with a new stamp, and its fences. An engine has one shard, and so needs none."""
    if definition.stamp is None:
        return {table.keys.definition: encode_definition(definition)}
    stamp = os.urandom(STAMP_BYTES).hex()
    rows = dict.fromkeys([] if store._layers.is_embedded else all_fences(table.keys.prefix), stamp.encode())
    return rows | {table.keys.definition: encode_definition(replace(definition, stamp=stamp))}


def guard_beside(store: RawStore, table: TableSchema[Any], copy: DefinitionCopy, key: bytes) -> tuple[bytes, bytes]:
    """Return the guard that is nearest to a key, and the value that it has while the copy is current."""
    if copy.definition.stamp is None or store._layers.is_embedded:
        return table.keys.definition, copy.data
    if store._layers.is_range():  # the fences are adjacent, and the version of one serves all writes
        key = b""
    return fence_beside(table.keys.prefix, key), copy.definition.stamp.encode()


def definition_for_writes(
    tx: RawTransaction, table: TableSchema[Any], record_id: bytes, *, is_alone: bool = True
) -> DefinitionCopy:
    """Return the definition by which an attempt writes, this record first. It commits only if that is current.

    `is_alone`: the caller's next read is of this record only. A guard that is due then shares that request.
    """
    store = tx._store
    copies = tx._layers.state(_Copies)
    copy: DefinitionCopy | None = copies.get(table.name)
    if copy is None:
        key = table.keys.prefix + record_id
        copy, guard, version = guarded_copy(store, table, key, tx if is_alone else None)
        copies[table.name] = copy
        tx._layers.required_versions[guard] = version
        tx._layers.on_conflict.append(partial(copy.guards.pop, guard, None))
    else:  # this may be a second type in one transaction
        if table not in copy.accepted:
            table.require_key(copy.definition)
        if not _is_listed(store, table, copy) and not _is_listed(store, table, copy_in(store, table) or copy):
            stored_copy(store, table)
    return copy


def guarded_copy(
    store: RawStore, table: TableSchema[Any], key: bytes, reader: RawTransaction | None
) -> tuple[DefinitionCopy, bytes, int]:
    """Return a copy for a write of this key, a guard, and the version that the guard must have.

    `reader`: the attempt that is about to read the key.
    """
    copy = known_copy(store, table)
    if not copy.version or not _is_listed(store, table, copy):
        copy = stored_copy(store, table)
    while True:
        guard, value = guard_beside(store, table, copy, key)
        version, read_at = copy.guards.get(guard, (0, 0.0))
        if version and time.monotonic() - read_at < GUARD_KEPT_S:
            return copy, guard, version
        row = None
        with suppress(AuthError):
            if reader is not None:
                row = reader._read_beside(key, guard)
            row = row or store.get(guard, with_version=True)
        if row is not None and row[0] == value:
            copy.guards[guard] = row[1], time.monotonic()
            return copy, guard, row[1]
        latest = stored_copy(store, table)
        if latest.data == copy.data:  # the fence is missing, as after an import from an engine
            return latest, table.keys.definition, latest.version
        copy = latest
