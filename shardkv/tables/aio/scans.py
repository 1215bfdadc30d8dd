"""`AsyncTableScan`: the iterator over the records of a query."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import islice, repeat
from operator import attrgetter

from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.layers.contexts import AttemptContext, LazyScan
from shardkv.tables.queries import BATCH_ROWS_MAX, FoundRecord, QueryBatch, TableQuery
from shardkv.tables.reports import OnInvalid

_id_of = attrgetter("record_id")
_outcome_of = attrgetter("outcome")


class AsyncTableScan[Record](AsyncIterator[Record], LazyScan):
    """Unlike a generator, it continues after an error, such as that for an invalid record.

    `reader`: returns the function that reads the next keys of a query, until one record is found. `first_rows`: how
    many it reads first. `source`: the store or transaction that it reads.

    Tasks or threads that share it get each record once.
    """

    def __init__(
        self,
        reader: Callable[[], Callable[[TableQuery, int], Awaitable[QueryBatch]]],
        query: TableQuery,
        *,
        first_rows: int,
        limit: int | None,
        on_invalid: OnInvalid | None,
        source: object = None,
    ) -> None:
        if on_invalid is not None and not callable(on_invalid):
            raise InvalidArgument(f"`on_invalid` must be a function, got {on_invalid!r:.40}.")
        self._reader = reader
        self._source = source
        self._turn = asyncio.Lock()
        self._rest: TableQuery | None = query
        self._rows = first_rows
        self._left = limit
        self._on_invalid = on_invalid
        self._found = deque[FoundRecord]()
        self._seen = set[bytes]() if query.can_repeat else None
        """The ids so far. A write can move a record to a later place in the index, whichever client makes it."""
        self._position = b""
        """The position of the last record that was returned."""
        self._first_position = b""

    async def __anext__(self) -> Record:
        while True:
            outcome = await self._take_in_turn()
            if not isinstance(outcome, InvalidRecord):
                return outcome
            if self._on_invalid is None:
                raise outcome
            self._on_invalid(outcome)

    async def _take_in_turn(self) -> Record | InvalidRecord:
        if self._found:  # only a thread can be interrupted while it takes a record  # asyncio only
            return self._take()  # asyncio only
        async with self._turn:
            if self._left != 0 and not self._found:
                await self._has_more()
            return self._take()

    def _take(self) -> Record | InvalidRecord:
        """Take the next of the records that were fetched, or end the scan."""
        if self._left == 0 or not self._found:
            raise StopAsyncIteration
        found = self._found.popleft()
        outcome: Record | InvalidRecord = found.outcome
        if self._on_invalid is None or not isinstance(outcome, InvalidRecord):  # a skipped record does not count
            self._position = found.position
            self._first_position = self._first_position or found.position
            if self._left is not None:
                self._left -= 1
        return outcome

    async def _take_all(self) -> list[Record]:
        """Return all remaining records, with no Python call for a valid one. Requires a limit, and a single caller."""
        records: list[Record] = []
        while self._left and await self._has_more():
            taken = [*islice(self._found, self._left)]
            outcomes = [*map(_outcome_of, taken)]
            if any(map(isinstance, outcomes, repeat(InvalidRecord))):
                return records + [record async for record in self]
            records += outcomes
            self._found = deque(islice(self._found, len(taken), None))
            self._left -= len(taken)
            self._position = taken[-1].position
            self._first_position = self._first_position or taken[0].position
        return records

    def _will_read(self, context: AttemptContext) -> bool:
        has_enough = self._left is not None and self._left <= len(self._found)
        return getattr(self._source, "_layers", None) is context and self._rest is not None and not has_enough

    async def aclose(self) -> None:
        """End the scan, as for a generator."""
        self._left = 0

    async def _has_more(self) -> bool:
        """Return whether another record follows, valid or not, and whatever the limit."""
        read = None
        while not self._found and self._rest is not None:
            read = read or self._reader()
            batch, self._rest = await read(self._rest, min(self._rows, BATCH_ROWS_MAX))
            self._rows = min(4 * self._rows, BATCH_ROWS_MAX)  # many records may have expired
            self._found += batch if self._seen is None else _unseen(batch, self._seen)
        return bool(self._found)


def _unseen(batch: list[FoundRecord], seen: set[bytes]) -> list[FoundRecord]:
    """Return the first occurrence of each record whose id is not in `seen`, and add the ids to it."""
    ids = {*map(_id_of, batch)}
    if len(ids) < len(batch) or not ids.isdisjoint(seen):
        first: dict[bytes, FoundRecord] = {}
        for found in batch:
            first.setdefault(found.record_id, found)
        batch = [found for found in first.values() if found.record_id not in seen]
    seen |= ids
    return batch
