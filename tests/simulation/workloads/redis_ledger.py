"""`RedisLedger`: a ledger on a Redis connection, which sends single commands, pipelines and MULTI."""

import asyncio
import math
from dataclasses import replace

from shardkv import errors
from tests.simulation.workloads.ledger import Owner, since
from tests.simulation.workloads.rows import require
from tests.simulation.world import scheduler
from tests.simulation.world.redis_connection import RedisConnection, checked
from tests.simulation.world.scheduler import rng


class RedisLedger(Owner):
    """Each command is a method that returns its words, its keys, and a call that checks its reply during a span."""

    def __init__(self, story, letter, **options):
        super().__init__(story, letter, **options)
        self._connection = RedisConnection()

    async def run(self, pause_s, is_over):
        while not is_over():
            await self.attempt(rng.choice([self._pipeline] * 5 + [self._multi] * 3 + [self._scan]))
            await asyncio.sleep(rng.expovariate(1 / pause_s))

    async def read_everything(self):
        await self._run([self._mget(self.keys.all)])

    def _commands(self):
        if self.keys.has_ttls and rng.random() < 0.25:
            return self._change_an_expiring_key()
        kinds = [self._set, self._set, self._set_if, self._get, self._get, self._getdel, self._append, self._incrby]
        kinds += [self._pexpire, self._pttl, self._mget, self._mset, self._del, self._exists, self._copy]
        kinds = rng.choice([kinds, kinds, rng.sample(kinds, 1)])  # commands of one kind run together
        return [rng.choice(kinds)() for _ in range(rng.choice([1, 3, 8]))]

    def _change_an_expiring_key(self):
        """Give a key a TTL, change its value, and ask for the TTL."""
        change = rng.choice([self._append, self._append, self._incrby, self._set_if, self._copy])()
        keys = change[1]
        return [self._set(keys[0], ttl=3600), change, self._pttl(keys[-1])]

    async def _pipeline(self):
        await self._run(self._commands())

    async def _run(self, commands):
        started_at, keys = scheduler.peek(), [key for _, keys, _ in commands for key in keys]
        # A commit may be applied after its reply, but before the next read of its keys.
        with self._writing(keys):
            replies = await self._connection.pipeline([*(words for words, _, _ in commands), ("EXISTS", *keys)])
        span = started_at, scheduler.peek() + 1000 * isinstance(replies[-1], Exception)
        for (_, keys, _), reply in zip(commands, replies, strict=False):
            if isinstance(reply, errors.OutcomeUnknown):
                self.keys.rows.unknown.update(keys)
        for (_, _, check), reply in zip(commands, replies, strict=False):
            if not isinstance(reply, Exception):
                check(reply, span)
        for reply in replies:
            checked(reply)

    async def _multi(self):
        commands = self._commands()
        keys = [key for _, keys, _ in commands for key in keys]
        with self._writing(keys) as started_at:
            replies = await self._connection.multi([words for words, _, _ in commands])
        with self._writing(keys, is_atomic=False):
            await self._connection.call("EXISTS", *keys)
        for (words, _, check), reply in zip(commands, replies, strict=True):
            require(not isinstance(reply, Exception), f"{words[0]} fails in a MULTI: {reply}")
            check(reply, since(started_at))

    async def _scan(self):
        started_at, pattern = scheduler.peek(), self.keys.prefix + b"*"
        if rng.random() < 0.3:
            found = await self._connection.call("KEYS", pattern)
        else:
            found, cursor = [], None
            while cursor != b"0":
                cursor, page = await self._connection.call("SCAN", cursor or 0, "MATCH", pattern, "COUNT", 25)
                found += page
        existing = {*found}
        require(found == [key for key in self.keys.all if key in existing], f"A scan of {pattern} returns {found}.")
        for key in self.keys.all:
            self.keys.rows.saw(key, since(started_at), exists=key in existing)

    # Commands

    def _text_key(self):
        while (key := self.keys.some(1)[0]) in self.keys.counters:
            pass
        return key

    def _set(self, key=None, ttl=None):
        key, ttl, rows = key or self.keys.some(1)[0], ttl or self.keys.ttl(), self.keys.rows
        words = ("SET", key, value := self.keys.value(key), *(("PX", round(1000 * ttl)) if ttl else ()))
        return words, [key], lambda reply, span: rows.put(key, value, span, ttl=ttl)

    def _set_if(self):
        [key], rows, condition = self.keys.some(1), self.keys.rows, rng.choice([(), ("NX",), ("XX",), ("KEEPTTL",)])
        value = self.keys.value(key)

        def check(reply, span):
            before = rows.saw(key, span, value=reply)
            if condition != (("NX",) if before else ("XX",)):
                rows.put(key, value, span, ttl_of=before if condition == ("KEEPTTL",) else None)

        return ("SET", key, value, *condition, "GET"), [key], check

    def _get(self):
        [key] = self.keys.some(1)
        return ("GET", key), [key], lambda reply, span: self.keys.rows.saw(key, span, value=reply)

    def _getdel(self):
        [key], rows = self.keys.some(1), self.keys.rows
        return ("GETDEL", key), [key], lambda reply, span: (rows.saw(key, span, value=reply), rows.delete(key))

    def _append(self):
        key, rows = self._text_key(), self.keys.rows

        def check(reply, span):
            was_empty = key in rows.rows and not rows.rows[key].value
            if was_empty and len(rows.possible(key, span)) > 1:  # the reply does not show whether it has expired
                rows.unknown.add(key)
            before = rows.possible(key, span)[0] if was_empty else rows.saw(key, span, exists=reply > 1)
            value = (before.value if before else b"") + b"+"
            require(key in rows.unknown or reply == len(value), f"APPEND to {key} returns {reply}, not {len(value)}.")
            rows.put(key, value, span, ttl_of=before)

        return ("APPEND", key, b"+"), [key], check

    def _incrby(self):
        key, name = rng.choice(sorted(self.keys.counters)[:4]), rng.choice(["INCRBY", "INCRBYFLOAT"])
        return (name, key, 3), [key], lambda reply, span: self.keys.rows.add(key, 3, int(reply), span)

    def _pexpire(self):
        [key], ttl, rows = self.keys.some(1), self.keys.ttl(), self.keys.rows
        if not ttl:
            return self._pttl()

        def check(reply, span):
            if row := rows.saw(key, span, exists=bool(reply)):
                rows.put(key, row.value, span, ttl=ttl)

        return ("PEXPIRE", key, round(1000 * ttl)), [key], check

    def _pttl(self, key=None):
        key = key or self.keys.some(1)[0]

        def check(reply, span):
            self.keys.rows.saw(key, span, ttl={-2: None, -1: math.inf}.get(reply, reply / 1000))

        return ("PTTL", key), [key], check

    def _mget(self, keys=None):
        keys = keys or self.keys.several()

        def check(reply, span):
            for key, value in zip(keys, reply, strict=True):
                self.keys.rows.saw(key, span, value=value)

        return ("MGET", *keys), keys, check

    def _mset(self):
        values = {key: self.keys.value(key) for key in self.keys.several()}

        def check(reply, span):
            for key, value in values.items():
                self.keys.rows.put(key, value, span)

        return ("MSET", *(word for pair in values.items() for word in pair)), [*values], check

    def _del(self):
        keys, rows = self.keys.some(rng.choice([1, 3, 10])), self.keys.rows
        return ("DEL", *keys), keys, lambda reply, span: (rows.saw_count(keys, span, reply), rows.delete(*keys))

    def _exists(self):
        keys = self.keys.several()
        return ("EXISTS", *keys), keys, lambda reply, span: self.keys.rows.saw_count(keys, span, reply)

    def _copy(self):
        source, target, rows = self._text_key(), self._text_key(), self.keys.rows
        if source == target:
            return self._get()

        def check(reply, span):
            if source in rows.unknown:
                rows.unknown.add(target)
            elif row := rows.saw(source, span, exists=bool(reply)):
                expiry = row.expiry[0], row.expiry[1] + span[1] - span[0]  # the TTL is read, and written later
                rows.put(target, row.value, span, ttl_of=replace(row, expiry=expiry))

        return ("COPY", source, target, "REPLACE"), [source, target], check
