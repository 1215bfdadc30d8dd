"""Finds the records that this program reads with other values than an index has, before it relies on that index.

Most types read their indexed fields just as they are stored, and need no check. Any other transform is compared with
all records once, and the definition then remembers it for all programs. After that, only the records that programs with
other transforms store are compared (TABLES.md: transform, pending, mismatch). Readers never rewrite a record: they may
lack the right, and their validators may destroy values.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from shardkv.errors import AuthError, DiskFull, KeyspaceFull, ReadOnly, ShardKVError
from shardkv.layers.aio import AsyncRawReader, AsyncRawStore
from shardkv.tables.aio.definitions import DefinitionCopy, new_transform, read_copy, replace_transforms
from shardkv.tables.aio.pending_validations import add_pending_mismatches, compare_pending
from shardkv.tables.checks import mismatch_error, mismatch_positions
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.index_mismatches import IndexMismatch, IndexMismatches
from shardkv.tables.queries import FoundRecord, TableQuery
from shardkv.tables.schema import TableSchema

CHECK_ROWS = 1000
QUIET_CHECKS = 100
"""After this many checks without a pending validation, a client assumes that the other writers have stopped. They cost
about as much as the two changes of the fences if it is wrong."""

OnStep = Callable[[], Awaitable[None]]


class _Known(dict[tuple[str, str], IndexMismatches]):
    """By table and transform."""


def mismatches_of(store: AsyncRawStore, table: TableSchema[Any], name: str, index: IndexDefinition) -> IndexMismatches:
    """Return what a client has found out about a stored index that the program declares."""
    known = store._layers.state(_Known)
    key = table.name, table.transform_mark(name, index) or ""
    return known.get(key) or known.setdefault(key, IndexMismatches())


def is_checked(table: TableSchema[Any], name: str, copy: DefinitionCopy) -> bool:
    """Return whether the client knows all mismatched records of a declared index, as long as the copy is current."""
    mark = table.transform_mark(name, copy.definition.indexes[name])
    return mark is None or mark in copy.validated


def needs_all_records(table: TableSchema[Any], name: str, copy: DefinitionCopy) -> bool:
    """Return whether `validate_index` would compare all records, and not just the pending ones."""
    if is_checked(table, name, copy):
        return False
    transform = copy.definition.history.readings.get(table.transform_mark(name, copy.definition.indexes[name]) or "")
    return transform is None or transform.state == "comparing"


async def validate_index(
    store: AsyncRawStore, table: TableSchema[Any], name: str, copy: DefinitionCopy, on_step: OnStep | None = None
) -> bool:
    """Find the records that the program reads differently than a stored index that it declares, for `mismatches_in`.

    The check holds if a guard of the copy is unchanged afterwards. Returns False if that is known not to be so: the
    caller then needs a new copy, and must call this again.
    """
    if is_checked(table, name, copy) or not copy.version:
        return True
    index = copy.definition.indexes[name]
    mark = table.transform_mark(name, index) or ""
    known = mismatches_of(store, table, name, index)
    transform = copy.definition.history.readings.get(mark)
    try:
        if transform is None or (transform.state == "comparing" and transform.notes not in known.unrecorded):
            await _record_validation(store, table, name, index, mark, on_step)
            return False
        had_pending = await compare_pending(store, table, name, index, transform, known)
    except (AuthError, KeyspaceFull, DiskFull, ReadOnly) as error:
        transform_id = "" if transform is None else transform.notes
        if transform_id not in known.unrecorded:
            with suppress(AuthError):
                async for mismatches, _ in compare_records(store, table, name, index, on_step):
                    known.add(mismatches)
            known.unrecorded.add(transform_id)
        if isinstance(error, AuthError):
            copy.validated.add(
                mark
            )  # with the next definition, another program may have requested pending validations for it
        return True
    if transform.state == "alone":  # so no further pending validation can come
        copy.validated.add(mark)
    elif transform.state == "shared" and _is_quiet(known, had_pending=had_pending):
        with suppress(ShardKVError):  # this only saves later checks
            await replace_transforms(store, table, copy, {mark: replace(transform, state="alone")})
            await read_copy(store, table)
            return False
    return True


async def mismatches_in(
    reader: AsyncRawReader,
    store: AsyncRawStore,
    table: TableSchema[Any],
    name: str,
    index: IndexDefinition,
    query: TableQuery,
    count: int,
) -> list[FoundRecord]:
    """Return the first mismatched records of a query, each with its error: at least `count`, or else all.

    It makes a request only if the client has found one there. Call it before reading the entries, so that these have
    any record that was repaired.
    """
    known = mismatches_of(store, table, name, index)
    found: dict[tuple[bytes, bytes], FoundRecord] = {}
    step = count
    while known.found and len(found) < count and (suspects := known.first_in(query, step)):
        rows = await reader.get_many([table.keys.prefix + each.record_id for each in suspects])
        for position, record_id, _ in suspects:
            data = rows[table.keys.prefix + record_id]
            if data is not None and position in mismatch_positions(table, name, index, record_id, data):
                found[position, record_id] = FoundRecord(
                    position, record_id, mismatch_error(table, name, record_id, data)
                )
        if reader is store:  # a transaction may see a repair that never commits
            known.discard(each for each in suspects if each[:2] not in found)
        query = query.after(suspects[-1].position)
        step = min(4 * step, CHECK_ROWS)
    return [*found.values()]


def _is_quiet(known: IndexMismatches, *, had_pending: bool) -> bool:
    """Count a check, and return whether enough in a row have found no pending validation."""
    known.quiet_checks = 0 if had_pending else known.quiet_checks + 1
    if known.quiet_checks < QUIET_CHECKS * 2**known.quiet_periods:  # a rare writer causes few changes of the fences
        return False
    known.quiet_checks = 0
    known.quiet_periods += 1
    return True


async def _record_validation(
    store: AsyncRawStore, table: TableSchema[Any], name: str, index: IndexDefinition, mark: str, on_step: OnStep | None
) -> None:
    """Add a transform to the definition, compare all records, and record that, unless another program has."""
    compared = None
    while (copy := await read_copy(store, table)).version:
        transform = copy.definition.history.readings.get(mark)
        if transform is None:  # first, so that the writes behind the comparison leave pending validations
            await replace_transforms(store, table, copy, {mark: new_transform("comparing")})
        elif transform.state != "comparing":
            return
        elif transform == compared:
            await replace_transforms(store, table, copy, {mark: replace(transform, state="alone")})
        else:
            async for mismatches, _ in compare_records(store, table, name, index, on_step):
                if mismatches:
                    await add_pending_mismatches(
                        store, table, transform, dict.fromkeys(each.record_id for each in mismatches)
                    )
                # Writers remove a transform whose pending validations pile up.
                await compare_pending(store, table, name, index, transform, mismatches_of(store, table, name, index))
            compared = transform


async def compare_records(
    store: AsyncRawStore, table: TableSchema[Any], name: str, index: IndexDefinition, on_step: OnStep | None
) -> AsyncIterator[tuple[list[IndexMismatch], dict[bytes, bytes]]]:
    """Compare all records with an index, in steps. Yields the findings of each step, and its records by their ids."""
    position, stop = table.keys.records
    while rows := [row async for row in store.scan(position, stop, limit=CHECK_ROWS)]:
        records = {record_id: data for key, data in rows if (record_id := table.id_in(key)) is not None}
        mismatches = [
            IndexMismatch(at, record_id, pending_key=b"")
            for record_id, data in records.items()
            for at in mismatch_positions(table, name, index, record_id, data)
        ]
        yield mismatches, records
        position = rows[-1][0] + b"\0"
        if on_step is not None:
            await on_step()
