"""What `db.table` and `tx.table` return. `python -m tests.make_client` generates the blocking classes from this file.

Defines what each method takes and returns.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, Any, Generic, cast

from shardkv.errors import InvalidArgument
from shardkv.layers.aio import AsyncRawClient, AsyncRawReader, AsyncRawStore, AsyncRawTransaction
from shardkv.layers.coroutines import must_be_awaited
from shardkv.tables.aio.definitions import copy_in, current_copy, read_copy
from shardkv.tables.aio.upkeep import AsyncTableUpkeep
from shardkv.tables.aio.writes import delete_record, plan_put, put_records
from shardkv.tables.keys import KeyPart
from shardkv.tables.queries import TablePage, TableQuery, plan_query
from shardkv.tables.records import Record
from shardkv.tables.reports import OnProgress, TableReport
from shardkv.tables.table import Table, schema_of
from shardkv.units import Ttl
from shardkv.wire.checks import check_limit

if TYPE_CHECKING:
    from shardkv.client.aio.opening import Opening
    from shardkv.client.aio.watch import AsyncWatch

FIRST_BATCH_ROWS = 100
"""Of a scan without a limit. The program may stop early, and in a transaction every fetched row counts as read."""
BATCH_ROWS_MAX = 1000


class AsyncTableReader(Generic[Record]):
    """The records of a table, in the order of its key or of an index."""

    def __init__(
        self, table: Table[Record], reader: AsyncRawReader, store: AsyncRawStore, index: str | None = None
    ) -> None:
        self._declaration = table
        self._table = schema_of(table)
        self._reader = reader
        self._store = store
        self._index = index

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._table.name}{f', index {self._index}' if self._index else ''}>"

    def scan(
        self,
        *values: KeyPart,
        start: KeyPart = None,
        stop: KeyPart = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterator[Record]:
        """Iterate over the records that have `values` in the leading fields, in the order of the remaining fields.

        `start`, `stop`: only records whose next field is in [start, stop), and is not None. `reverse`: start with the
        last record. `limit`: at most this many records.
        """
        query = plan_query(self._table, self._index, values, start, stop, reverse=reverse)
        return self._records(query, check_limit(limit))

    async def page(
        self,
        *values: KeyPart,
        start: KeyPart = None,
        stop: KeyPart = None,
        reverse: bool = False,
        limit: int = 20,
        after: str | None = None,
    ) -> TablePage[Record]:
        """Return the first `limit` records of `scan` that follow the token `after`, and the token for the next page.

        `after` may come from a browser: it never leads outside the query that the other arguments give. Raises
        InvalidArgument if it is damaged, or belongs to other `values`, another direction, index or table.
        """
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidArgument(f"The limit of a page must be an integer >= 1, got {limit!r:.40}.")
        query = plan_query(self._table, self._index, values, start, stop, reverse=reverse)
        rest: TableQuery | None = query.after_token(after)
        rows: list[tuple[bytes, Record]] = []
        count = limit + 1  # one more shows whether there is a next page
        while rest is not None and len(rows) <= limit:
            batch, rest = await self._batch(rest, count)
            rows += batch
            count = max(limit + 1 - len(rows), min(4 * count, BATCH_ROWS_MAX))  # many records may have expired
        token = query.token(rows[limit - 1][0]) if len(rows) > limit else None
        return TablePage([record for _, record in rows[:limit]], token)

    async def _records(self, query: TableQuery | None, limit: int | None) -> AsyncIterator[Record]:
        count = limit or FIRST_BATCH_ROWS
        while query is not None and limit != 0:
            rows, query = await self._batch(query, count)
            for _, record in rows[:limit]:
                yield record
            limit = None if limit is None else max(0, limit - len(rows))
            count = min(4 * count, BATCH_ROWS_MAX)

    async def _batch(self, query: TableQuery, count: int) -> tuple[list[tuple[bytes, Record]], TableQuery | None]:
        """Read up to `count` keys. Returns those that have a matching record, and the rest of the query, if any."""
        await self._require_readable()
        if query.is_empty:
            return [], None
        count = min(count, BATCH_ROWS_MAX)
        rows = [row async for row in self._reader.scan(query.start, query.stop, limit=count, reverse=query.reverse)]
        rest = query.after(rows[-1][0]) if len(rows) == count else None
        if self._index is None:
            return [(key, self._table.codec.decode(data, key)) for key, data in rows], rest
        return await self._named_by(self._index, rows), rest

    async def _named_by(self, index: str, entries: list[tuple[bytes, bytes]]) -> list[tuple[bytes, Record]]:
        """Return each entry with its record, unless that has changed or expired since."""
        table, prefix = self._table, self._table.keys.prefix
        stored = await self._reader.get_many([prefix + record_id for _, record_id in entries])
        rows = []
        for entry, record_id in entries:
            key = prefix + record_id
            if (data := stored[key]) is not None:
                record = table.codec.decode(data, key)
                if table.entry_of(index, record, record_id) == entry:
                    rows.append((entry, record))
        return rows

    async def _require_readable(self) -> None:
        if self._index is None:  # the key of a table never changes, so any copy will do
            copy = copy_in(self._store, self._table)
            if copy is None or self._table not in copy.accepted or not copy.version:
                await current_copy(self._store, self._table)
            return
        copy = await current_copy(self._store, self._table)
        try:
            self._table.require_ready(self._index, copy.definition)
        except InvalidArgument:  # another program may just have finished it
            self._table.require_ready(self._index, (await read_copy(self._store, self._table)).definition)


class AsyncTableIndex(AsyncTableReader[Record]):
    """The records of a table in the order of an index; those with equal values in the order of their keys."""

    async def get(self, *values: KeyPart) -> Record | None:
        """Return the record that has these values in a unique index, or None."""
        name, table = self._index or "", self._table
        if not table.index(name).unique or len(values) != len(table.index_names[name]) or None in values:
            raise InvalidArgument(
                f"get needs a unique index, and a value other than None for each field; {name} has the fields "
                f"({', '.join(table.index_names[name])}).",
                hint="Use scan or page for a query that several records can match.",
            )
        entry = plan_query(table, name, values, None, None, reverse=False).prefix
        await self._require_readable()
        tried = None
        while (record_id := await self._reader.get(entry)) not in (None, tried):  # the values may move between records
            for _, record in await self._named_by(name, [(entry, record_id or b"")]):
                return record
            tried = record_id
        return None


class AsyncTableRecords(AsyncTableReader[Record]):
    """The reads of a table."""

    async def get(self, *key: KeyPart) -> Record | None:
        """Return the record with these values in the fields of its key, or None."""
        table = self._table
        packed = table.keys.prefix + table.id(key)
        await self._require_readable()
        data = await self._reader.get(packed)
        return None if data is None else table.codec.decode(data, packed)

    def index(self, name: str) -> AsyncTableIndex[Record]:
        """Return an index that the `Table` declares. Its reads raise InvalidArgument until it has been added."""
        self._table.index(name)
        return AsyncTableIndex(self._declaration, self._reader, self._store, name)


class AsyncTransactionTable(AsyncTableRecords[Record]):
    """A table in a transaction. Its reads see the transaction's writes.

    A put or delete reads first, so with asyncio it must be awaited, unlike `tx.put`.
    """

    _accessor = "table"

    def __init__(self, table: Table[Record], tx: AsyncRawTransaction) -> None:
        super().__init__(table, tx, tx._store)
        self._tx = tx

    @must_be_awaited  # asyncio only
    async def put(
        self, record: Record, *, ttl: Ttl | None = None, keep_ttl: bool = False, if_absent: bool = False
    ) -> None:
        """Store a record and its index entries at the commit. Takes and raises what `put` of a client's table does."""
        put = plan_put(self._table, record, ttl, keep_ttl=keep_ttl, if_absent=if_absent)
        await put_records(self._tx, self._table, [put])

    @must_be_awaited  # asyncio only
    async def delete(self, *key: KeyPart) -> bool:
        """Delete a record and its index entries at the commit; return whether it exists."""
        return await delete_record(self._tx, self._table, self._table.id(key))


