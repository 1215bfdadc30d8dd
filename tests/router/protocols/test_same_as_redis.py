"""The same random commands get the same replies from shardkv and from a real redis-server."""

from __future__ import annotations

import random
import time

import pytest

from tests.bench import cluster_servers
from tests.router.protocols.commands import STEP_S, Commands
from tests.router.protocols.peers import RedisPeer, needs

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
    replies = list(map(comparable, commands, peer.pipeline(*commands)))
    if commands[-1] == ["EXEC"] and isinstance(replies[-1], list):
        queued = [command for command, reply in zip(commands, replies, strict=True) if reply == "+QUEUED"]
        replies[-1] = [comparable(*pair) for pair in zip(queued, replies[-1], strict=True)]
    return replies


@pytest.mark.parametrize(
    ("seed", "pipelines"),
    [(0, 250), (1, 250), *(pytest.param(seed, 4000, marks=pytest.mark.long) for seed in range(2, 6))],
)
def test_random_commands(redis, real, seed, pipelines):
    ours, theirs = (peer("HELLO", 2 + seed % 2) for peer in (redis, real))
    assert (type(ours), len(ours)) == (type(theirs), len(theirs))
    source = Commands(random.Random(seed), int(time.time()))
    for _ in range(pipelines):
        commands = source.pipeline()
        assert replies_of(redis, commands) == replies_of(real, commands), f"{commands!s:.2000}"


def test_random_patterns(redis, real):
    rng = random.Random(0)
    keys = ["".join(rng.choices("ab-]^\\*", k=rng.randint(1, 3))) for _ in range(100)]
    commands = [["SET", key, 1] for key in keys]
    commands += [["KEYS", "".join(rng.choices("ab-[[]]^\\**?", k=rng.randint(1, 6)))] for _ in range(150)]
    for command, ours, theirs in zip(commands, replies_of(redis, commands), replies_of(real, commands), strict=True):
        assert ours == theirs, command
