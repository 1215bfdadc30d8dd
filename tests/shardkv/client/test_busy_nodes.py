"""A node that keeps requests waiting is busy, so both clients bear its silence for longer, but not forever."""

import socket
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv.client.blocking import connection as blocking
from shardkv.client.core.connecting import SLOW_NODE_PATIENCE
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.channel import Channel, _ChannelProtocol
from shardkv.wire.frames import Answer, Read, encode, encode_frame
from shardkv.wire.hello import Identity

PONG = encode_frame(encode(Answer(blocking.PING_ID, 0, None)))


@pytest.mark.parametrize(("pongs", "checks"), [(0, 5), (2, 13)])
async def test_the_asyncio_client(pongs, checks):
    wire = _ChannelProtocol(Channel(["h:1"], me=lambda: Identity("client", ""), slow_patience=SLOW_NODE_PATIENCE))
    wire._transport = Mock(is_closing=lambda: False, get_write_buffer_size=lambda: 0)
    wire.send(7, Read(0, 0, 0, None, [b"k"]), Mock())
    for _ in range(pongs):
        wire.check_silence()
        wire.data_received(PONG)
    for _ in range(checks):
        assert wire.problem is None
        wire.check_silence()
    assert "silent" in wire.problem.message


@pytest.mark.parametrize(("answers", "seconds"), [([], 0.8), ([b"", PONG], 0.4 + 2.4)])
def test_the_blocking_client(monkeypatch, answers, seconds):
    unread = iter(answers)
    now = started_at = time.monotonic()

    def recv_into(room):
        nonlocal now
        if not (data := next(unread, b"")):
            now += connection._timeout_s
            raise BlockingIOError
        room[: len(data)] = data
        return len(data)

    monkeypatch.setattr(blocking, "time", SimpleNamespace(monotonic=lambda: now))
    with socket.socket() as unused:
        connection = blocking.BlockingConnection(unused, "node", DEFAULT_LIMITS)
    connection._sock = Mock(send=len, recv_into=recv_into)
    connection._kernel_timeouts = False
    connection._next_id = 7
    connection.replaceable = True
    connection.slow_patience = SLOW_NODE_PATIENCE
    connection.request(Read(0, 0, 0, None, [b"k"]), now + 60)
    assert connection.silent
    assert now - started_at == pytest.approx(seconds, abs=0.1)
