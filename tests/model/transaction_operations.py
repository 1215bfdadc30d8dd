"""Transactions and atomic batches: random commands inside a transaction, against a copy of the caller's model."""

import inspect
import math
import random
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from shardkv import AsyncClient, WriteBatch
from shardkv.errors import InvalidArgument, InvalidNumber, OutOfBounds, TransactionConflict
from tests.model.operations import _fill, operation, refused_unless

KEPT = "the TTL that the key had before"
OBSERVATIONS_MAX = 5
BUFFERING = {"put", "put_many", "delete", "add"}


@dataclass
class Own:
    value: bytes | None
    ttl: object


class Script:
    """One run of a function. `commands` yields calls of `tx`, and gets their results or errors."""

    def __init__(self, c, seed):
        self.c, self.rng, self.own = c, random.Random(seed), {}

    def commands(self):
        kinds = [self.read, self.read, self.write, self.write, self.count, self.change, self.scan, self.delete_range]
        for kind in self.rng.choices(kinds, k=self.rng.choice([1, 3, 10])):
            yield from kind(self.rng.choice(self.c.keys))

    def value_of(self, key):
        return self.own[key].value if key in self.own else self.c.value_of(key)

    def ttl_of(self, key):
        return self.own[key].ttl if key in self.own else KEPT

    def maybe_ttl(self, *names):
        return {self.rng.choice(names): self.rng.randrange(10**6, 10**7)} if self.rng.random() < 0.4 else {}

    def check_ttl(self, key, found):
        if self.ttl_of(key) is KEPT:
            self.c.check_ttl(key, found)
        else:
            assert found == (self.ttl_of(key) or math.inf), key

    def read(self, key):
        value, keys = self.value_of(key), self.rng.choices(self.c.keys, k=self.rng.randrange(5))
        match self.rng.randrange(5):
            case 0:
                assert (yield "get", (key, "none"), {}) == ("none" if value is None else value)
            case 1:
                assert (yield "get_many", (keys,), {}) == {each: self.value_of(each) for each in keys}
            case 2:
                assert (yield "exists", (key,), {}) is (value is not None)
            case 3:
                found = yield "ttl", (key,), {}
                assert (found is None) == (value is None)
                if found is not None:
                    self.check_ttl(key, found)
            case 4 if key in self.own:
                with pytest.raises(InvalidArgument, match="has no version"):
                    yield "get", (key,), {"with_version": True}
            case 4:
                self.c.check_versioned(key, (yield "get", (key,), {"with_version": True}))

    def write(self, key):
        value, ttl = self.rng.choice([b"", b"x", b"-3", b"%d" % self.rng.randrange(10**9)]), self.maybe_ttl("ttl")
        keys = [key, *self.rng.choices(self.c.keys, k=2)]
        match self.rng.randrange(4):
            case 3:
                kept = None if self.value_of(key) is None else self.ttl_of(key)
                yield "put", (key, value), {"keep_ttl": True}
                self.own[key] = Own(value, kept)
            case 0:
                yield "put", (key, value), ttl
                self.own[key] = Own(value, ttl.get("ttl"))
            case 1:
                yield "put_many", (dict.fromkeys(keys, value),), ttl
                self.own |= {each: Own(value, ttl.get("ttl")) for each in keys}
            case 2:
                yield "delete", keys, {}
                self.own |= {each: Own(None, None) for each in keys}

    def count(self, key):
        before, by, ttl = self.value_of(key), self.rng.randint(-9, 9), self.maybe_ttl("ttl", "ttl_if_new")
        if before is not None and not re.fullmatch(rb"-?\d+", before):
            with pytest.raises(InvalidNumber):
                yield "incr", (key, by), ttl
            return
        total, method = int(before or 0) + by, self.rng.choice(["incr", "add"])
        assert (yield method, (key, by), ttl) == (total if method == "incr" else None)
        kept = ttl.get("ttl_if_new") if before is None else self.ttl_of(key)
        self.own[key] = Own(b"%d" % total, ttl.get("ttl", kept))

    def change(self, key):
        value, seconds = self.value_of(key), self.rng.randrange(10**6, 10**7)
        match self.rng.randrange(3):
            case 0:
                assert (yield "pop", (key,), {}) == value
                after = Own(None, None)
            case 1:
                assert (yield "expire", (key, seconds), {}) is (value is not None)
                after = Own(value, seconds)
            case 2:
                assert (yield "persist", (key,), {}) is (value is not None)
                after = Own(value, None)
        if value is not None:
            self.own[key] = after

    def draw_range(self, key):
        start, stop = sorted([key, self.rng.choice(self.c.keys)])
        return start, stop, [key for key in sorted(self.c.keys) if self.value_of(key) is not None]

    def scan(self, key):
        start, stop, live = self.draw_range(key)
        options = {"limit": self.rng.choice([None, 0, 1, 3]), "reverse": self.rng.random() < 0.4}
        keys = [key for key in live if start <= key < stop]
        match self.rng.randrange(5):
            case 0:
                assert (yield "count", (start, stop), {}) == len(keys)
                return
            case 1:
                found = yield "scan", (start, stop), options | {"keys_only": True}
                found = [(key, self.value_of(key)) for key in found]
            case 2:
                found, keys = (yield "scan", (), options | {"prefix": self.c.prefix}), live
            case 3:
                found = yield "scan", (start, stop), options | {"with_ttl": True}
                for each, _, seconds in found:
                    self.check_ttl(each, seconds)
            case 4:
                found, keys = (yield "get_range", (start, stop), options), [key for key in live if start <= key <= stop]
        expected = sorted(keys, reverse=options["reverse"])[: options["limit"]]
        assert [row[:2] for row in found] == [(key, self.value_of(key)) for key in expected]

    def delete_range(self, key):
        (start, stop, live), limit = self.draw_range(key), self.rng.choice([None, 1, 2])
        keys = [key for key in live if start <= key < stop][:limit]
        assert (yield "delete_range", (start, stop), {"limit": limit}) == len(keys)
        self.own |= {each: Own(None, None) for each in keys}

    async def run(self, tx):
        """Never suspends for a blocking transaction. Returns the writes."""
        commands = self.commands()
        try:
            method, arguments, options = next(commands)
            while True:
                try:
                    result = getattr(tx, method)(*arguments, **options)
                    if inspect.isawaitable(result):
                        assert method not in BUFFERING
                        result = await result
                    elif method in ("scan", "get_range"):
                        result = [row async for row in result] if hasattr(result, "__anext__") else list(result)
                except (InvalidArgument, InvalidNumber) as error:
                    method, arguments, options = commands.throw(error)
                else:
                    method, arguments, options = commands.send(result)
        except StopIteration:
            return self.own


