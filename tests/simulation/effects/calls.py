"""Every kind of write to one key, with its effect, and every kind of read. Each is a function of a `Call`."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from shardkv import WriteBatch, errors
from tests.simulation.workloads.solo import equal

AMOUNT = 7
SUFFIX = b"00"


@dataclass
class Call:
    """The arguments of a call."""

    db: object
    redis: Callable
    """Sends commands, and returns the last reply."""
    key: bytes
    value: bytes = b""
    ttl: int = 0
    version: int = 0
    """The current one of the key. 0: it does not exist."""

    @property
    def other(self):
        """An absent key, which the same grants cover. With hashes, it is often in another shard."""
        return self.key + b"-other"


@dataclass(frozen=True)
class Write:
    send: Callable
    value: str
    """What happens to the value: "set", "add", "append", "keep", "delete", or "rename" or "copy" to the other key."""
    expiry: str = "keep"
    """What happens to the expiry: "set", "set if new", "clear" or "keep"."""
    needs: str = ""
    """The state of the key without which nothing happens: "absent", "present", or "impossible"."""

    def applies_to(self, row):
        return self.needs in ("", "present" if row else "absent")

    def value_after(self, row, call):
        old = row.value if row else None
        match self.value:
            case "set":
                return call.value
            case "add":
                return b"%d" % (int(old or 0) + AMOUNT)
            case "append":
                return (old or b"") + SUFFIX
            case "keep" | "copy":
                return old
        return None

    async def run(self, call):
        with suppress(*[errors.ConditionFailed] * bool(self.needs)):  # the rows show whether that was right
            await self.send(call)


def _batch(call, *, with_other=False, **options):
    batch = WriteBatch()
    batch.delete(call.other if with_other else call.key)
    batch.put(call.key, call.value, ttl=call.ttl)
    return call.db.write(batch, **options)


def _transaction(*steps):
    """Return a call that runs these steps. Each gets the transaction and the `Call`."""

    async def function(tx, call):
        for step in steps:
            if (result := step(tx, call)) is not None:
                result = await result
        return result

    return lambda call: call.db.transact(function, call)


def _redis(text):
    """Return a call that sends these commands. Words in lower case stand for its arguments."""

    def send(call):
        at_ms = int(1000 * (time.time() + call.ttl))
        words = {"key": call.key, "other": call.other, "value": call.value, "amount": AMOUNT, "suffix": SUFFIX}
        words |= {"s": call.ttl, "ms": 1000 * call.ttl, "at_ms": at_ms}
        return call.redis([[words.get(word, word) for word in command.split()] for command in text.split(";")])

    return send


def _put(tx, call):
    tx.put(call.key, call.value, ttl=call.ttl)


def _put_keeping_ttl(tx, call):
    tx.put(call.key, call.value, keep_ttl=True)


def _add_if_new(tx, call):
    tx.add(call.key, AMOUNT, ttl_if_new=call.ttl)


def _add_twice(tx, call):
    tx.add(call.key, AMOUNT - 1)
    tx.add(call.key, 1)


def _delete(tx, call):
    tx.delete(call.key)


def _span_shards(tx, call):
    tx.delete(call.other, call.key[:-1])  # the smallest key decides the home


_CLIENT_WRITES = {
    "put": Write(lambda c: c.db.put(c.key, c.value), "set", "clear"),
    "put ttl": Write(lambda c: c.db.put(c.key, c.value, ttl=c.ttl), "set", "set"),
    "put keep_ttl": Write(lambda c: c.db.put(c.key, c.value, keep_ttl=True), "set"),
    "put if_absent": Write(lambda c: c.db.put(c.key, c.value, ttl=c.ttl, if_absent=True), "set", "set", "absent"),
    "put if_version": Write(lambda c: c.db.put(c.key, c.value, ttl=c.ttl, if_version=c.version), "set", "set"),
    "put outdated": Write(lambda c: c.db.put(c.key, "", keep_ttl=True, if_version=1), "set", needs="impossible"),
    "put_many": Write(lambda c: c.db.put_many({c.key: c.value}, ttl=c.ttl), "set", "set"),
    "batch_put": Write(lambda c: c.db.batch_put([c.key] * 2, [b"", c.value], ttl=[1, None]), "set", "clear"),
    "batch": Write(_batch, "set", "set"),
    "batch if_versions": Write(lambda c: _batch(c, if_versions={c.key: c.version}), "set", "set"),
    "batch atomic": Write(lambda c: _batch(c, with_other=True), "set", "set"),
    "incr": Write(lambda c: c.db.incr(c.key, AMOUNT), "add"),
    "incr ttl": Write(lambda c: c.db.incr(c.key, AMOUNT, ttl=c.ttl), "add", "set"),
    "incr ttl_if_new": Write(lambda c: c.db.incr(c.key, AMOUNT, ttl_if_new=c.ttl), "add", "set if new"),
    "expire": Write(lambda c: c.db.expire(c.key, c.ttl), "keep", "set", "present"),
    "persist": Write(lambda c: c.db.persist(c.key), "keep", "clear", "present"),
    "delete": Write(lambda c: c.db.delete(c.key), "delete"),
    "delete if_version": Write(lambda c: c.db.delete(c.key, if_version=c.version or 1), "delete", needs="present"),
    "delete_many": Write(lambda c: c.db.delete_many([c.other, c.key]), "delete"),
    "delete_range": Write(lambda c: c.db.delete_range(prefix=c.key), "delete"),
    "pop": Write(lambda c: c.db.pop(c.key), "delete"),
    "tx put": Write(_transaction(lambda tx, c: tx.get(c.key), _put), "set", "set"),
    "tx put_many": Write(_transaction(lambda tx, c: tx.put_many({c.key: c.value}, ttl=c.ttl)), "set", "set"),
    "tx put across": Write(_transaction(_span_shards, _put), "set", "set"),
    "tx keep_ttl across": Write(_transaction(_span_shards, _put_keeping_ttl), "set"),
    "tx put keep_ttl": Write(_transaction(_put, _put_keeping_ttl), "set", "set"),
    "tx delete keep_ttl": Write(_transaction(_delete, _put_keeping_ttl), "set", "clear"),
    "tx add ttl": Write(_transaction(lambda tx, c: tx.add(c.key, AMOUNT, ttl=c.ttl)), "add", "set"),
    "tx add ttl_if_new": Write(_transaction(_add_if_new), "add", "set if new"),
    "tx add across": Write(_transaction(_span_shards, _add_if_new), "add", "set if new"),
    # A write's place decides the state of its key. The removal of this one needs a key that exists in the first turn.
    "tx add twice": Write(_transaction(_add_twice), "add"),
    "tx add bounded": Write(_transaction(lambda tx, c: tx.add(c.key, AMOUNT, at_most=2**62)), "add"),
    "tx incr": Write(_transaction(lambda tx, c: tx.incr(c.key, AMOUNT, ttl_if_new=c.ttl)), "add", "set if new"),
    "tx expire": Write(_transaction(lambda tx, c: tx.expire(c.key, c.ttl)), "keep", "set", "present"),
    "tx persist": Write(_transaction(lambda tx, c: tx.persist(c.key)), "keep", "clear", "present"),
    "tx delete across": Write(_transaction(_span_shards, _delete), "delete"),
    "tx delete_range": Write(_transaction(lambda tx, c: tx.delete_range(prefix=c.key)), "delete", needs="present"),
}
_REDIS_WRITES = {
    "SET key value": ("set", "clear"),
    "SET key value EX s GET": ("set", "set"),
    "SET key value PXAT at_ms": ("set", "set"),
    "SET key value KEEPTTL": ("set", "keep"),
    "SET key value NX PX ms": ("set", "set", "absent"),
    "SET key value XX EX s": ("set", "set", "present"),
    "SETEX key s value": ("set", "set"),
    "GETSET key value": ("set", "clear"),
    "MSET key value": ("set", "clear"),
    "MSETNX key value": ("set", "clear", "absent"),
    "APPEND key suffix": ("append", "keep"),
    "INCRBY key amount": ("add", "keep"),
    "INCRBYFLOAT key amount": ("add", "keep"),
    "EXPIRE key s": ("keep", "set", "present"),
    "PEXPIREAT key at_ms": ("keep", "set", "present"),
    "EXPIRE key 0": ("delete", "keep", "present"),
    "GETEX key PX ms": ("keep", "set", "present"),
    "GETEX key PERSIST": ("keep", "clear", "present"),
    "PERSIST key": ("keep", "clear", "present"),
    "GETDEL key": ("delete", "keep", "present"),
    "DEL other key": ("delete", "keep", "present"),
    "RENAME key other": ("rename", "keep", "present"),
    "COPY key other": ("copy", "keep", "present"),
    "MULTI; INCRBY key amount; EXPIRE key s; EXEC": ("add", "set"),
    "MULTI; SET key value KEEPTTL; DEL other; EXEC": ("set", "keep"),
}
WRITES = _CLIENT_WRITES | {text: Write(_redis(text), *effect) for text, effect in _REDIS_WRITES.items()}


def _only(call):
    return call.key, call.key + b"\0"


async def _get_many(call):
    return (await call.db.get_many([call.other, call.key]))[call.key]


async def _scan(call, source=None):
    rows = [row async for row in (source or call.db).scan(*_only(call), reverse=True)]
    return dict(rows).get(call.key)


async def _scan_many(call):
    return dict((await call.db.scan_many([_only(call)]))[_only(call)]).get(call.key)


async def _ttl_in_a_snapshot(call):
    async with call.db.snapshot(*_only(call)) as snapshot:
        ttl = await snapshot.ttl(call.key)
        equal(await snapshot.count(*_only(call)), int(ttl is not None), f"The count of {call.key} in a snapshot")
        return ttl


async def _pttl(call):
    ms = await call.redis([["PTTL", call.key]])
    return {-2: None, -1: math.inf}.get(ms, ms / 1000)


READS = {
    "get": ("value", lambda c: c.db.get(c.key)),
    "get_many": ("value", _get_many),
    "exists": ("exists", lambda c: c.db.exists(c.key)),
    "ttl": ("ttl", lambda c: c.db.ttl(c.key)),
    "count": ("exists", lambda c: c.db.count(*_only(c))),
    "scan": ("value", _scan),
    "scan_many": ("value", _scan_many),
    "snapshot": ("ttl", _ttl_in_a_snapshot),
    "tx get": ("value", _transaction(lambda tx, c: tx.get(c.key))),
    "tx ttl": ("ttl", _transaction(lambda tx, c: tx.ttl(c.key))),
    "tx scan": ("value", _transaction(lambda tx, c: _scan(c, tx))),
    "GET": ("value", _redis("GET key")),
    "TOUCH": ("exists", _redis("TOUCH key")),
    "PTTL": ("ttl", _pttl),
}
"""Each with the argument of `Rows.saw` that it returns."""
