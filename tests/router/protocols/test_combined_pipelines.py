"""Pipelines of many Redis connections at once, which the router combines."""

from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv.server.config import RouterSection
from shardkv.wire.features import EACH_VALUE, FEATURES
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.redis.runs import run_of
from tests.router.protocols.peers import RedisPeer, pack


def test_each_connection_gets_its_own_replies(world, redis):
    with ExitStack() as stack:
        peers = [stack.enter_context(RedisPeer(world.address)) for _ in range(8)]
        keys = [[f"{number}:{row}" for row in range(5)] for number in range(len(peers))]
        keys[3][2] = "k" * 70_000
        for peer, own in zip(peers, keys, strict=True):
            run = [*(("SET", key, key[:9]) for key in own), *(("GET", key) for key in own)]
            peer.send(b"".join(map(pack, ["SELECT 1", *run * 10])))
        for peer, own in zip(peers, keys, strict=True):
            replies = [peer.read()[:4] for _ in range(101)]
            sets = ["+OK" if len(key) < 9 else "-ERR" for key in own]
            gets = [key.encode() if len(key) < 9 else "-ERR" for key in own]
            assert replies == ["+OK", *(sets + gets) * 10]


@pytest.mark.parametrize(("features", "count"), [(FEATURES, 3), (FEATURES & ~EACH_VALUE, 2)])
async def test_a_run_repeats_a_key_only_if_every_node_gives_a_watch_each_value(features, count):
    backend = ProtocolBackend(RouterSection(), None, None)
    backend.features = Mock()
    backend.update(Mock(members={"a": SimpleNamespace(features=FEATURES), "b": SimpleNamespace(features=features)}))
    commands = [[b"SET", b"mark", b"1"], [b"SET", b"row", b""], [b"SET", b"mark", b"2"]]
    assert run_of(commands[0], commands, may_repeat=backend.records_each_value).count == count
