"""The maximum size of the selected database, in the words of Redis, for INFO and CONFIG GET."""

from typing import NamedTuple

from shardkv_router.protocols.redis.database import Database


class MemoryLimit(NamedTuple):
    maxmemory: int = 0
    policy: str = "noeviction"


def limit_of(db: Database) -> MemoryLimit:
    """Return the limit of a database, if the client may monitor it or read it whole."""
    document = db.backend.topology.keyspace_documents.get(db.keyspace)
    if document is None or document.limit is None:
        return MemoryLimit()
    if not (db.login.may_monitor or b"" in db.login.prefixes("read", db.keyspace)):
        return MemoryLimit()
    return MemoryLimit(document.limit.max_bytes, "allkeys-lru" if document.evicts else "noeviction")


async def use_of(db: Database) -> tuple[int | None, int]:
    """Return the recent size of a database that has a limit, if that is known, and the number of its evicted keys."""
    found = (await db.backend.keyspace_uses.recent()).get(db.keyspace)
    return (None, 0) if found is None else (found.used_bytes, found.evicted_keys)
