"""Topics, the layer for Channels and Django's cache need only a new client."""

import asyncio
import signal
from contextlib import closing

import pytest

from shardkv.contrib.channels import ShardKVChannelLayer
from shardkv.contrib.django import ShardKVCache
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import FIFTH

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


async def through_channels(url):
    layer = ShardKVChannelLayer(url, timeout=60)
    try:
        channels = [await layer.new_channel(), "worker"]
        for channel in channels:
            await layer.group_add("room", channel)
        await layer.group_send("room", {"n": 1})
        return [await layer.receive(channel) for channel in channels]
    finally:
        await layer.close()


def test_a_subscriber_and_a_counter_miss_nothing_on_old_servers_and_through_their_upgrade(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = FIFTH
        world.start()
        url = f"shardkv://{world.addresses[0]}"
        assert asyncio.run(through_channels(url)) == [{"n": 1}] * 2
        cache = ShardKVCache(url, {"OPTIONS": {"timeout": 60}})
        cache.set("hits", 0, timeout=1000)

        def freeze_node():
            world.signal("node-1", signal.SIGSTOP)
            assert subscription.poll(1) == []
            world.signal("node-1", signal.SIGCONT)

        steps = [freeze_node, lambda: world.upgrade("router-1"), lambda: world.upgrade("node-1")]
        with world.client(timeout=60) as db, db.subscribe(prefix="news") as subscription:
            for number, step in enumerate(steps, 1):
                step()
                db.topic("news").publish_many([[number, each] for each in range(20_000)])
                assert [next(subscription).payload for _ in range(20_000)] == [[number, each] for each in range(20_000)]
                assert cache.incr("hits") == number
                assert 0 < cache.ttl("hits") <= 1000
                with pytest.raises(ValueError, match="no key"):
                    cache.incr("absent")
