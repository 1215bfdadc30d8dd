"""Generated from logs/aio/generations.py by `python -m tests.make_client`: change that file."""

from contextlib import suppress

from shardkv.errors import ConditionFailed, ShardKVError, TransactionConflict
from shardkv.layers.contexts import StoreContext, bookkeeping
from shardkv.logs.blocking.protocols import LogClient
from shardkv.logs.format import FIRST_GENERATION, LogGeneration, LogKeys
from shardkv.wire.appends import is_blocked_end

REMEMBERED_LOGS_MAX = 100_000


class _LastSeen(dict[bytes, LogGeneration]):
    """The generations of a client's logs, unless they are the first."""


def last_seen(context: StoreContext, keys: LogKeys) -> LogGeneration:
    """Return the generation to try first. It makes no request."""
    return context.state(_LastSeen).get(keys.entries, FIRST_GENERATION)


def after_refusal(
    db: LogClient, keys: LogKeys, tried: LogGeneration, error: ShardKVError, timeout: float | None
) -> LogGeneration | None:
    """Return the generation in which to repeat an append. None: another generation is no remedy for this error."""
    is_blocked = is_blocked_end(error)
    is_conflict = isinstance(error, ConditionFailed | TransactionConflict)
    if not is_blocked and not (is_conflict and error.detail.get("key") in keys.conditions_of(tried)):
        return None
    found = _load(db, keys, timeout)
    # What blocks an empty generation is a manual split, and may well block the next one too.
    if is_blocked and found == tried and _has_entries(db, keys, tried, timeout):
        with suppress(ConditionFailed), bookkeeping():
            db.put(keys.generation(tried.number + 1), b"", if_absent=True, timeout=timeout)
        found = _load(db, keys, timeout)
    seen = db._layers.state(_LastSeen)
    if len(seen) >= REMEMBERED_LOGS_MAX:
        seen.clear()
    seen[keys.entries] = found
    return None if found == tried else found


def _load(db: LogClient, keys: LogKeys, timeout: float | None) -> LogGeneration:
    for key, _, version in db.scan(prefix=keys.generations, reverse=True, limit=1, with_version=True, timeout=timeout):
        return keys.generation_in(key, version)
    return FIRST_GENERATION


def _has_entries(db: LogClient, keys: LogKeys, generation: LogGeneration, timeout: float | None) -> bool:
    prefix = keys.prefix_of(generation)
    return bool(list(db.scan(prefix=prefix, reverse=True, limit=1, keys_only=True, timeout=timeout)))
