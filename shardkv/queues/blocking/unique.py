"""Generated from queues/aio/unique.py by `python -m tests.make_client`: change that file."""

from shardkv.layers.blocking import RawReader
from shardkv.queues.arguments import UniqueWhile
from shardkv.queues.format import ID_LENGTH, QueueKeys


def has_unique_job(db: RawReader, keys: QueueKeys, id: bytes) -> bool:
    """Return whether a job with a separate payload still exists. Asking for a TTL does not load the payload."""
    return db.ttl(keys.payloads + id) is not None


def is_dead(db: RawReader, keys: QueueKeys, id: bytes) -> bool:
    return db.ttl(keys.dead + id) is not None


def holder_of(db: RawReader, keys: QueueKeys, row: bytes | None, scope: UniqueWhile) -> bytes | None:
    """Return the id of the job that the row of a unique key names, if it still holds the key."""
    if row is None:
        return None
    if scope == "exists":
        return row if has_unique_job(db, keys, row) else None
    found = db.get_many(keys.waiting_keys(row))
    return row[-ID_LENGTH:] if any(found.values()) else None


def id_of(db: RawReader, keys: QueueKeys, unique: str) -> bytes | None:
    """Return the id of the job that holds a unique key in either way."""
    scopes: dict[bytes, UniqueWhile] = {keys.unique_key(unique, each): each for each in ("exists", "waiting")}
    for key, row in (db.get_many(scopes)).items():
        if (id := holder_of(db, keys, row, scopes[key])) is not None:
            return id
    return None


def holder_for_put(
    db: RawReader, keys: QueueKeys, row: bytes | None, scope: UniqueWhile, *, may_load: bool = False
) -> str | None:
    """Like `holder_of`, but a dead letter does not count. `may_load`: load the payload, which saves a request."""
    if row is not None and scope == "exists":
        if may_load:
            found = db.get_many([keys.dead + row, keys.payloads + row])
            return row.decode() if found[keys.dead + row] is None and found[keys.payloads + row] is not None else None
        if is_dead(db, keys, row):  # first, or a letter that is just being purged would seem alive
            return None
    holder = holder_of(db, keys, row, scope)
    return None if holder is None else holder.decode()
