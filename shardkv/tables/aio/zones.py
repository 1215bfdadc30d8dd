"""Warns once if times with and without a zone meet in a field of a key or an index.

A query for the wrong hours may find nothing, so its rows cannot tell. A client reads one stored key instead.

Invariant: this never fails a call, and adds nothing to what a transaction has read.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from shardkv.errors import AuthError, ShardKVError
from shardkv.layers.aio import AsyncRawStore
from shardkv.tables.aio.definitions import log
from shardkv.tables.schema import TableSchema
from shardkv.tables.zones import TimeField

SAMPLE_TIMEOUT_S = 1.0
"""The sample may need a shard that is unavailable, and that the call itself does not need."""


@dataclass
class _SeenZones:
    zones: set[bool]
    uses: int = 0
    needs_sample: bool = True


class _ZonesByField(dict[object, _SeenZones]):
    """What a store has queried, written and sampled."""


async def check_zones(
    store: AsyncRawStore, table: TableSchema[Any], keys: Iterable[bytes], *, is_write: bool = False
) -> None:
    """Compare the times in keys of records, index entries or bounds with the others of their fields."""
    if not table.time_fields:
        return
    keys = [*keys]
    known = store._layers.state(_ZonesByField)
    for field in table.time_fields:
        if field.name in table.mixed_fields or not (zones := field.zones_in(keys)):
            continue
        seen = known.get(field.id) or known.setdefault(field.id, _SeenZones(set()))
        if len(seen.zones) > 1:
            continue  # it has warned for another declaration of this table
        seen.zones |= zones
        is_exact_write = is_write and all(zones)  # it sorts correctly, and so is not worth a request
        if seen.needs_sample and len(seen.zones) == 1 and not is_exact_write:
            seen.uses += 1
            if seen.uses.bit_count() == 1:  # ever more rarely, while the samples find nothing
                await _sample(store, field, keys, seen)
        if len(seen.zones) > 1 and field.name not in table.mixed_fields:
            table.mixed_fields.add(field.name)
            log.warning(
                "Times with and without a zone meet in the field %s of the table %s. Those without one sort as if they "
                "were in UTC, so queries can miss records. Give all of them a zone, as datetime.now(UTC) does.",
                field.name,
                table.name,
            )


async def _sample(store: AsyncRawStore, field: TimeField, keys: list[bytes], seen: _SeenZones) -> None:
    start, stop = field.range_around(keys)
    options: Any = {"timeout": SAMPLE_TIMEOUT_S} if store._layers.takes_timeouts else {}
    try:
        stored = [key async for key in store.scan(start, stop, limit=1, keys_only=True, **options)]
    except ShardKVError as error:
        seen.needs_sample = not isinstance(error, AuthError)
        return
    seen.zones |= field.zones_in(stored)
    seen.needs_sample = not stored
