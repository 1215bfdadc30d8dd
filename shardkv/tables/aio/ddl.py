"""Adding and dropping the indexes of a live table, and dropping it (TABLES.md: fence, sweep, empty).

Each step is one transaction that also reads the definition. So any number of programs may run these at once, and an
operation that was interrupted is resumed by calling it again.
"""

import asyncio
import os
import time
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from shardkv.errors import (
    AuthError,
    ConditionFailed,
    InvalidArgument,
    InvalidRecord,
    KeyspaceFull,
    KeyTooLarge,
    ReadOnly,
    ShardKVError,
    TableMismatch,
)
from shardkv.layers.aio import AsyncRawStore, AsyncRawTransaction
from shardkv.tables.aio.audit import check_entries, check_records, definition_in, indexes_in, unused_entries
from shardkv.tables.aio.definitions import (
    FOREIGN_KEYS_MAX,
    DefinitionCopy,
    change_definition,
    log,
    read_copy,
    stored_copy,
)
from shardkv.tables.aio.index_validation import compare_records, needs_all_records, validate_index
from shardkv.tables.aio.pending_validations import delete_unused_pending
from shardkv.tables.aio.steps import entry_steps, record_steps, transact_in_parts
from shardkv.tables.aio.writes import other_holder
from shardkv.tables.checks import DUPLICATES_MAX, Duplicate, duplicates_error, mismatch_error
from shardkv.tables.definition import IndexDefinition
from shardkv.tables.fences import all_fences
from shardkv.tables.reports import OnProgress, TableProgress
from shardkv.tables.schema import TableSchema, check_name

ADDED_BYTES = 6
POLL_INTERVAL_S = 0.25
"""While another program builds the index."""
LEASE_S = 10.0
"""How long the others wait for a program that has died or is frozen."""
RENEW_AFTER_S = 2.0


class AsyncTableLease:
    """Lets one of the programs that call `add_index` do the work, while the others wait.

    It only saves work. Each step of a build is right by itself, so a program that has lost its lease just continues.
    """

    def __init__(self, store: AsyncRawStore, key: bytes) -> None:
        self._store = store
        self._key = key
        self._version = 0
        """The version of the key while this program holds it, else 0."""
        self._renewed_at = 0.0

    async def acquire(self, *, is_stored: bool) -> bool:
        """Try to take the lease. Return whether this program should do the work: it has the lease, or cannot write."""
        try:
            if await self._store.get(self._key) is not None:
                return False
            await self._write()
        except ConditionFailed:
            return False
        except AuthError:  # it can still check an index that is ready
            pass
        except KeyspaceFull, ReadOnly:  # the same, but a new index would stay unfinished
            if not is_stored:
                raise
        return True

    async def renew(self) -> None:
        if self._version and time.monotonic() - self._renewed_at >= RENEW_AFTER_S:
            try:
                await self._write()
            except ConditionFailed:
                self._version = 0

    async def release(self) -> None:
        if self._version:
            with suppress(ShardKVError):  # it expires anyway
                await self._store.delete(self._key, if_version=self._version)

    async def _write(self) -> None:
        self._renewed_at = time.monotonic()
        self._version = await self._store.put(self._key, b"", ttl=LEASE_S, if_version=self._version)


