"""Finds the job that has taken a unique key, through a client or in a transaction."""

import logging

from shardkv.layers.aio import AsyncRawReader, AsyncRawStore
from shardkv.queues.arguments import UniqueWhile
from shardkv.queues.format import ID_LENGTH, QueueKeys

log = logging.getLogger("shardkv.queues")


async def has_unique_job(db: AsyncRawReader, keys: QueueKeys, id: bytes) -> bool:
    """Return whether a job with a separate payload still exists. Asking for a TTL does not load the payload."""
    return await db.ttl(keys.payloads + id) is not None


async def is_dead(db: AsyncRawReader, keys: QueueKeys, id: bytes) -> bool:
    return await db.ttl(keys.dead + id) is not None


async def holder_of(db: AsyncRawReader, keys: QueueKeys, row: bytes | None, scope: UniqueWhile) -> bytes | None:
    """Return the id of the job that the row of a unique key names, if it still holds the key."""
    if row is None:
        return None
    if scope == "exists":
        return row if await has_unique_job(db, keys, row) else None
    found = await db.get_many(keys.waiting_keys(row))
    return row[-ID_LENGTH:] if any(found.values()) else None


async def id_of(db: AsyncRawReader, keys: QueueKeys, unique: str) -> bytes | None:
    """Return the id of the job that holds a unique key in either way."""
    scopes: dict[bytes, UniqueWhile] = {keys.unique_key(unique, each): each for each in ("exists", "waiting")}
    for key, row in (await db.get_many(scopes)).items():
        if (id := await holder_of(db, keys, row, scopes[key])) is not None:
            return id
    return None


async def holder_for_put(
    reader: AsyncRawReader,
    db: AsyncRawStore,
    keys: QueueKeys,
    row: bytes | None,
    scope: UniqueWhile,
    *,
    may_load: bool = False,
) -> str | None:
    """Like `holder_of`, but warn if that job is a dead letter. `may_load`: load its payload, which saves a request."""
    if row is not None and scope == "exists" and may_load:
        found = await reader.get_many([keys.payloads + row, keys.dead + row])
        holder = None if found[keys.payloads + row] is None else row
        has_died = found[keys.dead + row] is not None
    else:
        holder = await holder_of(reader, keys, row, scope)
        has_died = holder is not None and scope == "exists" and await is_dead(db, keys, holder)
    if holder is None:
        return None
    if has_died:
        hint = "The job with this unique key is a dead letter. Retry or purge it, or put with unique_while='waiting'."
        log.warning("put_added_no_job queue=%r job=%s hint=%r", keys.name, holder.decode(), hint)
    return holder.decode()
