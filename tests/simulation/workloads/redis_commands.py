"""`RedisCommands`: a caller that sends every Redis command on a few keys, and compares each reply with redis_model.py.

It also uses these keys through JSON lines.
"""

import asyncio
import json
import time
from copy import deepcopy
from fnmatch import fnmatchcase
from itertools import count

from shardkv import errors
from tests.simulation.workloads.redis_model import MS_OF, STEP_S, RedisModel, Refusal
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import Solo, equal
from tests.simulation.world.redis_connection import RedisConnection, checked
from tests.simulation.world.scheduler import rng

ENDINGS = [b"a", b"ab", b"b1", b"b2", b"c", b"d"]
VALUES = [b"", b"7", b"-12", b"text", b"some longer text", b"%d" % (2**63 - 2)]
FORMS = """
GET key; MGET key key key; STRLEN key; GETRANGE key index index; TYPE key; EXISTS key key key; TOUCH key key
SET key value; SET key value; SET key value condition; SET key value timed; SET key value timed; SET key value KEEPTTL
SET key value condition GET timed; SET key value IFEQ value KEEPTTL; SET key value NX XX; SET key value KEEPTTL timed
SETEX key EX value; PSETEX key PX value; SETNX key value; MSETNX key value key value; MSET key value key value
GETSET key value; GETDEL key; GETEX key; GETEX key timed; GETEX key PERSIST; APPEND key suffix; SETRANGE key index part
INCR key; DECR key; INCRBY key value; DECRBY key value; INCRBYFLOAT float fraction; SET float 1.25 timed; TTL float
DEL key key; UNLINK key; DELIFEQ key value; RENAME key key; RENAMENX key key; COPY key key; COPY key key REPLACE
EXPIRE key EX test; EXPIRE key EX test; PEXPIRE key PX test; EXPIREAT key EXAT test; PEXPIREAT key PXAT test
PERSIST key; TTL key; PTTL key; EXPIRETIME key; PEXPIRETIME key
"""
"""The words in lower case, and the units of time after a key, stand for random arguments."""


