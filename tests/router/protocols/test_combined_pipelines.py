"""Pipelines of many Redis connections at once, which the router combines."""

from contextlib import ExitStack

from shardkv_router.protocols.redis.pipeline_batches import batch_of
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


def test_a_run_may_repeat_a_key():
    commands = [[b"SET", b"mark", b"1"], [b"SET", b"row", b""], [b"SET", b"mark", b"2"]]
    assert batch_of(commands[0], commands).count == 3
