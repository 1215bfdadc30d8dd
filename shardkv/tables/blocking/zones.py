"""Generated from tables/aio/zones.py by `python -m tests.make_client`: change that file."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from shardkv.errors import AuthError, ShardKVError
from shardkv.layers.blocking import RawStore
from shardkv.tables.schema import TableSchema
from shardkv.tables.zones import TimeField

SAMPLE_KEYS = 20
"""At each end of a range."""
SAMPLE_TIMEOUT_S = 1.0
"""For a lookup or a write. The sample may need a shard that is unavailable, and that the call itself does not need."""

type TimeUse = Literal["query", "lookup", "write", "migration"]


@dataclass
class _StoredZones:
    zones: frozenset[bool] = frozenset()
    """Whether the times of the last sample had a zone."""
    misses: int = 0
    """The samples of lookups and writes that have failed or were skipped, in a row."""


class _ZonesByField(dict[object, _StoredZones]):
    """What a store has sampled."""


def check_zones(
    store: RawStore, table: TableSchema[Any], keys: Iterable[bytes], use: TimeUse, found: Sequence[bytes] = ()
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
            if use == "query":
                with suppress(AuthError):  # its grant may cover only some of the times
                    stored.zones = _sample(store, field, field.ranges_around(keys)[:1], {})
            else:
                sample = partial(_try_sample, store, field, keys, stored)
                sample()
        if not _agree(given, zones := stored.zones | field.zones_in(found) or given, use):
            raise field.mismatch(table.name, given, zones)


def _agree(given: set[bool], stored: frozenset[bool] | set[bool], use: TimeUse) -> bool:
    """A field that has both kinds takes only new times with a zone, and answers no query."""
    return len(given) == 1 and (given == stored or (use == "write" and given == {True} and True in stored))


def _try_sample(store: RawStore, field: TimeField, keys: list[bytes], stored: _StoredZones) -> None:
    if stored.misses.bit_count() > 1:  # ever more rarely, while the samples fail
        stored.misses += 1
        return
    options = {"timeout": SAMPLE_TIMEOUT_S} if store._layers.takes_timeouts else {}
    try:
        stored.zones, stored.misses = _sample(store, field, field.ranges_around(keys), options), 0
    except ShardKVError:
        stored.misses += 1


def _sample(
    store: RawStore, field: TimeField, ranges: list[tuple[bytes, bytes]], options: dict[str, Any]
) -> frozenset[bool]:
    """Return whether the times at both ends of a range have a zone. It takes the first range that has any."""
    for start, stop in ranges:
        keys = list(store.scan(start, stop, limit=SAMPLE_KEYS, keys_only=True, **options))
        if len(keys) == SAMPLE_KEYS:
            last = store.scan(start, stop, limit=SAMPLE_KEYS, keys_only=True, reverse=True, **options)
            keys += list(last)
        if zones := field.zones_in(keys):
            return frozenset(zones)
    return frozenset()
