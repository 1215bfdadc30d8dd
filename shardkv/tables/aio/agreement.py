"""Makes sure that an index has every record as this program reads it, before the program relies on that.

Most types read their indexed fields just as they are stored, and need no check. Any other reading is compared with all
records once, and the definition then remembers it for all programs. After that, only the records that programs with
other readings store are compared (TABLES.md: reading, note).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from shardkv.errors import AuthError, ShardKVError
from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.aio.definitions import DefinitionCopy, new_reading, read_copy, replace_readings
from shardkv.tables.aio.notes import compare_noted
from shardkv.tables.checks import is_misread, misread
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.history import KnownReading
from shardkv.tables.schema import TableSchema

CHECK_ROWS = 1000
QUIET_CHECKS = 100
"""After this many checks without a note, a client assumes that the other writers have stopped. They cost about as much
as the two changes of the fences if it is wrong."""

OnStep = Callable[[], Awaitable[None]]


class _Unrecorded(set[tuple[str, str]]):
    """The tables and readings that this client has compared as far as its grants allow, without a record of that."""


class _Stops(dict[tuple[str, str], bytes]):
    """By table and reading: the key of the record at which a check has failed. The next one resumes there."""


@dataclass
class _Quiet:
    """The checks in a row that have found no note."""

    needed: int
    count: int = 0


class _QuietChecks(dict[tuple[str, str], _Quiet]):
    """By table and reading."""


def is_checked(table: TableSchema[Any], name: str, copy: DefinitionCopy) -> bool:
    """Return whether the program may rely on a stored index that it declares, for as long as the copy is current."""
    mark = table.reading_mark(name, copy.definition.indexes[name])
    return mark is None or mark in copy.agreed


def needs_all_records(table: TableSchema[Any], name: str, copy: DefinitionCopy) -> bool:
    """Return whether `require_agreement` would compare all records, and not just the noted ones."""
    if is_checked(table, name, copy):
        return False
    reading = copy.definition.history.readings.get(table.reading_mark(name, copy.definition.indexes[name]) or "")
    return reading is None or reading.state == "comparing"


async def require_agreement(
    store: AsyncRawStore, table: TableSchema[Any], name: str, copy: DefinitionCopy, on_step: OnStep | None = None
) -> bool:
    """Raise InvalidRecord if the program reads a record differently than a stored index that it declares.

    The check holds if a guard of the copy is unchanged afterwards. Returns False if that is known not to be so: the
    caller then needs a new copy, and must call this again.
    """
    if is_checked(table, name, copy) or not copy.version:
        return True
    index = copy.definition.indexes[name]
    mark = table.reading_mark(name, index) or ""
    try:
        if needs_all_records(table, name, copy):
            await _record_agreement(store, table, name, index, mark, on_step)
            return False
        reading = copy.definition.history.readings[mark]
        had_notes = await compare_noted(store, table, name, index, reading)
    except AuthError:
        unrecorded = store._layers.state(_Unrecorded)
        if (table.name, mark) not in unrecorded:
            with suppress(AuthError):
                await compare_records(store, table, name, index, on_step)
            unrecorded.add((table.name, mark))
        copy.agreed.add(mark)  # with the next definition, another program may have requested notes for it
        return True
    if reading.state == "alone":  # so no further note can come
        copy.agreed.add(mark)
    elif _is_quiet(store, table, mark, had_notes=had_notes):
        with suppress(ShardKVError):  # this only saves later checks
            await replace_readings(store, table, copy, {mark: replace(reading, state="alone")})
            await read_copy(store, table)
            return False
    return True


def _is_quiet(store: AsyncRawStore, table: TableSchema[Any], mark: str, *, had_notes: bool) -> bool:
    """Count a check, and return whether enough in a row have found no note."""
    quiet = store._layers.state(_QuietChecks).setdefault((table.name, mark), _Quiet(QUIET_CHECKS))
    quiet.count = 0 if had_notes else quiet.count + 1
    if quiet.count < quiet.needed:
        return False
    quiet.count = 0
    quiet.needed *= 2  # so that a writer that seldom writes causes few changes of the fences
    return True


async def _record_agreement(
    store: AsyncRawStore, table: TableSchema[Any], name: str, index: IndexDefinition, mark: str, on_step: OnStep | None
) -> None:
    """Add a reading to the definition, compare all records, and record that, unless another program has."""
    compared = None
    while (copy := await read_copy(store, table)).version:
        reading = copy.definition.history.readings.get(mark)
        if reading is None:  # first, so that the writes behind the comparison leave notes
            await replace_readings(store, table, copy, {mark: new_reading("comparing")})
        elif reading.state != "comparing":
            return
        elif reading == compared:
            await replace_readings(store, table, copy, {mark: replace(reading, state="alone")})
        else:
            await _compare_all(store, table, name, index, reading, on_step)
            compared = reading


async def _compare_all(
    store: AsyncRawStore,
    table: TableSchema[Any],
    name: str,
    index: IndexDefinition,
    reading: KnownReading,
    on_step: OnStep | None,
) -> None:
    async def after_step() -> None:
        await compare_noted(store, table, name, index, reading)  # writers remove a reading whose notes pile up
        if on_step is not None:
            await on_step()

    await compare_records(store, table, name, index, after_step)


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
    is_resumed = position != start  # other tasks change `stops` meanwhile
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
    stops.pop((table.name, mark), None)
    if is_resumed:  # the records before that stop were checked long ago
        await compare_records(store, table, name, index, on_step)
