"""Plain calls from Python, and commands on the Redis port, beside one Redis server."""

import asyncio
import random
import subprocess
from collections.abc import Iterator
from functools import partial
from urllib.parse import urlsplit

import redis
import redis.asyncio

from shardkv import AsyncClient, Client
from tests.bench.figures import Effort, comparison, rate
from tests.bench.replica_speed import CALLS, calls_per_s
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE
from tests.bench.stores import BenchStore, launched, redis_store

TURN_S = 1.5
BATCH_KEYS, TASKS = 100, 64
RANDOM_KEY = "key:__rand_int__"
SET, GET = ("SET", RANDOM_KEY, "v" * 100), ("GET", RANDOM_KEY)
SCRIPT = ("EVAL", "return redis.call('INCR', KEYS[1])", "1", f"count:{RANDOM_KEY}")
COMMANDS = {
    "`SET`, 50 connections with pipelines of 32": (SET, 50, 32, 200_000),
    "`GET`, 50 connections with pipelines of 32": (GET, 50, 32, 200_000),
    "`SET`, 50 connections": (SET, 50, 1, 30_000),
    "`GET`, 50 connections": (GET, 50, 1, 30_000),
    "`SET`, one connection": (SET, 1, 1, 3_000),
    "`GET`, one connection": (GET, 1, 1, 6_000),
    "a Lua script with one `INCR`, one connection": (SCRIPT, 1, 1, 1_000),
}
"""The command, the connections, the length of a pipeline, and the commands in a turn."""


class RedisAsClient(redis.Redis):
    put, put_many, get_many = redis.Redis.set, redis.Redis.mset, redis.Redis.mget


class RedisAsAsyncClient(redis.asyncio.Redis):
    put = redis.asyncio.Redis.set


def batch() -> list[bytes]:
    first = random.randrange(len(KEYS) - BATCH_KEYS)
    return KEYS[first : first + BATCH_KEYS]


def tasks_turn(name: str, seconds: float, store: BenchStore) -> float:
    async def run() -> float:
        connect = partial(AsyncClient, timeout=TIMEOUT_S) if store.admin else RedisAsAsyncClient.from_url
        async with connect(store.address) as db:
            await calls_per_s(db, CALLS[name], TASKS, seconds / 4)  # opens the connections
            return await calls_per_s(db, CALLS[name], TASKS, seconds)

    return asyncio.run(run())


def from_python(effort: Effort) -> Iterator[str]:
    assert redis.utils.HIREDIS_AVAILABLE, "Redis would be slower than it can be. Install hiredis."
    yield """shardkv has the defaults of `cluster up`: three nodes, one copy and Unix sockets. Redis also uses a Unix
        socket, and redis-py with `hiredis`. All rows are in memory."""
    seconds = TURN_S * effort.scale
    with (
        launched() as cluster,
        redis_store(sockets=True) as server,
        Client(cluster.address, timeout=TIMEOUT_S) as ours,
        RedisAsClient.from_url(server.address) as theirs,
    ):

        def turns(call, keys=1):
            return effort.turns(lambda db: keys * rate(partial(call, db), seconds), [ours, theirs])

        def put_many(db):
            db.put_many(dict.fromkeys(batch(), VALUE))

        for db in (ours, theirs):
            db.put_many(dict.fromkeys(KEYS, VALUE))
            assert all(db.get(key) == VALUE for key in batch())  # the client also learns the routes
        rows = {
            "put, one caller": turns(lambda db: db.put(random.choice(KEYS), VALUE)),
            "get, one caller": turns(lambda db: db.get(random.choice(KEYS))),
            "`put_many` of 100, `MSET`": turns(put_many, BATCH_KEYS),
            "`get_many` of 100, `MGET`": turns(lambda db: db.get_many(batch()), BATCH_KEYS),
        }
        for name in CALLS:
            rows[f"{name}, {TASKS} asyncio tasks"] = effort.turns(partial(tasks_turn, name, seconds), [cluster, server])
        with ours.watch(prefix="user:"):
            rows["`put_many` while shardkv records changes for a watch"] = turns(put_many, BATCH_KEYS)
    yield comparison("keys per second", ["Redis"], rows)


def commands_turn(title: str, effort: Effort, store: BenchStore) -> float:
    command, connections, pipeline, count = COMMANDS[title]
    count = effort.scaled(count, least=connections * pipeline)
    options = ("-p", urlsplit(store.address).port, "-c", connections, "-P", pipeline, "-n", count, "-r", 20_000)
    before_s = store.cpu_s()
    subprocess.run(["redis-benchmark", *map(str, options), *command], check=True, capture_output=True)
    return count / (store.cpu_s() - before_s)


def redis_port(effort: Effort) -> Iterator[str]:
    yield "`redis-benchmark` uses 20,000 keys over TCP, on a router with one node, and on one Redis server."
    with launched("--nodes=1", "--lua") as cluster, redis_store() as server:
        with redis.Redis(port=urlsplit(cluster.address).port) as db:
            db.execute_command(*SCRIPT)  # starts the worker for scripts
        rows = {title: effort.turns(partial(commands_turn, title, effort), [cluster, server]) for title in COMMANDS}
    yield comparison("commands per second of server CPU time", ["Redis"], rows)