def _blocking(coroutine):
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


def _committed(c, own):
    """Update the model. The TTLs of all shards have started once the keys can be read."""
    c.wait(c.db.get_many(list(own)))
    for key, change in own.items():
        if change.ttl is KEPT:
            c.rows[key].value, c.rows[key].version = change.value, None
        else:
            c.wrote(key, change.value, change.ttl)


def _check_attempts(attempts):
    assert [each.outcome for each in attempts] == ["conflict"] * (len(attempts) - 1) + ["success"]


@operation
def transact(c):
    def function(tx, seed):
        running = Script(c, seed).run(tx)
        return running if isinstance(c.db, AsyncClient) else _blocking(running)

    attempts = []
    _committed(c, c.call("transact", function, c.rng.random(), on_attempt=attempts.append))
    _check_attempts(attempts)


@operation
def transaction(c):
    seed, commits = c.rng.random(), c.rng.random() < 0.8

    async def awaiting(loop):
        async for attempt in loop:
            async with attempt as tx:
                own = await Script(c, seed).run(tx)
                await tx.commit() if commits else tx.abort()
        return own

    def blocking(loop):
        for attempt in loop:
            with attempt as tx:
                own = _blocking(Script(c, seed).run(tx))
                tx.commit() if commits else tx.abort()
        return own

    attempts = []
    loop = c.call("transaction", on_attempt=attempts.append)
    own = c.wait((awaiting if isinstance(c.db, AsyncClient) else blocking)(loop))
    _check_attempts(attempts)
    _committed(c, own if commits else {})


@operation
def transaction__single(c):
    seed = c.rng.random()

    async def awaiting(single):
        async with single as tx:
            return await Script(c, seed).run(tx)

    def blocking(single):
        with single as tx:
            return _blocking(Script(c, seed).run(tx))

    try:
        own = c.wait((awaiting if isinstance(c.db, AsyncClient) else blocking)(c.call("transaction")))
    except TransactionConflict:  # a fault or an expiry can cause one, and then nothing may be written
        own = {}
    _committed(c, own)


