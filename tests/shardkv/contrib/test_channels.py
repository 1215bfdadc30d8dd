"""The layer for Django Channels. Each layer object stands for a process."""

import asyncio
import itertools
import os
import subprocess
import sys
import threading

import pytest
from channels.exceptions import ChannelFull, MessageTooLarge
from django.core.exceptions import ImproperlyConfigured
from django.utils.safestring import mark_safe

from shardkv import AsyncClient, Client, ClientClosed, Limits, Overloaded
from shardkv.contrib.channels import ShardKVChannelLayer, mailboxes
from shardkv.contrib.channels.mailboxes import ChannelMailboxes
from tests.shardkv.contrib.blocked_writes import fail_once
from tests.worlds.cluster import cluster_world
from tests.worlds.documents import section_of
from tests.worlds.waiting import async_until, until

RUN_PAGE = r"""
import doctest, re, sys
from django.conf import settings

page = sys.stdin.read()
names = {}
exec(re.search(r"(?ms)^```python\n(.*?)^```", page)[1], names)
settings.configure(CHANNEL_LAYERS=names["CHANNEL_LAYERS"])
outcome = doctest.DocTestRunner().run(doctest.DocTestParser().get_doctest(page, {}, "Channels", None, 0))
sys.exit(outcome.failed or not outcome.attempted)
"""
_numbers = itertools.count()


@pytest.fixture(scope="module")
def url(shared_cluster):
    return f"shardkv://{shared_cluster.address}/{shared_cluster.either_keyspace(shards=2)}"


@pytest.fixture
def prefix():
    return f"site{next(_numbers)}"


@pytest.fixture
def new_layer(url, prefix):
    layers = []

    def new_layer(location=url, **config):
        layers.append(ShardKVChannelLayer(location, **{"prefix": prefix, "timeout": 60} | config))
        return layers[-1]

    yield new_layer
    for layer in layers:
        asyncio.run(layer.close())


async def numbers(layer, channel, count):
    return [(await layer.receive(channel))["n"] for _ in range(count)]


