"""Reads the entries of an index together with their records, and a guard (TABLES.md: fenced-read).

Invariant: the guard is read after the entries. If it is unchanged, the index was complete all along.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Any, NamedTuple, cast

from shardkv.errors import AuthError
from shardkv.layers.aio import AsyncRawClient, AsyncRawReader, AsyncRawStore
from shardkv.tables.aio.definitions import DefinitionCopy, guard_beside, read_copy
from shardkv.tables.fences import fences_for
from shardkv.tables.queries import TableQuery
from shardkv.tables.schema import TableSchema
from shardkv.wire.messages import Follow, Page


class IndexRows(NamedTuple):
    """Positions in an index, and the id and the JSON of the record that each entry names."""

    positions: list[bytes]
    record_ids: list[bytes]
    values: list[bytes]


class _Unfollowed(set[str]):
    """The tables of which a client may read only some records. A scan with targets needs the right to all."""


async def rows_of(reader: AsyncRawReader, query: TableQuery, count: int) -> list[tuple[bytes, bytes]]:
    """Return the first keys of a query, with their values."""
    if query.is_empty:
        return []
    return [row async for row in reader.scan(query.start, query.stop, limit=count, reverse=query.reverse)]


class AsyncTableEntries:
    """The index `name`, as a client, an engine or a transaction reads it."""

    def __init__(self, table: TableSchema[Any], name: str, reader: AsyncRawReader, store: AsyncRawStore) -> None:
        self._table = table
        self._name = name
        self._reader = reader
        self._store = store

    async def read(
        self, copy: DefinitionCopy, query: TableQuery, count: int
    ) -> tuple[IndexRows | None, TableQuery | None]:
        """Read up to `count` entries. Returns what `with_records` does, and the rest of the query, if any."""
        stored = copy.definition
        index = stored.indexes[self._name]
        is_near = stored.is_beside_records(index) or self._store._layers.is_range()
        page = await self.follow(copy, query, count) if is_near else None
        if page is None:
            entries = await rows_of(self._reader, query, count)
            rows = await self.with_records(copy, entries, query.start)
            return rows, query.after(index.position_of(entries[-1][0])) if len(entries) == count else None
        rest = None
        if page.frontier is not None:
            rest = query.after(index.position_of(page.keys[-1])) if page.keys else query.from_frontier(page.frontier)
        return await self.rows_in(copy, page, query.start), rest

    async def follow(self, copy: DefinitionCopy, query: TableQuery, count: int) -> Page | None:
        """Read up to `count` entries, to which their nodes add the records that they have. None: that is impossible."""
        context, table, stamp = self._store._layers, self._table, copy.definition.stamp
        is_in_transaction = self._reader is not self._store  # which must note each read
        if not context.can_follow or is_in_transaction or stamp is None or query.is_empty:
            return None
        unfollowed = context.state(_Unfollowed)
        if table.name in unfollowed:
            return None
        if context.is_range():
            guards = [guard_beside(self._store, table, copy, query.start)[0]]
        else:
            guards = fences_for(table.keys.prefix, query.start, query.stop)
        follow, client = Follow(table.keys.prefix, guards, stamp.encode()), cast(AsyncRawClient, self._store)
        try:
            return await client._follow(query.start, query.stop, follow, limit=count, reverse=query.reverse)
        except AuthError:
            unfollowed.add(table.name)
            return None

    async def rows_in(self, copy: DefinitionCopy, page: Page, start: bytes) -> IndexRows | None:
        """Do what `with_records` does for the result of `follow`. It reads only what the nodes have left out."""
        record_ids, values = page.values or [], page.targets
        positions = copy.definition.indexes[self._name].positions_of(page.keys)
        if values is None or len({*positions}) < len(positions):
            return await self.with_records(copy, zip(page.keys, record_ids, strict=True), start)
        if None in values:
            keys = [*map(self._table.keys.prefix.__add__, record_ids)]
            stored = await self._store.get_many([key for key, value in zip(keys, values, strict=True) if value is None])
            values = [*map(stored.get, keys, values, strict=False)]
        return _existing(positions, record_ids, values)

    async def with_records(
        self, copy: DefinitionCopy, entries: Iterable[tuple[bytes, bytes]], start: bytes
    ) -> IndexRows | None:
        """Read the records of entries that were just read from `start` on. None: the indexes differ from `copy`."""
        index = copy.definition.indexes[self._name]
        prefix = self._table.keys.prefix
        holders = {index.position_of(entry): holder for entry, holder in entries}  # an upgrade has two for each
        keys = [prefix + holder for holder in holders.values()]
        guard, value = guard_beside(self._store, self._table, copy, keys[0] if keys else start)
        stored = await self._reader.get_many([*keys, guard] if copy.version else keys)
        if stored.get(guard) != value and (await read_copy(self._store, self._table)).data != copy.data:
            return None
        return _existing([*holders], [*holders.values()], [*map(stored.__getitem__, keys)])


def _existing(positions: list[bytes], record_ids: list[bytes], values: list[bytes | None]) -> IndexRows:
    """Leave out the entries whose records do not exist."""
    if None not in values:
        return IndexRows(positions, record_ids, cast(list[bytes], values))
    mask = [value is not None for value in values]
    return IndexRows(
        [*compress(positions, mask)], [*compress(record_ids, mask)], [value for value in values if value is not None]
    )
