"""Scripts that compute or list their keys: their cost, SCAN, and what they do while they wait."""

import asyncio
import signal
from contextlib import closing
from types import SimpleNamespace

import pytest

from shardkv.errors import ShardKVError, TransactionConflict
from shardkv.limits import DEFAULT_LIMITS, KIB
from shardkv.servers.config import RouterSection
from shardkv.transactions.cluster import ClusterBackend
from shardkv.wire.frames import Values
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.redis.scripts.messages import Need, Rows, Run
from shardkv_router.protocols.redis.scripts.workers import ScriptWorkers
from shardkv_router.protocols.redis.transaction import RedisAttempt
from shardkv_router.protocols.redis.workspace import ABSENT, Workspace
from tests.router.protocols.peers import NIL, RedisPeer, pack
from tests.worlds.lua_scripts import COUNT_COMPUTED, DELETE_LISTED, DELETE_SCANNED


def fill(redis, prefix, count, value="x"):
    assert redis("MSET", *(word for number in range(count) for word in (f"{prefix}{number}", value))) == "+OK"


def run_attempt(work, version_of):
    """Run one attempt, and return the number of keys that it read. `version_of` gets the number so far."""
    db = Database(SimpleNamespace(backend=None), DEFAULT_LIMITS, None, 0)
    attempt = RedisAttempt(db, ClusterBackend(bytes(24), DEFAULT_LIMITS, 1.0, may_pin=False), None)
    steps, keys_read = attempt.run(work), 0
    try:
        (read,) = next(steps)
        while True:
            count = len(read.keys)
            answer = Values(0, 0, [b""] * count, [version_of(keys_read)] * count, ttls=[0] * count)
            keys_read += count
            (read,) = steps.send([answer])
    except StopIteration:
        return keys_read


def test_keys_that_are_read_one_by_one_are_checked_once():
    def work(attempt):
        workspace = Workspace(attempt.rows, DEFAULT_LIMITS, 0)
        for key in map(b"%d".__mod__, range(500)):
            yield from attempt.fetch([key], values=True)
            workspace.get(key)
        return workspace, None

    assert run_attempt(work, lambda _: 1) == 500 + 499
    with pytest.raises(TransactionConflict):
        run_attempt(work, lambda keys_read: 1 + keys_read // 500)


def test_a_failure_counts_only_if_the_rows_showed_one_moment():
    def work(attempt):
        yield from attempt.fetch([b"a"], values=True)
        yield from attempt.fetch([b"b"], values=True)
        raise ShardKVError("Out of time.")

    with pytest.raises(ShardKVError, match="Out of time"):
        run_attempt(work, lambda _: 1)
    with pytest.raises(TransactionConflict):
        run_attempt(work, lambda keys_read: 1 + keys_read)


@pytest.mark.parametrize("count", [200, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("script", [DELETE_LISTED, DELETE_SCANNED, COUNT_COMPUTED], ids=["keys", "scan", "computed"])
def test_a_script_uses_its_keys_one_by_one(redis, script, count):
    fill(redis, "old:", count)
    redis("MSET old x older x")
    assert redis("EVAL", script, 0, "old:", count) == count
    assert redis("DBSIZE") == 2 + count * (script is COUNT_COMPUTED)


@pytest.mark.long
def test_a_script_with_too_many_keys_gets_an_error_that_is_not_retried(redis):
    fill(redis, "old:", 10_001)
    for script in (DELETE_LISTED, DELETE_SCANNED):
        reply = redis("EVAL", script, 0, "old:")
        assert reply.startswith("-ERR")
        assert "10000 keys" in reply
    assert redis("DBSIZE") == 10_001


@pytest.mark.long
def test_listed_values_count_against_the_limit_only_if_the_script_reads_them(redis):
    for prefix in "abcd":
        fill(redis, f"old:{prefix}", 100, bytes(100 * KIB))
    last = "local keys = redis.call('keys', 'old:*') return redis.call('strlen', keys[#keys])"
    assert redis("EVAL", last, 0) == 100 * KIB
    assert redis("EVAL", DELETE_LISTED, 0, "old:") == 400


def test_a_scan_continues_in_another_script_or_outside(world, redis):
    fill(redis, "key", 9)
    page = "return redis.pcall('scan', ARGV[1], 'count', 3)"
    cursor, first = redis("EVAL", page, 0, 0)
    cursor, second = redis("SCAN", cursor, "COUNT", 3)
    with RedisPeer(world.address_of("router-2")) as other:
        _, (cursor, third) = other.pipeline("SELECT 1", ["EVAL_RO", page, 0, cursor])
    assert first + second + third == redis("KEYS *")
    assert redis("EVAL", page, 0, cursor) == [b"0", []]
    assert redis("EVAL", page, 0, 5) == "-ERR invalid cursor"


def test_a_script_that_waits_for_rows_yields_its_worker():
    async def main():
        workers = ScriptWorkers(RouterSection(lua_workers=1, command_timeout_ms=30_000), DEFAULT_LIMITS)
        reading = Run(b"return redis.call('get', 'a')", b"digest", [])
        try:
            with closing(workers.start(reading)) as waiting:
                assert await waiting.answer() == Need([b"a"])
                with closing(workers.start(Run(b"return 1", b"digest", []))) as other:
                    assert (await other.answer()).reply == b":1\r\n"
                waiting.supply(Rows({b"a": ABSENT}))
                assert await waiting.answer() is None
        finally:
            await workers.close()

    asyncio.run(main())


@pytest.mark.long
def test_scripts_on_a_frozen_node_delay_no_other_script(world, redis):
    """A router has four workers."""
    fill(redis, "key", 32)
    peers = [RedisPeer(world.address) for _ in range(6)]
    world.kill("node-2", number=signal.SIGSTOP)
    try:
        for peer in peers:
            peer("SELECT 1")
            peer.send(pack("PING") + pack(["EVAL", COUNT_COMPUTED, 0, "key", 32]))
            peer.read()
        assert redis("EVAL", "", 0) == NIL
    finally:
        world.kill("node-2", number=signal.SIGCONT)
    for peer in peers:
        with peer:
            assert peer.read() == 32