@pytest.mark.long
def test_the_manual_shows_what_happens(url):
    page = section_of("web-applications.md", "Channels").replace("shardkv://127.0.0.1:7400", url)
    done = subprocess.run([sys.executable, "-c", RUN_PAGE], input=page, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout


async def test_a_group_reaches_its_members_in_all_processes_in_order(new_layer):
    first, second, sender = new_layer(), new_layer(), new_layer()
    members = [(layer, await layer.new_channel()) for layer in (first, first, second)] + [(second, "worker")]
    for _, channel in members:
        await sender.group_add("room", channel)
    await sender.group_send("room", {"n": 1})
    await first.group_discard("room", members[0][1])
    await sender.group_send("room", {"n": 2})
    for _, channel in members:
        await sender.send(channel, {"n": 3})
    assert await numbers(*members[0], 2) == [1, 3]
    assert [await numbers(*member, 3) for member in members[1:]] == [[1, 2, 3]] * 3
    with pytest.raises(ValueError, match="another process"):
        await second.receive(members[0][1])


async def test_format_1_is_read_and_written(new_layer, url, prefix):
    """Never change these bytes: they are what running sites have stored."""
    envelope = b"\x93\x01\x91\xa4work\xc4\x04\x81\xa1n\x07"
    layer = new_layer(expiry=50, group_expiry=500)
    channel = await layer.new_channel()
    topic = f"{prefix}:{channel.partition('!')[0].removeprefix('specific.')}"
    with Client(url, timeout=60) as db, db.subscribe(topic) as subscription:
        db.put(f"{prefix}:group:{{old}}:work", "", ttl=600)
        await layer.group_send("old", {"n": 7})
        await layer.group_add("new", channel)
        [(key, value, ttl)] = db.scan(prefix=f"{prefix}:channel:{{work}}:", with_ttl=True)
        assert (len(key.rpartition(b":")[2]), value, 0 < ttl <= 50) == (24, envelope, True)
        assert 50 < db.ttl(f"{prefix}:group:{{new}}:{channel}") <= 500
        assert await layer.receive("work") == {"n": 7}
        await layer.send(channel, {"n": 7})
        assert next(subscription).payload == envelope.replace(b"\xa4work", b"\xd9\x3a" + channel.encode())
        db.topic(topic).publish_many([b"\x93\x02\x90\xc4\x00", "text"])
        await layer.send(channel, {"n": 8})
        assert await numbers(layer, channel, 2) == [7, 8]


async def test_each_message_of_a_normal_channel_has_one_receiver(new_layer):
    layers = [new_layer(), new_layer()]
    receivers = [asyncio.ensure_future(numbers(layer, "work", 3)) for layer in layers * 2]
    for number in range(12):
        await layers[0].send("work", {"n": number})
    assert sorted(itertools.chain(*await asyncio.gather(*receivers))) == list(range(12))


@pytest.mark.parametrize("is_normal", [True, False])
async def test_a_cancelled_receive_loses_nothing(new_layer, is_normal):
    layer = new_layer()
    channel = "work" if is_normal else await layer.new_channel()
    received = []
    for number in range(10):
        await layer.send(channel, {"n": number})
        receiving = asyncio.ensure_future(layer.receive(channel))
        await asyncio.wait([receiving], timeout=number / 2000)
        if not receiving.cancel():
            received.append(receiving.result()["n"])
    assert sorted(received + await numbers(layer, channel, 10 - len(received))) == list(range(10))


async def test_a_message_on_its_way_to_a_cancelled_receive_reaches_the_next(new_layer, monkeypatch):
    layer = new_layer()
    pop = layer._io_thread._db.pop
    popped = threading.Event()
    answered = threading.Event()

    async def slow_pop(key):
        data = await pop(key)
        popped.set()
        await asyncio.to_thread(answered.wait, 60)
        return data

    monkeypatch.setattr(layer._io_thread._db, "pop", slow_pop)
    await layer.send("work", {"n": 1})
    first = asyncio.ensure_future(layer.receive("work"))
    await asyncio.to_thread(popped.wait, 60)
    first.cancel()
    second = asyncio.ensure_future(layer.receive("work"))
    await layer.group_add("any", "work")  # by now, it has found its mailbox empty
    answered.set()
    assert await asyncio.wait_for(second, 20) == {"n": 1}


async def test_a_normal_channel_has_a_capacity(new_layer, caplog):
    layer = new_layer(capacity=2, channel_capacity={"tin*": 1})
    await layer.group_add("all", "tiny")
    for channel in ("tiny", "work", "work"):
        await layer.send(channel, {"n": 1})
    for channel in ("tiny", "work"):
        with pytest.raises(ChannelFull):
            await layer.send(channel, {"n": 2})
    await layer.group_send("all", {"n": 3})
    assert "channel_full dropped=1 channel='tiny'" in caplog.text
    assert await numbers(layer, "tiny", 1) == [1]
    await layer.send("tiny", {"n": 4})
    assert await numbers(layer, "tiny", 1) == [4]


def test_a_mailbox_takes_a_burst_and_drops_what_is_not_read(monkeypatch):
    now = 0.0
    monkeypatch.setattr(mailboxes, "time", type("Clock", (), {"monotonic": lambda: now}))
    boxes = ChannelMailboxes(60, lambda channel: 2)
    assert boxes.add([("a", b"1"), ("a", b"2"), ("a", b"3"), ("closed", b"1")]) == []
    now = 2.0
    assert boxes.add([("a", b"4")]) == ["a"]
    assert [boxes.take("a"), boxes.take("a")] == [b"1", b"2"]
    assert boxes.add([("a", b"5")]) == []
    now = 61.0
    assert [boxes.take("a"), boxes.take("a")] == [b"5", None]
    boxes.drop_expired()
    assert not boxes._messages


async def test_flush_leaves_nothing_but_keeps_the_channels(new_layer):
    layer = new_layer()
    channel = await layer.new_channel()
    for each in (channel, "work"):
        await layer.group_add("room", each)
        await layer.send(each, {"n": 1})
    await layer.flush()
    await layer.group_send("room", {"n": 2})
    for each in (channel, "work"):
        await layer.send(each, {"n": 3})
        assert await numbers(layer, each, 1) == [3]


async def test_what_a_message_can_hold(new_layer):
    layer = new_layer(limits=Limits(value_bytes_max=2_000_000))
    channel = await layer.new_channel()
    message = {"html": mark_safe("<b>"), "large": bytes(1_100_000), "more": [None, True, -1, 0.5, {}]}
    await layer.send(channel, message)
    assert await layer.receive(channel) == message
    for each in (channel, "work"):
        with pytest.raises(MessageTooLarge):
            await layer.send(each, {"large": bytes(2_000_000)})
    for name, wrong in [(channel, {"a": object()}), (channel, [1]), ("no spaces", {})]:
        with pytest.raises(TypeError):
            await layer.send(name, wrong)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_other_event_loops_and_a_forked_child_reach_a_channel(new_layer):
    layer = new_layer()
    channel = asyncio.run(layer.new_channel())
    asyncio.run(layer.send(channel, {"n": 1}))
    child = os.fork()
    if child == 0:
        try:
            asyncio.run(asyncio.wait_for(layer.send(channel, {"n": 2}), 60))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert asyncio.run(numbers(layer, channel, 2)) == [1, 2]


async def test_closing_ends_the_receivers(new_layer):
    layer = new_layer()
    receiving = asyncio.ensure_future(layer.receive(await layer.new_channel()))
    await async_until(lambda: layer._io_thread.mailboxes._waiters)
    await layer.close()
    with pytest.raises(ClientClosed):
        await receiving


def test_a_layer_that_is_dropped_ends_its_thread(url):
    layer = ShardKVChannelLayer(url, timeout=60)
    asyncio.run(layer.new_channel())
    ended = layer._io_thread.ended
    del layer
    until(ended.done)


@pytest.mark.long
async def test_receivers_miss_nothing_when_the_nodes_are_killed(new_layer, tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "2") as world:
        layer = new_layer(world.address)
        channels = [await layer.new_channel(), "work"]
        receivers = asyncio.gather(*(numbers(layer, channel, 2) for channel in channels))
        for channel in channels:
            await layer.group_add("room", channel)
        world.kill("node-1", "router-1")
        for number in (1, 2):
            await layer.group_send("room", {"n": number})
        assert await receivers == [[1, 2], [1, 2]]


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"hosts": []}, "no 'hosts'. Use location"),
        ({"prefix": ""}, "prefix"),
        ({"expiry": 0}, "expiry"),
        ({"channel_capacity": {"a": 1.5}}, "integer"),
        ({"location": "redis://127.0.0.1:1"}, "not an address of shardkv"),
    ],
)
def test_wrong_settings_are_named(config, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        ShardKVChannelLayer(**config)


async def test_a_receiver_waits_until_writes_resume(new_layer, monkeypatch):
    layer = new_layer()
    await layer.send("work", {"type": "job"})
    monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
    failure = fail_once(monkeypatch, AsyncClient, "pop")
    assert await layer.receive("work") == {"type": "job"}
    assert failure


async def test_a_receiver_subscribes_again_after_an_overload(new_layer, monkeypatch):
    layer = new_layer()
    channel = f"specific.{layer._io_thread.process}!1"
    failure = fail_once(monkeypatch, AsyncClient, "subscribe", Overloaded("Busy.", detail={"retry_after_ms": 1}))
    receiving = asyncio.create_task(layer.receive(channel))
    await async_until(lambda: layer._io_thread.is_listening or receiving.done())
    await layer.send(channel, {"type": "job"})
    assert await receiving == {"type": "job"}
    assert failure


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys
from asgiref.sync import async_to_sync
from shardkv.contrib.channels import ShardKVChannelLayer

layer = ShardKVChannelLayer(sys.argv[1])
channel = async_to_sync(layer.new_channel)()
async_to_sync(layer.group_add)("green", channel)
async_to_sync(layer.group_send)("green", {"type": "progress"})
print(async_to_sync(layer.receive)(channel))
async_to_sync(layer.close)()
"""


def test_the_layer_works_under_gevent(url):
    pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", UNDER_GEVENT, url], capture_output=True, text=True, timeout=60)
    assert done.stdout == "{'type': 'progress'}\n", done.stderr


async def test_a_station_whose_thread_has_died_is_replaced(new_layer):
    layer = new_layer()
    first = layer._io_thread
    first._loop.call_soon_threadsafe(first._loop.stop)
    await asyncio.wrap_future(first.ended)
    await layer.send("after", {"type": "sent"})
    assert await layer.receive("after") == {"type": "sent"}