class AsyncTableStore(AsyncTableRecords[Record]):
    """A table of a client or an engine. Each write is one transaction."""

    def __init__(self, table: Table[Record], store: AsyncRawStore) -> None:
        super().__init__(table, store, store)

    async def put(
        self, record: Record, *, ttl: Ttl | None = None, keep_ttl: bool = False, if_absent: bool = False
    ) -> None:
        """Store a record, in place of the one with the same key, and update the indexes.

        `ttl`: expire the record and its index entries after this many seconds; by default it never expires, even if it
        had a TTL before. `keep_ttl`: keep its expiry. `if_absent`: raise ConditionFailed if the record exists.

        Raises InvalidArgument for a field with a wrong value, and UniqueViolation. Nothing was written then.
        """
        put = plan_put(self._table, record, ttl, keep_ttl=keep_ttl, if_absent=if_absent)
        await self._store.transact(put_records, self._table, [put])

    async def put_many(self, records: Iterable[Record], *, ttl: Ttl | None = None) -> None:
        """Store all records or none. They and their index entries must fit into one transaction of 10,000 keys."""
        if isinstance(records, self._table.record_type) or not isinstance(records, Iterable):
            raise InvalidArgument(f"Expected a list of records, got one {type(records).__name__}.")
        puts = [plan_put(self._table, record, ttl) for record in records]
        await self._store.transact(put_records, self._table, puts)

    async def delete(self, *key: KeyPart) -> bool:
        """Delete a record and its index entries; return whether it existed."""
        return await self._store.transact(delete_record, self._table, self._table.id(key))

    async def add_index(self, name: str, *, progress: OnProgress | None = None, wait: Ttl | None = None) -> None:
        """Build an index that the `Table` declares, while other programs write. Returns at once if it is ready.

        `progress`: called with a `TableProgress` after each step. `wait`: the seconds in which all programs learn of
        the index; by default 10, and 0 on an engine. After an interruption, call it again to resume.

        Raises UniqueViolation or InvalidArgument for a record that does not fit into the index.
        """
        await AsyncTableUpkeep(self._store, self._table, progress).add_index(name, wait)

    async def drop_index(self, name: str, *, progress: OnProgress | None = None, wait: Ttl | None = None) -> bool:
        """Delete a stored index, declared or not, and return whether it existed. It waits twice; see `add_index`."""
        return await AsyncTableUpkeep(self._store, self._table, progress).drop_index(name, wait)

    async def verify(self, *, repair: bool = False, progress: OnProgress | None = None) -> TableReport:
        """Compare the indexes with the records, while other programs write.

        `repair`: write missing entries and delete wrong ones. Records are never changed.
        """
        return await AsyncTableUpkeep(self._store, self._table, progress).verify(repair=repair)


class AsyncTableClient(AsyncTableStore[Record]):
    """A table of a client."""

    def watch(
        self,
        *values: KeyPart,
        initial: bool = False,
        cursor: str | None = None,
        keep: Ttl | None = None,
        timeout: float | None = None,
    ) -> Opening[AsyncWatch[tuple[Any, ...], Record]]:
        """Watch the records that have `values` in the leading fields of their key; by default all.

        The `key` of an event is the tuple of the key fields, and the `value` of a put is the record. The other
        arguments are those of the client's `watch`. A `cursor` of other records raises InvalidArgument.
        """
        table = self._table
        query = plan_query(table, None, values, None, None, reverse=False)
        client = cast(AsyncRawClient, self._store)._decoding(table.decode_key, table.codec.decode)
        options: dict[str, Any] = {} if keep is None else {"keep": keep}
        watch = client.watch(
            start=query.start, stop=query.stop, initial=initial, cursor=cursor, timeout=timeout, **options
        )
        return cast("Opening[AsyncWatch[tuple[Any, ...], Record]]", watch)
