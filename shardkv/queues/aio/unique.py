"""Finds the job that has taken a unique key, through a client or in a transaction."""

from shardkv.layers.aio import AsyncRawReader
from shardkv.queues.arguments import UniqueWhile
from shardkv.queues.format import ID_LENGTH, QueueKeys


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
    db: AsyncRawReader, keys: QueueKeys, row: bytes | None, scope: UniqueWhile, *, may_load: bool = False
) -> str | None:
    """Like `holder_of`, but a dead letter does not count. `may_load`: load the payload, which saves a request."""
    if row is not None and scope == "exists":
        if may_load:
            found = await db.get_many([keys.dead + row, keys.payloads + row])
            return row.decode() if found[keys.dead + row] is None and found[keys.payloads + row] is not None else None
        if await is_dead(db, keys, row):  # first, or a letter that is just being purged would seem alive
            return None
    holder = await holder_of(db, keys, row, scope)
    return None if holder is None else holder.decode()
