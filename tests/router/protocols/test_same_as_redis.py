"""The same random commands get the same replies from shardkv and from a real redis-server."""

import hashlib
import random
import time

import pytest

from tests.bench import cluster_servers
from tests.cases import seeds
from tests.router.protocols.commands import STEP_S, Commands
from tests.router.protocols.peers import RedisPeer, needs
from tests.router.protocols.scripts.random_scripts import json_text, random_eval

pytestmark = needs("redis-server")


@pytest.fixture
def real(tmp_path):
    with (
        cluster_servers.redis(tmp_path / "redis", "no") as running,
        RedisPeer(f"{running.server.host}:{running.server.port}") as peer,
    ):
        yield peer


def comparable(command, reply):
    name = command[0].upper()
    if name in ("TTL", "PTTL") and isinstance(reply, int) and reply > 0:
        return round(reply / STEP_S / (1000 if name == "PTTL" else 1))
    if name in ("EXPIRETIME", "PEXPIRETIME") and isinstance(reply, int) and reply > 0:
        return round((reply / (1000 if name == "PEXPIRETIME" else 1) - time.time()) / STEP_S)
    return sorted(reply) if name == "KEYS" and isinstance(reply, list) else reply


def replies_of(peer, commands):
    replies = list(map(comparable, commands, peer.pipeline(*commands), strict=False))
    if commands[-1] == ["EXEC"] and isinstance(replies[-1], list):
        queued = [command for command, reply in zip(commands, replies, strict=True) if reply == "+QUEUED"]
        replies[-1] = [comparable(*pair) for pair in zip(queued, replies[-1], strict=True)]
    return replies


@pytest.mark.parametrize("seed", seeds(1, long=2))
def test_random_commands(redis, real, seed):
    pipelines = 1500 if seed else 50
    ours, theirs = (peer("HELLO", 2 + seed % 2) for peer in (redis, real))
    assert (type(ours), len(ours)) == (type(theirs), len(theirs))
    source = Commands(random.Random(seed), int(time.time()))
    for _ in range(pipelines):
        commands = source.pipeline()
        assert replies_of(redis, commands) == replies_of(real, commands), f"{commands!s:.2000}"


@pytest.mark.parametrize("seed", seeds(1, long=2))
def test_random_scripts(redis, real, seed):
    scripts = 500 if seed else 60
    redis("HELLO", 2 + seed % 2), real("HELLO", 2 + seed % 2)
    rng = random.Random(seed)
    source = Commands(rng, int(time.time()))
    for _ in range(scripts):
        commands = [random_eval(rng, source), source.one("TTL key, GET key")]
        if rng.random() < 0.2:
            commands = [
                ["MULTI"],
                source.one("SET key value, DEL key", 0),
                *commands,
                random_eval(rng, source),
                ["EXEC"],
            ]
        assert replies_of(redis, commands) == replies_of(real, commands), f"{commands!s:.2000}"


@pytest.mark.parametrize("seed", seeds(1, long=1))
def test_random_json(redis, real, seed):
    script = """local results = {}
        for at, text in ipairs(ARGV) do
            local is_ok, value = pcall(cjson.decode, text)
            results[at] = is_ok and select(2, pcall(cjson.encode, value)) or value
        end
        return results"""
    rng = random.Random(seed)
    for _ in range(30 if seed else 1):
        texts = [json_text(rng) for _ in range(1000)]
        for text, ours, theirs in zip(
            texts, redis("EVAL", script, 0, *texts), real("EVAL", script, 0, *texts), strict=True
        ):
            assert ours == theirs, text


def test_commands_about_scripts(redis, real):
    digest, writing = hashlib.sha1(b"return 1").hexdigest(), "local x = redis.call('set', 'a', 1)"
    commands = [
        ["SCRIPT", "FLUSH"],
        ["EVALSHA", digest, 0],
        ["SCRIPT", "LOAD", "return 1"],
        ["EVALSHA", digest.upper(), 0],
    ]
    commands += [
        ["SCRIPT", "EXISTS", digest, "x"],
        ["SCRIPT", "LOAD", "if"],
        ["SCRIPT", "FLUSH", "x"],
        ["EVALSHA", "x", 0],
    ]
    commands += [["EVAL", "return 1", count, "a"] for count in (-1, 2, "y")] + [
        ["EVAL_RO", writing, 0],
        ["EVAL", "", 0],
    ]
    commands += [
        ["EVAL", f"#!{line}\n{writing}", 0] for line in ("lua", "js", "lua x", "lua flags=x", "lua flags=no-writes")
    ]
    commands += [["SCRIPT", "FLUSH", "async"], ["EVAL", "return 1", 0], ["EVALSHA_RO", digest, 0]]
    assert replies_of(redis, commands) == replies_of(real, commands)


def test_scan_in_scripts(redis, real):
    """Pages differ between servers, so each script sorts the keys of all of them."""
    script = """if ARGV[1] ~= '' then redis.call('set', ARGV[1], 1) redis.call('del', ARGV[2]) end
        local cursor, found, keys = '0', {}, {}
        repeat
            local page = redis.pcall('scan', cursor, unpack(ARGV, 3))
            if page.err then return page end
            for _, key in ipairs(page[2]) do found[key] = true end
            cursor = page[1]
        until cursor == '0'
        for key in pairs(found) do keys[#keys + 1] = key .. redis.call('get', key) end
        table.sort(keys)
        return keys"""
    rng = random.Random(0)

    def key():
        return "".join(rng.choices("abc", k=rng.randint(1, 3)))

    def option():
        pattern = "".join(rng.choices("abc**?", k=rng.randint(1, 3)))
        usual = [["MATCH", pattern], ["COUNT", rng.randint(1, 20)]]
        return rng.choice([*usual * 5, ["TYPE", "string"], ["TYPE", "list"], ["COUNT", 0], ["COUNT", "x"], ["MATCH"]])

    commands = [["SET", key(), number] for number in range(30)]
    for _ in range(40):
        scan = ["EVAL", script, 0, rng.choice(["", key()]), key(), *option(), *option()]
        commands += rng.choice([[scan], [["MULTI"], ["SET", key(), 2], ["DEL", key()], scan, ["EXEC"]]])
    commands += [["EVAL", f"return redis.pcall('scan'{cursor})", 0] for cursor in ("", ", 'x'")]
    for command, ours, theirs in zip(commands, redis.pipeline(*commands), real.pipeline(*commands), strict=True):
        assert ours == theirs, command[3:]


def test_random_patterns(redis, real):
    rng = random.Random(0)
    keys = ["".join(rng.choices("ab-]^\\*", k=rng.randint(1, 3))) for _ in range(100)]
    commands = [["SET", key, 1] for key in keys]
    commands += [["KEYS", "".join(rng.choices("ab-[[]]^\\**?", k=rng.randint(1, 6)))] for _ in range(150)]
    for command, ours, theirs in zip(commands, replies_of(redis, commands), replies_of(real, commands), strict=True):
        assert ours == theirs, command
