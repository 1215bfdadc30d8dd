"""Wherever callers share a frame or a commit, each gets what it would get alone, and a watch gets all their writes."""

import asyncio
import os
from contextlib import ExitStack

import pytest

from shardkv import Admin, AsyncClient, ShardKVError, StorageError
from tests.router.protocols.peers import RedisPeer, pack
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.waiting import until

pytestmark = pytest.mark.long

CONFIG = """
[engine]
durability = "os"
[router]
command_timeout_ms = 60_000
[limits]
key_bytes_max = 100
value_bytes_max = 1200
"""
CALLERS = 8
PASSWORD = "a password of the test"
ROWS = {f"a{number:04}": os.urandom(1000) for number in range(1000)}
SCRIPT = "redis.call('incr', KEYS[1]) return redis.call('getset', ARGV[1], ARGV[2])"
WAYS = {
    "crowd of SETs": lambda key, value: [["SET", key, value]],
    "crowd of GETs": lambda key, value: [["GET", key]],
    "combined SETs": lambda key, value: [["SET", f"n:{os.urandom(8).hex()}", ""], ["SET", key, value]],
    "combined GETs": lambda key, value: [["GET", "n"], ["GET", key]],
    "commit group of blocks": lambda key, value: ["MULTI", "INCR n:total", ["GETSET", key, value], "EXEC"],
    "commit group of scripts": lambda key, value: [["EVAL", SCRIPT, 1, "n:total", key, value]],
}


def fails(call, *arguments):
    try:
        call(*arguments)
    except StorageError:
        return True
    return False


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """Its shard below "m" is damaged, and refuses writes. The user may use the keys that start with "a" or "n"."""
    options = "--nodes", "1", "--lua", "--partition", "range", "--split-at", "m", "--memtable-bytes", "1M"
    with cluster_world(tmp_path_factory.mktemp("shared"), *options, config=CONFIG) as world:
        with world.client(timeout=60) as db, Admin(world.address, timeout=60) as admin:
            admin.add_user("app", password=PASSWORD)
            for right in "read", "write":
                admin.grant("app", right, prefix="a")
                admin.grant("app", right, prefix="n")
            db.put_many(ROWS)
            admin.compact()
        world.stop()
        for table in [each for each in world.data_dir.rglob("*.sst") if each.stat().st_size > 100_000]:
            with table.open("r+b") as file:
                os.pwrite(file.fileno(), b"damage", table.stat().st_size // 2)
        world.start()
        with world.client(timeout=60) as db:
            unreadable = next(key for key in ROWS if fails(db.get, key))
            until(lambda: fails(db.put_many, {f"{key}+": value for key, value in ROWS.items()}), timeout_s=60)
        world.bad_rows = {
            "empty key": ("", "1"),
            "long key": ("n" * 101, "1"),
            "denied key": ("z", "1"),
            "damaged block": (unreadable, "1"),
            "long value": ("n:long", "1" * 1201),
            "blocked shard": ("a", "1"),
        }
        yield world


def last_replies(world, calls):
    """Send each list of commands on a connection of its own, so that the router gets them all in one tick."""
    with ExitStack() as stack:
        peers = [stack.enter_context(RedisPeer(world.address)) for _ in calls]
        for peer in peers:
            assert peer("AUTH", "app", PASSWORD) == "+OK"
        with frozen(world, "router-1"):
            for peer, commands in zip(peers, calls, strict=True):
                peer.send(b"".join(map(pack, commands)))
        return [[peer.read() for _ in commands][-1] for peer, commands in zip(peers, calls, strict=True)]


def rows_around(bad_row):
    rows = [(f"n:{number}", "1") for number in range(CALLERS)]
    rows[4] = bad_row
    return rows


def expected_failures(cause, *, reads):
    return [] if reads and cause in ("long value", "blocked shard") else [4]


@pytest.mark.parametrize("way", WAYS)
def test_no_redis_client_gets_the_error_of_another(world, way):
    for cause, bad_row in world.bad_rows.items():
        if (cause, way) == (
            "long value",
            "commit group of blocks",
        ):  # the parser closes that connection before its EXEC
            continue
        replies = last_replies(world, [WAYS[way](*row) for row in rows_around(bad_row)])
        failed = [place for place, reply in enumerate(replies) if isinstance(reply, str) and reply.startswith("-")]
        assert failed == expected_failures(cause, reads="GETs" in way), (cause, replies)


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("reads", [True, False])
async def test_no_task_gets_the_error_of_another(world, direct, reads):
    async def call(key, value):
        return await (db.get(key) if reads else db.put(key, value))

    async with AsyncClient(world.address, user="app", password=PASSWORD, direct=direct, timeout=60) as db:
        for _ in range(200):  # it connects to the nodes once it is in use
            await db.get("n")
        for cause, bad_row in world.bad_rows.items():
            results = await asyncio.gather(*(call(*row) for row in rows_around(bad_row)), return_exceptions=True)
            failed = [place for place, result in enumerate(results) if isinstance(result, ShardKVError)]
            assert failed == expected_failures(cause, reads=reads), (cause, results)


@pytest.mark.parametrize("way", [*(way for way in WAYS if "GETs" not in way), "pipeline", "tasks"])
def test_a_watch_gets_the_write_of_each_caller(world, way):
    key, values = f"n:{way}", [b"%d" % number for number in range(CALLERS)]

    async def put_all():
        async with AsyncClient(world.address, timeout=60) as db:
            await asyncio.gather(*(db.put(key, value) for value in values))

    with world.client(timeout=60) as db, db.watch(key) as watch:
        if way == "tasks":
            asyncio.run(put_all())
        elif way == "pipeline":
            last_replies(world, [[["SET", key, value] for value in values]])
        else:
            last_replies(world, [WAYS[way](key, value) for value in values])
        watch.catch_up()
        seen = []
        while not watch.is_caught_up:
            seen += [event.value for event in watch.poll(1)]
    assert sorted(seen) == values