class RedisCommands(Solo):
    forms = (False,)
    calls_max = 130

    def __init__(self, story):
        super().__init__(story)
        self._numbers, self._steps = count(), count()
        self._forms = [form.split() for line in FORMS.strip().splitlines() for form in line.split(";")]

    def calls(self):
        return [*[self._pipeline] * 6, *[self._multi] * 3, self._watch, self._list, self._send_json, self._discard]

    def start_over(self):
        self._redis, self._model = RedisConnection(), RedisModel()
        self._prefix = rng.choice([b"r%d/", b"r{%d}/"]) % next(self._numbers)
        self._keys = [self._prefix + ending for ending in ENDINGS]

    def _time(self, unit):
        """Return a time that differs from all earlier ones. A few are over, or invalid."""
        if rng.random() < 0.08:
            return b"%d" % rng.choice([0, -5, 5] if unit.endswith(b"AT") else [0, -5])
        seconds = STEP_S * (1 + next(self._steps) * 7919 % 10_007) + (time.time() if unit.endswith(b"AT") else 0)
        return b"%d" % (seconds * 1000 // MS_OF[unit])

    def _arguments(self, word):
        choices = {
            "key": self._keys,
            "float": [self._prefix + b"float"],
            "value": VALUES,
            "suffix": [b"", b"1", b"x"],
            "part": [b"", b"xy"],
            "fraction": [b"0.5", b"-1.25", b"1e2", b"x"],
            "index": [b"-20", b"-3", b"-1", b"0", b"2", b"20"],
            "condition": [b"NX", b"XX"],
        }
        if word == "timed":
            return [unit := rng.choice([*MS_OF]), self._time(unit)]
        if word == "test":
            return rng.choice([[], [], [b"NX"], [b"XX"], [b"GT"], [b"LT"]])
        if word.encode() in MS_OF:
            return [self._time(word.encode())]
        return [rng.choice(choices.get(word, [word.encode()]))]

    def _commands(self):
        forms = rng.choice([self._forms, self._forms, rng.sample(self._forms, 2)])  # those of one kind run together
        commands = []
        for name, *words in rng.choices(forms, k=rng.choice([1, 4, 10])):
            commands.append([name.encode(), *(argument for word in words for argument in self._arguments(word))])
            if rng.random() < 0.3:
                commands.append([b"PTTL", commands[-1][rng.choice([1, -1]) if words == ["key", "key"] else 1]])
        return commands

    def _compare(self, commands, replies, started_at):
        self._model.now = started_at
        self._model.doubt_s += time.time() - started_at + 0.01
        for command, reply in zip(commands, replies, strict=True):
            expected = self._model.reply_to(*command)
            if not (isinstance(expected, Refusal) and str(expected) in str(reply)):
                equal(checked(reply), expected, f"In {commands}, the reply to {command}")

    async def _pipeline(self, commands=None):
        commands, started_at = commands or self._commands(), time.time()
        self._compare(commands, await self._redis.pipeline(commands), started_at)

    async def _multi(self):
        commands, started_at = self._commands(), time.time()
        self._compare(commands, await self._redis.multi(commands), started_at)

    async def _discard(self):
        """Neither DISCARD nor a command that cannot be queued leaves a trace."""
        ending = rng.choice([[("DISCARD",)], [("GET",), ("EXEC",)]])
        *_, reply = await self._redis.pipeline([("MULTI",), *self._commands(), *ending])
        if "EXECABORT" not in str(reply):
            equal(checked(reply), "OK" if len(ending) == 1 else "EXECABORT", "The end of a MULTI")
        await self.check_everything()

    async def _watch(self):
        """EXEC returns nil exactly if a watched key has changed."""
        watched, written = rng.sample(self._keys, 2), rng.choice(self._keys)
        await self._redis.call("WATCH", *watched)
        await self._pipeline([[b"SET", written, b"%d" % next(self._numbers)]])
        if rng.random() < 0.2:
            await self._redis.call("UNWATCH")
            watched = []
        commands, started_at = self._commands(), time.time()
        replies = await self._redis.multi(commands)
        equal(replies is None, written in watched, "Whether EXEC returns nil")
        if replies is not None:
            self._compare(commands, replies, started_at)

    async def _list(self):
        keys = sorted(self._model.values)
        pattern = self._prefix + rng.choice([b"*", b"a*", b"?", b"b[1x]", b"[a-c]*", b"*b*"])
        matching, found, cursor = [key for key in keys if fnmatchcase(key, pattern)], [], None
        equal(await self._redis.call("KEYS", pattern), matching, f"KEYS {pattern}")
        while cursor != b"0":
            cursor, page = await self._redis.call("SCAN", cursor or 0, "MATCH", pattern, "COUNT", 2)
            found += page
        equal(found, matching, f"SCAN {pattern}")
        bounds, is_reversed, found = sorted(rng.sample(self._keys, 2)), rng.random() < 0.5, []
        within = [key for key in keys if bounds[0] <= key < bounds[1]][:: -1 if is_reversed else 1]
        while None not in bounds and len(found) <= 2 * len(keys):
            bounds[is_reversed], page = await self._redis.call("SCANRANGE", *bounds, "COUNT", 2, *["REV"] * is_reversed)
            require(len(page) <= 4, f"A page of two keys is {page}.")
            found += page
        equal(found, [word for key in within for word in (key, self._model.values[key])], "SCANRANGE")

    async def _send_json(self):
        keys, model = [key.decode() for key in rng.sample(self._keys, 3)], deepcopy(self._model)
        model.reply_to(b"MSET", keys[0].encode(), b"one", keys[1].encode(), b"two")
        model.reply_to(b"DEL", keys[2].encode())
        first, last = sorted(keys[1:])
        replies = await _json_replies(
            {"command": "batch_put", "keys": keys[:2], "values": ["old", "two"]},
            {"command": "put", "key": keys[0], "value": "one"},
            {"command": "delete", "key": keys[2]},
            {"command": "get", "key": keys[2]},
            {"command": "get", "key": keys[0]},
            {"command": "get_range", "start_key": first, "end_key": last},
        )
        rows = sorted([key.decode(), value.decode()] for key, value in model.values.items())
        equal([reply["status"] for reply in replies], ["ok"] * 3 + ["not_found", "ok", "ok"], "The status of lines")
        equal(replies[4]["value"], "one", "A value in a line")
        equal(replies[5]["data"], [row for row in rows if first <= row[0] <= last], "A range in a line")
        self._model = model

    async def check_everything(self):
        await self._pipeline([[b"MGET", *self._keys], *([b"PTTL", key] for key in self._keys)])


async def _json_replies(*requests):
    connection = RedisConnection()
    await connection._connect()
    try:
        connection._transport.write(b"".join(json.dumps(each).encode() + b"\n" for each in requests))
        async with asyncio.timeout(30):
            replies = [json.loads(await connection._replies.readuntil(b"\n")) for _ in requests]
    except (TimeoutError, asyncio.IncompleteReadError) as error:
        raise errors.OutcomeUnknown(f"No reply: {error!r}.") from None
    finally:
        connection.close()
    for reply in replies:
        if reply["status"] == "error":
            raise errors.OutcomeUnknown(reply["message"])
    return replies
