"""`AsyncTableScan`: the iterator over the records of a query."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable

from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.tables.queries import BATCH_ROWS_MAX, FoundRecord, QueryBatch, TableQuery
from shardkv.tables.records import Record
from shardkv.tables.reports import OnInvalid


class AsyncTableScan(AsyncIterator[Record]):
    """Unlike a generator, it continues after an error, such as that for an invalid record.

    `read`: reads the next keys of a query. `first_rows`: how many it reads first.
    """

    def __init__(
        self,
        read: Callable[[TableQuery, int], Awaitable[QueryBatch]],
        query: TableQuery,
        *,
        first_rows: int,
        limit: int | None,
        on_invalid: OnInvalid | None,
    ) -> None:
        if on_invalid is not None and not callable(on_invalid):
            raise InvalidArgument(f"`on_invalid` must be a function, got {on_invalid!r:.40}.")
        self._read = read
        self._rest: TableQuery | None = query
        self._rows = first_rows
        self._left = limit
        self._on_invalid = on_invalid
        self._found = deque[FoundRecord]()
        self._seen = set[bytes]() if query.can_repeat else None
        """The ids so far. A write can move a record to a later place in the index, whichever client makes it."""
        self._position = b""
        """That of the last record that was returned."""
        self._first_position = b""

    async def __anext__(self) -> Record:
        while self._left != 0 and (self._found or await self._has_more()):
            found = self._found.popleft()
            if isinstance(found.outcome, InvalidRecord) and self._on_invalid is not None:
                self._on_invalid(found.outcome)
                continue
            self._position = found.position
            self._first_position = self._first_position or found.position
            if self._left is not None:
                self._left -= 1
            if isinstance(found.outcome, InvalidRecord):
                raise found.outcome
            record: Record = found.outcome
            return record
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the scan, as for a generator."""
        self._left = 0

    async def _has_more(self) -> bool:
        """Return whether another record follows, valid or not, and whatever the limit."""
        while not self._found and self._rest is not None:
            batch, self._rest = await self._read(self._rest, min(self._rows, BATCH_ROWS_MAX))
            self._rows = min(4 * self._rows, BATCH_ROWS_MAX)  # many records may have expired
            for found in batch:
                if self._seen is None or found.record_id not in self._seen:
                    self._found.append(found)
                if self._seen is not None:
                    self._seen.add(found.record_id)
        return bool(self._found)
