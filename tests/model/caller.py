"""A caller: its keys, the model of what they hold, and the record of its calls."""

import asyncio
import contextlib
import functools
import inspect
import math
import random
import time
from collections import Counter, deque
from dataclasses import dataclass
from datetime import timedelta

from shardkv import AsyncClient

BRIEF_S = 0.01
"""A TTL whose end the caller awaits. All other TTLs outlast the test, so it is always known whether a key exists."""
TTL_SLACK_S = 0.25
NEVER = (math.inf, math.inf)
MIDDLE = b"k4"
"""Where a range keyspace may split the keys of a caller. Its tagged keys stay together."""


@dataclass
class Row:
    value: bytes
    expiry: tuple[float, float]
    """Earliest and latest possible time."""
    version: int | None = None
    """None: not seen yet."""


class SwapCase:
    """A codec that changes every value with a letter, and leaves numbers to `incr`."""

    encode = decode = staticmethod(bytes.swapcase)


@functools.cache
def signature(kind, method):
    return inspect.signature(getattr(kind, method))


class Caller:
    """Calls `db`, which is a Client, an AsyncClient or an Engine, from one thread at a time."""

    def __init__(self, prefix, seed, partition=None, loop=None):
        self.db = None
        self.codec = None
        """The codec of `db`."""
        self.partition = partition
        """None for an engine."""
        self.rng = random.Random(f"{seed} {partition} {prefix}")
        self.calm = True
        """Whether no fault is active."""
        self.shard_of = lambda key: 0
        """Valid while `calm`."""
        self.calls = Counter()
        self.used = set()
        """(method, parameter) of all arguments so far."""
        self.history = deque(maxlen=12)
        self.loop = loop
        """Runs the calls of an AsyncClient, in another thread."""
        self.started = 0.0
        """When the last call started."""
        self.start_over(prefix)

    def start_over(self, prefix):
        """Continue with the keys of an unused prefix."""
        self.prefix, self.rows, self._last_versions = prefix, {}, {}
        self.tagged = [prefix + b"{%s}%d" % (prefix or b"tag", number) for number in range(4)]
        self.keys = [*(prefix + b"k%d" % number for number in range(8)), prefix + b"k1\0", prefix + b"k\xff"]
        self.keys += self.tagged

    # Calls

    def takes(self, method, option):
        return option in signature(type(self.db), method).parameters

    def call(self, method, *arguments, **options):
        if self.takes(method, "timeout"):
            options |= self.maybe(timeout=50)
        if isinstance(options.get("ttl"), int):
            options |= self.maybe(ttl=timedelta(seconds=options["ttl"]))
        if isinstance(options.get("ttl"), int | float) and self.takes(method, "ttl_ms") and self.rng.random() < 0.4:
            options["ttl_ms"] = round(options.pop("ttl") * 1000)
        bound = signature(type(self.db), method).bind(self.db, *arguments, **options)
        self.used.update((method, name) for name in bound.arguments)
        self.calls[method] += 1
        self.history.append((method, arguments, options))
        self.started = time.time()
        return self.wait(getattr(self.db, method)(*arguments, **options))

    def wait(self, result):
        return asyncio.run_coroutine_threadsafe(result, self.loop).result() if inspect.iscoroutine(result) else result

    def drain(self, scan):
        async def rows():
            return [row async for row in scan]

        return self.wait(rows()) if hasattr(scan, "__aiter__") else list(scan)

    @contextlib.contextmanager
    def inside(self, block):
        if isinstance(self.db, AsyncClient):
            yield self.wait(block.__aenter__())
            self.wait(block.__aexit__(None, None, None))
        else:
            with block as entered:
                yield entered

    # Arguments

    def maybe(self, **options):
        """Return each option with a chance of one in three."""
        return {name: value for name, value in options.items() if self.rng.random() < 1 / 3}

    def maybe_partial(self, method):
        return self.maybe(on_shard_error="partial") if self.takes(method, "on_shard_error") else {}

    def key(self):
        return self.rng.choice(self.keys)

    def some_keys(self, among=None):
        """Return keys with repetitions, or none."""
        return self.rng.choices(among or self.keys, k=self.rng.choice([0, 1, 2, 3, 5, 8, 12]))

    def value(self):
        number = b"%d" % self.rng.randrange(-(10**9), 10**9)
        repeats = 2100 if number.endswith((b"0", b"5")) else 200  # a table treats 16 KiB or more apart
        return self.rng.choice([number, number, number, b"", b"x" + number, b"\xff" + number * repeats])

    def ttl(self):
        return BRIEF_S if self.rng.random() < 0.2 else self.rng.randrange(10**6, 10**7)

    def condition(self, key):
        """Return a version to require, and whether the key has it."""
        version = self.rows[key].version if key in self.rows else 0
        if version is not None and self.rng.random() < 0.7:
            return version, True
        return (self.rng.choice([0, 1]) if key in self.rows else 1), False

    # The model

    def value_of(self, key, default=None):
        return self.rows[key].value if key in self.rows else default

    def wrote(self, key, value, ttl=None, version=None):
        """Note a write of the last call. A value of None is a delete."""
        if ttl == BRIEF_S:
            time.sleep(BRIEF_S + 0.002)
        if value is None or ttl == BRIEF_S:
            self.rows.pop(key, None)
            return
        self.rows[key] = Row(value, NEVER if ttl is None else (self.started + ttl, time.time() + ttl))
        if version is not None:
            self.check_new_version(key, version)
            self.rows[key].version = version

    def check_new_version(self, key, version):
        assert version > self._last_versions.get(key, 0), key
        self._last_versions[key] = version

    def check_versioned(self, key, found, default=None):
        row = self.rows.get(key)
        if row is not None and row.version is None and found != default:
            self.check_new_version(key, found[1])
            row.version = found[1]
        assert found == (default if row is None else (row.value, row.version)), key

    def check_ttl(self, key, ttl):
        earliest, latest = self.rows[key].expiry
        assert earliest - time.time() - TTL_SLACK_S <= ttl <= latest - self.started + TTL_SLACK_S, key

    def refill(self):
        """Overwrite half of the keys, so that a request that arrives late has something to damage."""
        pairs = {key: self.value() for key in self.rng.sample(self.keys, len(self.keys) // 2)}
        options = self.maybe(ttl=10**6)
        self.call("put_many", pairs, **options)
        for key, value in pairs.items():
            self.wrote(key, value, **options)

    def check_everything(self):
        found = self.drain(self.call("scan", prefix=self.prefix, with_ttl=True))
        assert [key for key, _, _ in found] == sorted(self.rows)
        for key, value, ttl in found:
            assert value == self.value_of(key), key
            self.check_ttl(key, ttl)
        if self.takes("get_many", "with_version"):
            for key, row in self.call("get_many", self.keys, with_version=True).items():
                self.check_versioned(key, row)

    @contextlib.contextmanager
    def explaining(self, situation):
        """Add the situation and the last calls to a failure."""
        try:
            yield
        except BaseException as error:
            error.add_note(f"{situation}: {type(self.db).__name__}, {self.partition}, {self.prefix}. Last calls:")
            for method, arguments, options in self.history:
                error.add_note(f"  {method} {arguments!r:.150} {options!r:.150}")
            raise
