"""Commands that a node carries out by itself. Outside a MULTI they need one frame, and never conflict."""

from time import time_ns
from typing import Any

from shardkv.base.units import format_number
from shardkv.errors import BatchTooLarge, InvalidNumber
from shardkv.wire.checks import DELETE, EXPIRE, INCR, check_keys
from shardkv.wire.frames import KEEP_TTL, WANT_EXISTED, Write
from shardkv_router.protocols.redis import expiry, strings
from shardkv_router.protocols.redis.counters import amount_of
from shardkv_router.protocols.redis.database import DATABASES, WITHOUT_MULTI_HINT, Database
from shardkv_router.protocols.redis.execution import execute
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import NOT_AN_INTEGER, OVERFLOW, RedisError
from shardkv_router.protocols.redis.transaction import OnWorkspace
from shardkv_router.protocols.redis.workspace import Row, Workspace
from shardkv_router.protocols.steps import Steps, checked, in_slices, let_others_run, partly_applied, write_error

_IN_STEPS = (strings.mget, strings.exists, strings.delete)
"""Outside a MULTI, these commands take any number of keys."""


def on_workspace(db: Database, run: OnWorkspace, words: Words) -> Steps[Any]:
    """Run a command that has no shortcut."""
    try:
        results = yield from execute(db, [(run, words)], {}, may_divide=run in _IN_STEPS)
    except BatchTooLarge as error:
        if run is strings.mset:
            error.hint = f"{error.hint} {WITHOUT_MULTI_HINT}"
        raise
    assert results is not None
    return results[0]


def incr(db: Database, words: Words) -> Steps[Any]:
    """INCR, DECR, INCRBY, DECRBY"""
    write = Write(0, 0, 0, None, None, 0, INCR, [words[1]], [format_number(amount_of(words))], ttl_ms=KEEP_TTL)
    try:
        return checked((yield from db.send(write))).sums[0]
    except InvalidNumber as error:
        raise RedisError(OVERFLOW if "amount" in error.detail else NOT_AN_INTEGER) from error


def delete(db: Database, words: Words) -> Steps[int]:
    """DEL, UNLINK"""
    distinct: dict[bytes, None] = {}
    yield from in_slices(words[1:], lambda some: distinct.update(dict.fromkeys(some)))
    keys, count = list(distinct), db.limits.operations_max
    if 1 < len(keys) <= count and db.backend.options.redis_atomic:
        db.login.check_write(db.keyspace, keys)
        return (yield from on_workspace(db, strings.delete, words))  # type: ignore[no-any-return]
    parts, deleted = [keys[at : at + count] for at in range(0, len(keys), count)], 0
    for part in parts:
        check_keys(part, db.limits)
        if len(parts) > 1:
            db.login.check_write(db.keyspace, part)
            yield from let_others_run(None)
    for part in parts:
        reply = yield from db.send(Write(0, 0, 0, None, None, 0, DELETE, part, [b""] * len(part), want=WANT_EXISTED))
        if error := write_error(reply, len(part)):
            raise error if part is parts[0] else partly_applied(error)
        deleted += sum(reply.existed)
    return deleted


def expire(db: Database, words: Words) -> Steps[Any]:
    """EXPIRE, PEXPIRE, EXPIREAT, PEXPIREAT"""
    if len(words) > 3:
        return (yield from on_workspace(db, expiry.expire, words))
    ttl_ms = expiry.ttl_of_expire(words, time_ns() // 1_000_000)
    if ttl_ms == expiry.EXPIRED:
        return (yield from delete(db, words[:2]))
    write = Write(0, 0, 0, None, None, 0, EXPIRE, [words[1]], [b""], want=WANT_EXISTED, ttl_ms=ttl_ms)
    return checked((yield from db.send(write))).existed[0]


def copy(db: Database, words: Words) -> Steps[Any]:
    """COPY source target [DB number] [REPLACE]. To another database it is a read, and then a write."""
    number, replace = strings.copy_options(words)
    if number is None or number == db.number:
        return (yield from on_workspace(db, strings.copy, [*words[:3], *[b"REPLACE"] * replace]))
    if not 0 <= number < DATABASES:
        raise RedisError("DB index is out of range")
    rows: dict[bytes, Row] = {}
    yield from db.read([words[1]], rows, values=True)

    def put(workspace: Workspace, words: Words) -> bool:
        return strings.put_copy(workspace, words[2], rows[words[1]], replace=replace)

    return (yield from on_workspace(db.other(number), put, words))
