"""Scripts as transactions, and their cache."""

import random
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shardkv import Admin
from shardkv.limits import MIB
from shardkv_router.protocols.redis.scripts import cache
from tests.router.protocols.conftest import FAST
from tests.router.protocols.peers import NIL, NIL_ARRAY, RedisPeer
from tests.worlds.cluster import cluster_world
from tests.worlds.lua_scripts import ACCOUNTS, TOTAL, TRANSFER


def peak_bytes(pid):
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])


def test_the_example_of_the_manual(redis):
    page = (Path(__file__).parents[4] / "docs/redis.md").read_text()
    command, shown = re.search(r"^\$ redis-cli -p 7400 (EVAL .*)\n\(integer\) (.*)", page, re.M).groups()
    assert redis(*shlex.split(command)) == int(shown)


def test_a_script_that_fails_writes_nothing_and_one_that_returns_an_error_writes(redis):
    writes = "redis.call('mset', 'a', 1, 'b', 2) "
    assert redis("EVAL", writes + "error('boom')", 0).startswith("-ERR user_script:1: boom script: ")
    assert "not an integer" in redis("EVAL", writes + "return redis.call('incrby', 'a', 'y')", 0)
    assert redis("EVAL", "redis.pcall('mset', 'a', 1, '', 2) return redis.call('get', 'a')", 0) == NIL
    assert redis("DBSIZE") == 0
    assert redis("EVAL", writes + "return redis.error_reply('LIMIT reached')", 0) == "-LIMIT reached"
    assert redis("MGET a b") == [b"1", b"2"]


@pytest.mark.parametrize("rounds", [4, pytest.param(200, marks=pytest.mark.long)])
def test_competing_scripts_apply_once_and_see_one_moment(world, redis, rounds):
    """Half of the callers declare no keys."""
    redis("SET transfers 0")

    def work(caller):
        rng, numbers = random.Random(caller), []
        with RedisPeer(world.address_of(f"router-{caller // 2 + 1}")) as peer:
            peer("SELECT 1")
            for _ in range(rounds):
                pair = rng.sample(ACCOUNTS, 2)
                keys = [*pair, "transfers"] * (caller % 2)
                numbers.append(peer("EVAL", TRANSFER, len(keys), *keys, *pair))
                keys = ACCOUNTS * (caller % 2)
                assert peer("EVAL", TOTAL, len(keys), *keys, *ACCOUNTS) == 0
        return numbers

    with ThreadPoolExecutor(4) as pool:
        numbers = [number for some in pool.map(work, range(4)) for number in some]
    assert set(numbers) == set(range(1, 4 * rounds + 1))


@pytest.mark.long
def test_keys_in_a_script_sees_its_writes_and_admits_no_other_key(world, redis):
    redis("MSET seat:1 x seat:2 x other x")
    changing = "redis.call('del', 'seat:1') redis.call('set', 'seat:3', 1) return redis.call('keys', 'seat:?')"
    assert redis("EVAL", changing, 0) == [b"seat:2", b"seat:3"]
    take = "if #redis.call('keys', 'seat:*') < 12 then return redis.call('setnx', 'seat:' .. ARGV[1], 1) end return 0"

    def work(caller):
        with RedisPeer(world.address) as peer:
            return sum(peer.pipeline("SELECT 1", *(["EVAL", take, 0, f"{caller}.{n}"] for n in range(5)))[1:])

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(work, range(4))) == 10


def test_scripts_in_a_multi_see_its_other_commands(redis):
    redis("MSET a 1 b 1")
    listing = ["EVAL", "return {redis.call('incr', 'c'), redis.call('keys', '*')}", 0]
    failing = ["EVAL", "redis.call('set', 'c', 0) error('boom')", 0]
    *_, results = redis.pipeline(
        "WATCH a", "MULTI", "DEL b", "SET c 5", listing, failing, "EVALSHA x 0", "GET c", "EXEC"
    )
    assert [*results[:3], results[3][:4], results[4][:9], results[5]] == [
        1,
        "+OK",
        [6, [b"a", b"c"]],
        "-ERR",
        "-NOSCRIPT",
        b"6",
    ]
    assert redis.pipeline("WATCH a", "INCR a", "MULTI", listing, "EXEC", "GET c")[-2:] == [NIL_ARRAY, b"6"]


def test_a_counter_keeps_its_time_of_expiry(world, redis):
    """Writing back the TTL that was read would extend a rate limiter's window with each hit."""
    redis("SET hits 0 EX 1000")
    before = redis("PTTL hits")
    slow = """local function now() local time = redis.call('time') return time[1] + time[2] / 1e6 end
        local start = now() repeat for _ = 1, 1e4 do end until now() > start + 0.1
        return redis.call('incr', KEYS[1])"""
    assert redis("EVAL", slow, 1, "hits") == 1
    assert 0 < redis("PTTL hits") <= before - 99


