"""Makes sure that an index has every record as this program reads it, before the program relies on that.

Most types read their indexed fields just as they are stored, and need no check. Any other reading is compared with all
records once, and the definition then remembers it for all programs (TABLES.md: reading).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from shardkv.errors import AuthError
from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.aio.definitions import DefinitionCopy, read_copy, replace_definition
from shardkv.tables.checks import is_misread, misread
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.schema import TableSchema

CHECK_ROWS = 1000

OnStep = Callable[[], Awaitable[None]]


class _Unrecorded(set[tuple[str, str]]):
    """The tables and readings whose check this client has no right to make or to record."""


class _Stops(dict[tuple[str, str], bytes]):
    """By table and reading: the key of the record at which a check has failed. The next one resumes there."""


def is_checked(store: AsyncRawStore, table: TableSchema[Any], name: str, copy: DefinitionCopy) -> bool:
    """Return whether the program may rely on a stored index that it declares."""
    mark = table.reading_mark(name, copy.definition.indexes[name])
    if mark is None or mark in copy.definition.history.checked:
        return True
    return (table.name, mark) in store._layers.state(_Unrecorded)


async def require_agreement(
    store: AsyncRawStore, table: TableSchema[Any], name: str, copy: DefinitionCopy, on_step: OnStep | None = None
) -> None:
    """Raise InvalidRecord if the program reads a record differently than a stored index that it declares."""
    if is_checked(store, table, name, copy) or not copy.version:
        return
    index = copy.definition.indexes[name]
    mark = table.reading_mark(name, index) or ""
    if mark in (await read_copy(store, table)).definition.history.checked:
        return
    try:
        await compare_records(store, table, name, index, on_step)
        while (copy := await read_copy(store, table)).version and mark not in copy.definition.history.checked:
            checked = replace(copy.definition, history=copy.definition.history.with_checked([mark]))
            await replace_definition(store, table, copy, checked)
    except AuthError:
        store._layers.state(_Unrecorded).add((table.name, mark))


async def compare_records(
    store: AsyncRawStore, table: TableSchema[Any], name: str, index: IndexDefinition, on_step: OnStep | None
) -> None:
    """Raise InvalidRecord for the first record that the program reads differently than an index would have it."""
    mark = table.reading_mark(name, index)
    if mark is None:
        return
    stops = store._layers.state(_Stops)
    start, stop = table.keys.records
    position = stops.get((table.name, mark), start)
    count = 1  # a program that ignores the error gets it again for the cost of one row
    while rows := [row async for row in store.scan(position, stop, limit=count)]:
        for key, data in rows:
            record_id = table.id_in(key)
            if record_id is not None and is_misread(table, name, index, record_id, data):
                stops[table.name, mark] = key
                raise misread(table, name, record_id, data)
        if len(rows) < count:
            break
        position = rows[-1][0] + b"\0"
        count = CHECK_ROWS
        if on_step is not None:
            await on_step()
    if stops.pop((table.name, mark), None):
        # The records before that stop were checked long ago.
        await compare_records(store, table, name, index, on_step)
