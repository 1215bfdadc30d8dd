"""Changes of subscriptions, and the PUBLISH commands behind them, on feeds that start when the test says so."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv.errors import AuthError, RemoteProtocolError, ShardUnavailable
from shardkv.limits import DEFAULT_LIMITS
from shardkv_router.protocols.redis import pending_changes
from shardkv_router.protocols.redis.session import RedisSession
from shardkv_router.protocols.redis.subscriptions import Subscriptions
from tests.router.protocols.backend import redis_server
from tests.router.protocols.peers import pack


class SlowRouter:
    def __init__(self):
        self.feeds, self.started = [], asyncio.Event()
        self.server = redis_server()
        self.server.pending_changes = pending_changes.PendingChanges(timeout_s=60)
        self.server.subscriptions = Subscriptions(DEFAULT_LIMITS)
        self.server.subscriptions.start_feed = self._start_feed
        self.login = SimpleNamespace(
            guard=SimpleNamespace(checks_all=False), is_needed=False, check_read=lambda *_: None
        )
        self.link = SimpleNamespace(writable=True)
        self.session = RedisSession(self.server, DEFAULT_LIMITS, self.login)
        self.session.on_opened(self.link)

    def _start_feed(self, *_, **__):
        self.feeds.append(SimpleNamespace(error=None, problem=None, wait_started=self.started.wait, close=lambda: None))
        return self.feeds[-1]

    def receive(self, data):
        self.session.buffer += data
        self.session.on_received(len(data))

    async def run_commands(self):
        """Return the number of their steps."""
        steps = 0
        while (command := self.session.next_command(at_end=False)) is not None:
            with pytest.raises(StopIteration):
                works = next(command)
                while True:
                    steps += 1
                    works = command.send([await work() for work in works])
        return steps

    async def holds_up(self, channel):
        waiting = asyncio.create_task(self.server.pending_changes.wait_for_earlier([channel], ()))
        await asyncio.sleep(0)
        return waiting.cancel()


async def test_a_pipeline_of_subscribes_takes_as_many_steps_as_one_command():
    names = [f"room{number}" for number in range(300)]
    steps = []
    for commands in ([["SUBSCRIBE", *names]], [["SUBSCRIBE", name] for name in names]):
        router = SlowRouter()
        router.started.set()
        router.receive(b"".join(map(pack, commands)))
        steps.append(await router.run_commands())
        assert len(router.server.subscriptions.summary()[0]) == len(router.feeds) == 300
    assert steps == [3, 3]


async def test_a_change_counts_from_its_last_byte_and_only_for_its_channels():
    router = SlowRouter()
    for byte in pack("GET a") + pack("PSUBSCRIBE room*"):
        assert not await router.holds_up(b"room1")
        router.receive(bytes([byte]))
    assert await router.holds_up(b"room1")
    assert not await router.holds_up(b"hall")
    router.session.on_closed()
    assert not await router.holds_up(b"room1")


@pytest.mark.parametrize("obstacle", ["unavailable shard", "unread replies", "no right"])
async def test_only_a_connection_that_gets_on_holds_up_a_publish_for_long(monkeypatch, obstacle):
    def refuse(*_):
        raise AuthError("No.")

    monkeypatch.setattr(pending_changes, "STUCK_WAIT_S", 0)
    router = SlowRouter()
    router.receive(pack("SUBSCRIBE first") + pack("SUBSCRIBE room"))
    running = asyncio.create_task(router.run_commands())
    assert await router.holds_up(b"room")
    if obstacle == "unavailable shard":
        router.feeds[0].problem = ShardUnavailable("Down.")
    elif obstacle == "unread replies":
        router.link.writable = False
    else:
        router.login.check_read = refuse
    assert not await router.holds_up(b"room")
    router.started.set()
    await running


async def test_a_protocol_error_that_was_seen_ahead_is_reported_in_its_turn():
    router = SlowRouter()
    router.started.set()
    router.receive(pack("SUBSCRIBE room") + b"*2\r\n$4\r\nPING\r\n$x\r\n")
    with pytest.raises(RemoteProtocolError, match="invalid bulk length"):
        await router.run_commands()
    assert router.server.subscriptions.summary()[0] == {b"room": 1}
