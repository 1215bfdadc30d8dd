"""Keeps times with and without a zone apart in each field of a key or an index (TABLES.md: zones).

Every write is checked, so one stored time shows the kind of all. A query for the wrong hours may find nothing, so a
client searches for such a time, until it has seen or written the kind that it uses. If that search fails, so does
the call.

Invariant: this adds nothing to what a transaction has read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from shardkv.errors import AuthError
from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.schema import TableSchema
from shardkv.tables.time_zones import TimeField

SEARCH_KEYS = 1000
"""In one read."""

type TimeUse = Literal["query", "lookup", "write", "migration"]


@dataclass
class _StoredZones:
    zones: frozenset[bool] = frozenset()
    """Whether the times of the last search had a zone; if it found none, those of the write that followed."""
    searched: asyncio.Future[None] | None = None  # asyncio only


class _ZonesByField(dict[object, _StoredZones]):
    """What a store has found."""


async def check_zones(
    store: AsyncRawStore, table: TableSchema[Any], keys: Iterable[bytes], use: TimeUse, found: Sequence[bytes] = ()
) -> None:
    """Compare the times in keys of records, index entries or bounds with the stored ones. Raises InvalidArgument.

    `found`: stored keys that the caller has read.
    """
    if not table.time_fields:
        return
    keys = [*keys]
    known = store._layers.state(_ZonesByField)
    for field in table.time_fields:
        if not (given := field.zones_in(keys)):
            continue
        stored = known.get(field.id) or known.setdefault(field.id, _StoredZones())
        if use == "migration" and given == {True}:  # the remedy
            stored.zones = frozenset()
            continue
        if not _agree(given, stored.zones, use):
            ranges = field.ranges_around(keys)
            if use == "query" or (use == "lookup" and field.is_index):  # no other time can change the result
                del ranges[1:]
            search = partial(_search, store, field, ranges, stored)
            search = partial(_shared, stored, search, partial(_agree, given, use=use))  # asyncio only
            await search()
        if not _agree(given, zones := stored.zones | field.zones_in(found) or given, use):
            raise field.mismatch(table.name, given, zones)
        if use == "write" and not stored.zones:  # if times are cleared again, each write would search the whole index
            stored.zones = frozenset(given)


def _agree(given: set[bool], stored: frozenset[bool] | set[bool], use: TimeUse) -> bool:
    """A field that has both kinds takes only new times with a zone, and answers no query."""
    return len(given) == 1 and (given == stored or (use == "write" and given == {True} and True in stored))


async def _shared(  # asyncio only
    stored: _StoredZones,  # asyncio only
    search: Callable[[], Awaitable[None]],  # asyncio only
    suffices: Callable[[frozenset[bool]], bool],  # asyncio only
) -> None:  # asyncio only
    """Wait for a search that is in progress, so that a burst of first calls needs only one."""  # asyncio only
    loop, other = asyncio.get_running_loop(), stored.searched  # asyncio only
    if other is not None and not other.done() and other.get_loop() is loop:  # asyncio only
        await asyncio.shield(other)  # asyncio only
    if not suffices(stored.zones):  # asyncio only
        searched = stored.searched = loop.create_future()  # asyncio only
        try:  # asyncio only
            await search()  # asyncio only
        finally:  # asyncio only
            searched.set_result(None)  # asyncio only


async def _search(
    store: AsyncRawStore, field: TimeField, ranges: list[tuple[bytes, bytes]], stored: _StoredZones
) -> None:
    """Find the kinds at both ends of the first range that has a time. They differ after most mixes of old releases."""
    zones = set[bool]()
    with suppress(AuthError):  # the grant of a tenant ends before the wider ranges
        for start, stop in ranges:
            while not zones and start < stop:
                keys = [key async for key in store.scan(start, stop, limit=SEARCH_KEYS, keys_only=True)]
                zones = field.zones_in(keys)
                start = field.next_candidate(keys[-1]) if len(keys) == SEARCH_KEYS else stop
            if zones and start < stop:
                last = store.scan(start, stop, limit=SEARCH_KEYS, keys_only=True, reverse=True)
                zones |= field.zones_in([key async for key in last])
            if zones:
                break
    stored.zones = frozenset(zones)
