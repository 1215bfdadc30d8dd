"""A client's copy of the stored definition of a table, and when it is read again (TABLES.md: recheck, late-commit)."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakSet

import msgspec
from msgspec.structs import replace

from shardkv.errors import AuthError, ConditionFailed
from shardkv.layers.aio import AsyncRawStore, AsyncRawTransaction
from shardkv.tables.definition import TableDefinition, parse_definition
from shardkv.tables.schema import TableSchema
from shardkv.units import DEFAULT_TIMEOUT_S

RECHECK_S = 2.0
"""Age at which a copy is read again."""
TRUSTED_S = RECHECK_S + DEFAULT_TIMEOUT_S
"""A commit that may be applied later than this after the copy was read requires that the definition is unchanged."""
WAIT_S = 10.0
"""Default wait after a change of the definition. It exceeds TRUSTED_S by the time that a request may be in transit."""
FOREIGN_KEYS_MAX = 1000
"""After so many keys of other programs, a table without a definition is no longer searched for records."""

log = logging.getLogger("shardkv.tables")


class DefinitionCopy(NamedTuple):
    definition: TableDefinition
    version: int
    """0: it is not stored yet."""
    read_at: float
    """Monotonic time before the request that read it."""
    accepted: WeakSet[TableSchema[Any]]
    """The declarations that were compared with it."""


class _Copies(dict[str, DefinitionCopy]):
    """The copies that a store has, or that an attempt writes by, by the name of their table."""


class _Warned(set[tuple[str, str]]):
    """The tables and indexes of which a store has warned."""


class _Unlisted(set[tuple[str, str]]):
    """The tables and record types that a client has no right to add to the history."""


def copy_in(store: AsyncRawStore, table: TableSchema[Any]) -> DefinitionCopy | None:
    """Return the copy that a client or an engine has, however old."""
    return store._layers.state(_Copies).get(table.name)


def keep_copy(store: AsyncRawStore, table: TableSchema[Any], copy: DefinitionCopy) -> DefinitionCopy:
    """Compare a new copy with the declaration, and keep it. Raises InvalidArgument for another key."""
    if table not in copy.accepted:
        table.require_key(copy.definition)
        copy.accepted.add(table)
    store._layers.state(_Copies)[table.name] = copy
    return copy


async def current_copy(store: AsyncRawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Return a copy that is younger than RECHECK_S."""
    copy = copy_in(store, table)
    if (
        copy is None
        or table not in copy.accepted
        or store._layers.is_embedded
        or time.monotonic() - copy.read_at >= RECHECK_S
    ):
        return await read_copy(store, table)
    return copy


async def read_copy(store: AsyncRawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Read the definition. If there is none, return the one that the first write would store."""
    key, earlier, now = table.keys.definition, copy_in(store, table), time.monotonic()
    row = await store.get(key, with_version=True)
    if row is None:
        has_records = await _may_have_records(store, table)
        row = await store.get(key, with_version=True) if has_records else None  # the first write may have come between
    if row is None:
        definition = _without_definition(table, earlier) if has_records else table.declared
        return keep_copy(store, table, DefinitionCopy(definition, 0, now, WeakSet()))
    if earlier is not None and earlier.version == row[1]:
        return keep_copy(store, table, earlier._replace(read_at=now))
    return keep_copy(store, table, DefinitionCopy(parse_definition(row[0], key), row[1], now, WeakSet()))


async def _may_have_records(store: AsyncRawStore, table: TableSchema[Any]) -> bool:
    keys = [key async for key in store.scan(*table.keys.records, limit=1, keys_only=True)]
    if keys and not table.records_among(keys):
        keys = [key async for key in store.scan(*table.keys.records, limit=FOREIGN_KEYS_MAX, keys_only=True)]
    return len(keys) == FOREIGN_KEYS_MAX or bool(table.records_among(keys))


def _without_definition(table: TableSchema[Any], earlier: DefinitionCopy | None) -> TableDefinition:
    """Return the definition for records that have lost theirs.

    After all keys of a table were deleted, a program writes by its copy for a moment, so that copy still fits. Without
    one, nothing shows that the indexes are complete.
    """
    if earlier is not None and table in earlier.accepted:
        return earlier.definition
    indexes = {name: replace(index, state="building") for name, index in table.declared.indexes.items()}
    return replace(table.declared, indexes=indexes)


async def stored_copy(store: AsyncRawStore, table: TableSchema[Any]) -> DefinitionCopy:
    """Read the definition for a writer. Store it if there is none, and add the program's record type to its history."""
    while not ((copy := await read_copy(store, table)).version and _is_listed(store, table, copy)):
        history = copy.definition.history.with_type(table.type_mark, table.paths)
        if copy.definition is table.declared:  # the table has no record that the type could misread
            marks = [table.reading_mark(name, index) for name, index in table.declared.indexes.items()]
            history = history.with_checked(filter(None, marks))
        try:
            await replace_definition(store, table, copy, replace(copy.definition, history=history))
        except AuthError:
            if not copy.version:
                raise
            store._layers.state(_Unlisted).add((table.name, table.type_mark))
    return copy


def _is_listed(store: AsyncRawStore, table: TableSchema[Any], copy: DefinitionCopy) -> bool:
    if table.type_mark in copy.definition.history.types:
        return True
    return (table.name, table.type_mark) in store._layers.state(_Unlisted)


async def replace_definition(
    store: AsyncRawStore, table: TableSchema[Any], copy: DefinitionCopy, definition: TableDefinition
) -> None:
    """Store a definition, unless the stored one has changed since `copy` was read."""
    with suppress(ConditionFailed):
        await store.put(table.keys.definition, msgspec.json.encode(definition), if_version=copy.version)


async def definition_for_writes(tx: AsyncRawTransaction, table: TableSchema[Any]) -> DefinitionCopy:
    """Return the definition by which an attempt writes. If that is too old at the commit, it must be unchanged."""
    store = tx._store
    copy: DefinitionCopy | None = tx._layers.state(_Copies).get(table.name)
    if copy is None:
        copy = None if tx._layers.is_retry else await current_copy(store, table)
        if copy is None or not copy.version or not _is_listed(store, table, copy):
            copy = await stored_copy(store, table)
        tx._layers.state(_Copies)[table.name] = used = copy

        def required_version() -> int | None:
            latest_age_s = time.monotonic() + tx._layers.timeout_s - used.read_at
            return used.version if store._layers.is_embedded or latest_age_s > TRUSTED_S else None

        tx._layers.late_conditions[table.keys.definition] = required_version
    elif table not in copy.accepted:
        table.require_key(copy.definition)
        if not _is_listed(store, table, copy):  # a second type in one transaction
            await stored_copy(store, table)
    _warn_of_unenforced(store, table, copy.definition)
    return copy


def _warn_of_unenforced(store: AsyncRawStore, table: TableSchema[Any], stored: TableDefinition) -> None:
    """Log, once for each client, that a program relies on a unique index that writes do not check."""
    for name, index in table.declared.indexes.items():
        if index.unique and not (name in stored.indexes and stored.indexes[name].is_like(index)):
            warned = store._layers.state(_Warned)
            if (table.name, name) not in warned:
                warned.add((table.name, name))
                log.warning("The unique index %s of the table %s is not enforced: see add_index.", name, table.name)