@operation
def transact__bounded(c):
    """Additions to one number, each with bounds near its sum, beside a put of another key."""
    key, other = c.rng.sample(c.keys, 2)
    before = c.value_of(key)
    if before is not None and not re.fullmatch(rb"-?\d+", before):
        c.wrote(key, before := b"7", version=c.call("put", key, b"7"))
    total, additions, holds = int(before or 0), [], True
    for by in c.rng.choices(range(-9, 10), k=c.rng.choice([1, 1, 2, 3])):
        total, least = total + by, total + by + c.rng.choice([-5, -1, 0, 0, 1])
        bounds = {"at_least": least, "at_most": least + c.rng.choice([0, 5, 9])}
        bounds = dict(c.rng.sample(sorted(bounds.items()), c.rng.choice([0, 1, 1, 2])))
        holds &= bounds.get("at_least", total) <= total <= bounds.get("at_most", total)
        additions.append((by, bounds | c.maybe(home=True)))

    async def add(tx):
        tx.put(other, b"sold")
        for by, options in additions:
            tx.add(key, by, **options)

    with refused_unless(holds, OutOfBounds):
        c.call("transact", add if isinstance(c.db, AsyncClient) else lambda tx: _blocking(add(tx)))
        _committed(c, {key: Own(b"%d" % total, None if before is None else KEPT), other: Own(b"sold", None)})


def _log_of(c):
    return c.prefix + b"{%s}log:" % (c.prefix or b"tag")


def _check_and_trim_log(c, entries):
    """`entries`: key, value and TTL of each. The other operations know only the caller's fixed keys."""
    log = _log_of(c)
    for key, value, ttl in entries:
        assert re.fullmatch(rb"[0-9a-f]{20}", key.removeprefix(log))
        c.check_new_version(log, int(key.removeprefix(log), 16))
        c.wrote(key, value, ttl)
    c.check_everything()
    for key, _, _ in entries:
        assert c.call("delete", key)
        c.wrote(key, None)


@operation
def append(c):
    value, options = c.value(), c.maybe(ttl=10**6)
    _check_and_trim_log(c, [(c.call("append", _log_of(c), value, **options), value, options.get("ttl"))])


@operation
def transact__appending(c):
    """Appends after random commands, which may read the log's range, and write other shards."""
    seed, entries = c.rng.random(), [(c.value(), c.rng.choice([None, 10**6])) for _ in range(c.rng.choice([1, 3]))]

    async def function(tx):
        return await Script(c, seed).run(tx), [tx.append(_log_of(c), value, ttl=ttl) for value, ttl in entries]

    own, appended = c.call(
        "transact", function if isinstance(c.db, AsyncClient) else lambda tx: _blocking(function(tx))
    )
    _committed(c, own)
    _check_and_trim_log(c, [(each.key, *entry) for each, entry in zip(appended, entries, strict=True)])


def _draw_atomic_batch(c):
    """Return the changes and options of a batch with conditions on any keys, and whether those hold."""
    conditions = {key: c.condition(key) for key in c.rng.sample(c.keys, c.rng.choice([0, 1, 2]))}
    changes = [
        (key, (c.rng.choice([c.value(), None]), c.rng.choice([None, 10**6]))) for key in [c.key(), *c.some_keys()]
    ]
    options = c.maybe(atomic=True) | {"if_versions": {key: version for key, (version, _) in conditions.items()}}
    return changes, options, all(holds for _, holds in conditions.values())


@operation
def write(c):
    changes, options, holds = _draw_atomic_batch(c)
    with refused_unless(holds):
        version = c.call("write", _fill(WriteBatch(codec=c.codec), changes), **options)
        if c.calm:
            assert (version is not None) == (len({c.shard_of(key) for key, _ in changes}) == 1)
        _committed(c, {key: Own(*change) for key, change in changes})
        for key in c.rows.keys() & dict(changes) if version else ():
            c.check_new_version(key, version)
            c.rows[key].version = version


@operation
def batch(c):
    changes, options, holds = _draw_atomic_batch(c)
    with refused_unless(holds):
        with c.inside(c.call("batch", **options)) as collected:
            _fill(collected, changes)
        _committed(c, {key: Own(*change) for key, change in changes})


@operation
def write__observed(c):
    """While the batch is in flight, transactions see all of it or none."""
    value = b"%d" % c.rng.getrandbits(60)
    batch = _fill(WriteBatch(codec=c.codec), [(key, (value, None)) for key in c.keys])
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(c.call, "write", batch)
        for _ in range(OBSERVATIONS_MAX):
            seen = c.wait(c.db.transact(lambda tx: tx.get_many(c.keys)))
            assert [*seen.values()].count(value) in (0, len(c.keys)), f"The batch is half applied: {seen!r:.600}"
            if writing.done():
                break
        writing.result()
    _committed(c, dict.fromkeys(c.keys, Own(value, None)))
