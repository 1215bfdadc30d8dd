"""Finds the generation of a log in which an append succeeds, and starts a new one where that is needed.

A client first tries the generation that it remembers, so the usual append takes one request.
"""

from contextlib import suppress

from shardkv.errors import ConditionFailed, ShardKVError, TransactionConflict
from shardkv.layers.contexts import StoreContext, bookkeeping
from shardkv.logs.aio.protocols import AsyncLogClient
from shardkv.logs.format import FIRST_GENERATION, LogGeneration, LogKeys
from shardkv.wire.appends import is_blocked_end

REMEMBERED_LOGS_MAX = 100_000


class _LastSeen(dict[bytes, LogGeneration]):
    """The generations of a client's logs, unless they are the first."""


def last_seen(context: StoreContext, keys: LogKeys) -> LogGeneration:
    """Return the generation to try first. It makes no request."""
    return context.state(_LastSeen).get(keys.entries, FIRST_GENERATION)


async def after_refusal(
    db: AsyncLogClient, keys: LogKeys, tried: LogGeneration, error: ShardKVError, timeout: float | None
) -> LogGeneration | None:
    """Return the generation in which to repeat an append. None: another generation is no remedy for this error."""
    is_blocked = is_blocked_end(error)
    is_conflict = isinstance(error, ConditionFailed | TransactionConflict)
    if not is_blocked and not (is_conflict and error.detail.get("key") in keys.conditions_of(tried)):
        return None
    found = await _load(db, keys, timeout)
    # What blocks an empty generation is a manual split, and may well block the next one too.
    if is_blocked and found == tried and await _has_entries(db, keys, tried, timeout):
        with suppress(ConditionFailed), bookkeeping():
            await db.put(keys.generation(tried.number + 1), b"", if_absent=True, timeout=timeout)
        found = await _load(db, keys, timeout)
    seen = db._layers.state(_LastSeen)
    if len(seen) >= REMEMBERED_LOGS_MAX:
        seen.clear()
    seen[keys.entries] = found
    return None if found == tried else found


async def _load(db: AsyncLogClient, keys: LogKeys, timeout: float | None) -> LogGeneration:
    async for key, _, version in db.scan(
        prefix=keys.generations, reverse=True, limit=1, with_version=True, timeout=timeout
    ):
        return keys.generation_in(key, version)
    return FIRST_GENERATION


async def _has_entries(db: AsyncLogClient, keys: LogKeys, generation: LogGeneration, timeout: float | None) -> bool:
    prefix = keys.prefix_of(generation)
    return bool([key async for key in db.scan(prefix=prefix, reverse=True, limit=1, keys_only=True, timeout=timeout)])