class AsyncTableDdl:
    """One call of `add_index`, `drop_index` or `drop`."""

    def __init__(self, store: AsyncRawStore, table: TableSchema[Any], progress: OnProgress | None) -> None:
        self._store = store
        self._table = table
        self._keys = table.keys
        self._progress = progress
        self._has_met_duplicate = False

    # Adding an index

    async def add_index(self, name: str) -> None:
        self._table.index(name)
        lease = AsyncTableLease(self._store, self._keys.builder(name))
        started_at = time.monotonic()
        while not self._is_added(name, copy := await stored_copy(self._store, self._table)):
            if await lease.acquire(is_stored=name in copy.definition.indexes):
                try:
                    return await self._build(name, lease)
                finally:
                    await lease.release()
            if self._progress is not None:
                self._progress(TableProgress("waiting", int(time.monotonic() - started_at), 0))
            await asyncio.sleep(POLL_INTERVAL_S)
        await validate_index(self._store, self._table, name, copy)  # only the pending records are left
        return None

    def _is_added(self, name: str, copy: DefinitionCopy) -> bool:
        """Return whether nothing is left to do. Raises TableMismatch for an index that cannot be added."""
        index = copy.definition.indexes.get(name)
        if index is None:
            self._declared(name, has_fences=copy.definition.stamp is not None)
            return False
        self._table.require_like(name, self._undropped(name, index))
        return index.state == "ready" and not needs_all_records(self._table, name, copy)

    def _declared(self, name: str, *, has_fences: bool) -> IndexDefinition:
        index = self._table.index(name)
        if index.needs_format_2 and not has_fences:
            raise TableMismatch(
                f"The index {name} has a path or casefold, and the table {self._table.name} has format 1.",
                hint="Call upgrade() on the table first.",
            )
        return replace(index, layout="local" if has_fences else "spread")

    def _undropped(self, name: str, index: IndexDefinition | None) -> IndexDefinition:
        if index is None or index.state not in ("building", "ready"):
            raise TableMismatch(
                f"The index {name} of the table {self._table.name} is being dropped.",
                hint=f"Call drop_index({name!r}) to finish that, and then add it again.",
            )
        return index

    async def _build(self, name: str, lease: AsyncTableLease) -> None:
        store = self._store
        table = self._table
        declared = table.index(name)
        if name not in (await read_copy(store, table)).definition.indexes and table.transform_mark(name, declared):
            # Before the index is stored, because from then on it refuses the puts that it would miss.
            async for mismatches, records in compare_records(store, table, name, declared, lease.renew):
                for _, record_id, _ in mismatches:
                    raise mismatch_error(table, name, record_id, records[record_id])
        index = await store.transact(self._start_adding, name)
        if index.state == "building":
            position = await store.get(self._keys.progress(name))
            resume_at = self._keys.prefix + (position or b"") + b"\0"
            duplicates: list[Duplicate] = []
            async for keys in record_steps(store, table, self._progress, resume_at):
                for found in await transact_in_parts(store, partial(self._fill, name, index), keys):
                    duplicates += found
                if len(duplicates) >= DUPLICATES_MAX:
                    break
                await lease.renew()
            if duplicates:
                raise duplicates_error(table, name, duplicates)
            if index.layout != "local" or not index.added:
                # A table of format 1 may hold stale entries, and so may one that has lost its definition.
                async for keys in entry_steps(store, table, self._progress, name):
                    await store.transact(check_entries, table, keys)
                    await lease.renew()
            await store.transact(self._finish_adding, name, index)
        while name in (copy := await read_copy(store, table)).definition.indexes:
            if await validate_index(store, table, name, copy, lease.renew):
                break

    async def _start_adding(self, tx: AsyncRawTransaction, name: str) -> IndexDefinition:
        """Return the stored index."""
        definition = await definition_in(tx, self._table)
        if definition is None:
            raise TableMismatch(
                f"The table {self._table.name} was dropped while the index {name} was added.",
                hint="Call add_index again.",
            )
        has_fences = definition.stamp is not None
        index = definition.indexes.get(name)
        if index is None:
            declared = self._declared(name, has_fences=has_fences)
            # Revisions start again if the table is dropped, which a frozen program would not notice.
            added = 1 + int.from_bytes(os.urandom(ADDED_BYTES)) if has_fences else definition.revision + 1
            index = replace(declared, state="building", added=added)
            await self._store_index(tx, name, index)
        self._table.require_like(name, self._undropped(name, index))
        return index

    async def _fill(
        self, name: str, index: IndexDefinition, tx: AsyncRawTransaction, keys: list[bytes]
    ) -> list[Duplicate]:
        """Write the entries of some records, and return the duplicates. From the first one on, the progress stays."""
        stored = self._undropped(name, await self._same_index(tx, name, index))
        if stored.state != "building":  # another call has finished it
            return []
        try:
            problems = await check_records(
                tx, self._table, {name: stored}, keys, repair=True, is_fatal=lambda fault: fault.spoils_index
            )
        except (InvalidRecord, KeyTooLarge) as error:
            error.detail["index"] = name
            raise
        duplicates = []
        for key in dict.fromkeys(problem.key for problem in problems if problem.kind == "duplicate"):
            record_id = key.removeprefix(self._keys.prefix)
            for entry in self._keys.entries_if_any({name: stored}, record_id, await tx.get(key)):
                if holder := await other_holder(tx, self._table, {name: stored}, entry, record_id):
                    duplicates.append(Duplicate(entry, holder, record_id))
        self._has_met_duplicate |= bool(duplicates)
        if not self._has_met_duplicate:
            tx.put(self._keys.progress(name), keys[-1].removeprefix(self._keys.prefix))
        return duplicates

    async def _finish_adding(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition) -> None:
        stored = self._undropped(name, await self._same_index(tx, name, index))
        if stored.state == "building":
            await self._store_index(tx, name, replace(stored, state="ready"))

    # Dropping an index

    async def drop_index(self, name: str) -> bool:
        check_name(name, "an index")
        copy = await read_copy(self._store, self._table)
        index = copy.definition.indexes.get(name)
        if index is None or not copy.version:
            return False
        await self._store.transact(self._start_dropping, name, index)
        async for keys in entry_steps(self._store, self._table, self._progress, name):
            if not await self._store.transact(self._delete_entries, name, index, keys):
                break
        await self._store.transact(self._finish_dropping, name, index)
        await read_copy(self._store, self._table)
        return True

    async def _start_dropping(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition) -> None:
        stored = await self._same_index(tx, name, index)
        if stored is not None and stored.state != "dropping":
            await self._store_index(tx, name, replace(stored, state="dropping"))

    async def _is_dropping(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition) -> bool:
        stored = await self._same_index(tx, name, index)
        return stored is not None and stored.state == "dropping"

    async def _delete_entries(
        self, tx: AsyncRawTransaction, name: str, index: IndexDefinition, keys: list[bytes]
    ) -> bool:
        is_dropping = await self._is_dropping(tx, name, index)
        if is_dropping:
            tx.delete(*[key for key in keys if self._keys.index_of(key) == name])
        return is_dropping

    async def _finish_dropping(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition) -> None:
        if await self._is_dropping(tx, name, index):
            await self._store_index(tx, name, None)

    # Changes of the definition

    async def _same_index(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition) -> IndexDefinition | None:
        """Return the stored state of an index, or None if it has been dropped."""
        stored = (await indexes_in(tx, self._table)).get(name)
        return stored if stored is not None and stored.added == index.added else None

    async def _store_index(self, tx: AsyncRawTransaction, name: str, index: IndexDefinition | None) -> None:
        """Requires that the transaction has found a definition."""
        definition = await definition_in(tx, self._table)
        assert definition is not None
        change_definition(tx, self._table, definition.with_index(name, index))
        tx.delete(self._keys.progress(name))

    # Dropping the table

    async def drop(self) -> int:
        """Delete each record with its entries, so that the indexes stay right if this is interrupted."""
        await self._refuse_drop_after_loss()
        await stored_copy(self._store, self._table)
        deleted = 0
        async for keys in record_steps(self._store, self._table, self._progress):
            deleted += sum(await transact_in_parts(self._store, self._delete_records, keys))
        progress_keys: list[bytes] = []
        async for keys in entry_steps(self._store, self._table, self._progress):
            await self._store.transact(self._delete_unused_entries, keys)
            progress_keys += filter(self._keys.is_progress, keys)
        if names := self._keys.named_migrations(progress_keys):
            log.warning("After the drop of the table %s, its migrations %s run again.", self._table.name, names)
        await self._refuse_drop_after_loss()  # one may have been accepted in the meantime
        await self._store.transact(self._delete_definition, progress_keys)
        await delete_unused_pending(self._store, self._table)
        await read_copy(self._store, self._table)
        return deleted

    async def _refuse_drop_after_loss(self) -> None:
        """Only its value tells a record from another key, so no delete could hide just the lost records."""
        if await self._store._has_loss(self._keys.entries[0], self._keys.records[1]):
            raise InvalidArgument(
                f"Cannot drop the table {self._table.name}: its shard has lost data that a restore may put back.",
                hint="First restore or forget that loss. `shardkv cluster status` shows how.",
            )

    async def _records_among(self, tx: AsyncRawTransaction, keys: list[bytes]) -> dict[bytes, bytes]:
        rows = await tx.get_many(self._table.records_among(keys))
        return {key: data for key, data in rows.items() if data and self._table.is_own(key, data)}

    async def _delete_records(self, tx: AsyncRawTransaction, keys: list[bytes]) -> int:
        own = await self._records_among(tx, keys)
        indexes = await indexes_in(tx, self._table)
        start = len(self._keys.prefix)
        limit = self._store._layers.key_bytes_max
        entries = [
            entry
            for key, data in own.items()
            for entry in self._keys.entries_if_any(indexes, key[start:], data)
            if len(entry) <= limit
        ]
        holders = await tx.get_many(entries)  # a unique entry may name another record
        tx.delete(*own, *[entry for entry, holder in holders.items() if self._keys.prefix + (holder or b"") in own])
        return len(own)

    async def _delete_unused_entries(self, tx: AsyncRawTransaction, keys: list[bytes]) -> None:
        tx.delete(*await unused_entries(tx, self._table, await indexes_in(tx, self._table), keys))

    async def _delete_definition(self, tx: AsyncRawTransaction, progress_keys: list[bytes]) -> None:
        """Records that were written in the meantime keep their definition."""
        keys = [key async for key in tx.scan(*self._keys.records, limit=FOREIGN_KEYS_MAX, keys_only=True)]
        if not await self._records_among(tx, keys):
            tx.delete(*progress_keys)
            if len(keys) < FOREIGN_KEYS_MAX:
                tx.delete(self._keys.definition, *all_fences(self._keys.prefix))
