"""Generated from tables/aio/entries.py by `python -m tests.make_client`: change that file."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import compress
from typing import Any, NamedTuple, cast

from shardkv.errors import AuthError
from shardkv.layers.blocking import RawClient, RawReader, RawStore
from shardkv.tables.blocking.definitions import DefinitionCopy, guard_beside, read_copy
from shardkv.tables.fences import fences_for
from shardkv.tables.queries import TableQuery
from shardkv.tables.schema import TableSchema
from shardkv.wire.messages import Follow


class IndexRows(NamedTuple):
    """Positions in an index, and the id and the JSON of the record that each entry names."""

    positions: list[bytes]
    record_ids: list[bytes]
    values: list[bytes]


class _Unfollowed(set[str]):
    """The tables of which a client may read only some records. A scan with targets needs the right to all."""


def rows_of(reader: RawReader, query: TableQuery, count: int) -> list[tuple[bytes, bytes]]:
    """Return the first keys of a query, with their values."""
    if query.is_empty:
        return []
    return list(reader.scan(query.start, query.stop, limit=count, reverse=query.reverse))


class TableEntries:
    """The index `name`, as a client, an engine or a transaction reads it."""

    def __init__(self, table: TableSchema[Any], name: str, reader: RawReader, store: RawStore) -> None:
        self._table = table
        self._name = name
        self._reader = reader
        self._store = store

    def read(self, copy: DefinitionCopy, query: TableQuery, count: int) -> tuple[IndexRows | None, TableQuery | None]:
        """Read up to `count` entries. Returns what `with_records` does, and the rest of the query, if any."""
        can_follow = self._can_follow(copy) and not query.is_empty
        if can_follow:
            with suppress(AuthError):
                return self._follow(copy, query, count)
        entries = rows_of(self._reader, query, count)
        rows = self.with_records(copy, entries, query.start)
        if can_follow:
            self._store._layers.state(_Unfollowed).add(self._table.name)
        index = copy.definition.indexes[self._name]
        return rows, query.after(index.position_of(entries[-1][0])) if len(entries) == count else None

    def _can_follow(self, copy: DefinitionCopy) -> bool:
        """Return whether the nodes that have the entries can add their records, and check a fence."""
        context = self._store._layers
        stored = copy.definition
        return (
            context.can_follow
            and self._reader is self._store  # a transaction must note each read
            and stored.stamp is not None
            and stored.is_beside_records(stored.indexes[self._name])
            and self._table.name not in context.state(_Unfollowed)
        )

    def _follow(
        self, copy: DefinitionCopy, query: TableQuery, count: int
    ) -> tuple[IndexRows | None, TableQuery | None]:
        """Like `read`, usually with one request."""
        index = copy.definition.indexes[self._name]
        prefix = self._table.keys.prefix
        follow = Follow(prefix, fences_for(prefix, query.start, query.stop), (copy.definition.stamp or "").encode())
        client = cast(RawClient, self._store)
        page = client._follow(query.start, query.stop, follow, limit=count, reverse=query.reverse)
        record_ids = page.values or []
        positions = index.positions_of(page.keys)
        rest = None
        if page.frontier is not None:
            rest = query.after(positions[-1]) if positions else query.from_frontier(page.frontier)
        if page.targets is None or len({*positions}) < len(positions):
            return self.with_records(copy, zip(page.keys, record_ids, strict=True), query.start), rest
        values = page.targets
        if None in values:
            keys = [prefix + record_id for record_id in record_ids]
            stored = client.get_many([key for key, value in zip(keys, values, strict=True) if value is None])
            values = [*map(stored.get, keys, values, strict=False)]
        return _existing(positions, record_ids, values), rest

    def with_records(
        self, copy: DefinitionCopy, entries: Iterable[tuple[bytes, bytes]], start: bytes
    ) -> IndexRows | None:
        """Read the records of entries that were just read from `start` on. None: the indexes differ from `copy`."""
        index = copy.definition.indexes[self._name]
        prefix = self._table.keys.prefix
        holders = {index.position_of(entry): holder for entry, holder in entries}  # an upgrade has two for each
        keys = [prefix + holder for holder in holders.values()]
        guard, value = guard_beside(self._store, self._table, copy, keys[0] if keys else start)
        stored = self._reader.get_many([*keys, guard] if copy.version else keys)
        if stored.get(guard) != value and (read_copy(self._store, self._table)).data != copy.data:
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