def test_a_script_is_loaded_and_flushed_for_all_routers(world, redis):
    with RedisPeer(world.address_of("router-1")) as one, RedisPeer(world.address_of("router-2")) as other:
        digest = one("SCRIPT", "LOAD", "return ARGV[1]")
        assert other("SCRIPT", "EXISTS", *["0" * 40] * 20, digest) == [0] * 20 + [1]
        assert other("EVALSHA", digest, 0, "hello") == b"hello"
        assert other("SCRIPT FLUSH") == "+OK"
        assert (
            one("EVALSHA", digest, 0) == other("EVALSHA", digest, 0) == "-NOSCRIPT No matching script. Please use EVAL."
        )


@pytest.mark.long
def test_a_multi_holds_one_copy_of_a_script_from_another_router(world, redis):
    with RedisPeer(world.address_of("router-1")) as one, RedisPeer(world.address_of("router-2")) as other:
        digest = one("SCRIPT", "LOAD", "return 1".ljust(MIB))
        before = peak_bytes(world.pid("router-2"))
        assert other.pipeline("MULTI", *[["EVALSHA", digest, 0]] * 200, "EXEC")[-1] == [1] * 200
        assert peak_bytes(world.pid("router-2")) - before < 50 * MIB


def test_the_cache_is_bounded_and_generated_scripts_do_not_evict_loaded_ones():
    scripts, large = cache.ScriptCache(), bytes(cache.BYTES_MAX // 2)
    scripts.add(b"loaded", b"", loaded=True)
    for number in range(cache.SCRIPTS_MAX + 2):
        scripts.add(b"%d" % number, b"x")
        scripts.get(b"0")
    assert [scripts.get(name) for name in (b"loaded", b"0", b"2", b"3")] == [b"", b"x", None, b"x"]
    for name in (b"a", b"b", b"c"):
        scripts.add(name, large)
    assert [scripts.get(name) for name in (b"loaded", b"a", b"b")] == [b"", None, large]


@pytest.mark.long
def test_the_rights_of_the_caller_apply_to_every_key(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--lua", config=FAST) as world, RedisPeer(world.address) as redis:
        redis("MSET mine:a 1 shared:a 2 secret 3")
        data = ("--data-dir", str(world.data_dir))
        token = world.run("user", "add", "ann", *data).strip()
        world.run("user", "grant", "ann", "write", "--prefix", "mine:", *data)
        world.run("user", "grant", "ann", "read", "--prefix", "shared:", *data)
        with RedisPeer(world.address) as ann:
            assert ann("AUTH", "ann", token) == "+OK"
            assert ann("EVAL", "return redis.call('mget', 'mine:a', 'shared:a')", 0) == [b"1", b"2"]
            for script, keys in [
                ("return redis.call('get', KEYS[1])", ["secret"]),
                ("redis.call('incr', 'mine:a') return {pcall(redis.call, 'get', 'secret')}", []),
                ("redis.call('incr', 'mine:a') redis.pcall('set', 'shared:a', 0)", []),
                ("return redis.call('keys', '*')", []),
            ]:
                assert ann("EVAL", script, len(keys), *keys).startswith("-NOPERM"), script
            assert ann("EVAL", "return redis.call('incr', 'mine:a')", 0) == 2
            assert ann("SCRIPT FLUSH").startswith("-NOPERM")
            assert (ann("CLIENT LIST").count(b"id="), redis("CLIENT LIST").count(b"id=")) == (1, 2)
            assert [b"db0" in peer("INFO keyspace") for peer in (ann, redis)] == [False, True]
        assert redis("MGET mine:a shared:a") == [b"2", b"2"]


@pytest.mark.long
def test_while_scripts_are_off_the_refusal_the_status_and_the_log_say_so(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--no-lua", config=FAST) as world, RedisPeer(world.address) as redis:
        status = ("cluster", "status", "--data-dir", str(world.data_dir))
        assert "Lua" not in world.run(*status)
        for command in ("EVAL return 0", "SCRIPT LOAD return"):
            assert "run `shardkv cluster down`, then `shardkv cluster up --lua`" in redis(command)
        assert "router-1 refused 2 Lua scripts. To let every client" in world.run(*status, check=True)
        assert "script_refused advice='To let every client run scripts" in world.logs()
        with Admin(world.address) as admin:
            assert admin.status().refused_scripts == {"router-1": 2}
