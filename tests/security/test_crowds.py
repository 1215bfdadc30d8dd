"""A crowd of new TLS connections: the order of the handshakes, and how few of them clients ask for."""

import asyncio
import socket
import time
from contextlib import ExitStack
from itertools import count
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import Client, Limits
from shardkv.client.blocking import tls_socket
from shardkv.client.core import direct
from shardkv.transport.serving import tls_listener
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.tls_listener import TlsListener
from shardkv.transport.tls import Tls
from shardkv.wire.hello import Identity
from tests.worlds.echo_server import Echo
from tests.worlds.waiting import async_until


def server_of(pki):
    me = Identity("router", "r", tls=pki.tls())
    return Server(Echo(), me=lambda: me)


def start_handshake(tls):
    stream = tls.connect("127.0.0.1", is_entry=True)
    stream.shake(b"")
    return stream


async def test_the_cluster_and_begun_handshakes_go_first_and_then_the_newest(pki, monkeypatch):
    monkeypatch.setattr(tls_listener, "monotonic", count(step=0.0006).__next__)  # time for one in each tick
    monkeypatch.setattr(tls_listener, "TlsTransport", Mock())
    listener = TlsListener(server_of(pki), pki.tls())
    client = Tls(str(pki.ca))
    turns = []

    def arrive(name, tls):
        stream = start_handshake(tls)
        pending = listener()
        transport = Mock(is_closing=lambda: False, write=stream.shake, resume_reading=lambda: turns.append(name))
        pending.connection_made(transport)
        pending.data_received(stream.output())
        return lambda: pending.data_received(stream.output())

    finish = arrive("begun", client)
    await async_until(lambda: turns)
    turns.clear()
    arrive("old", client)
    arrive("node", pki.tls())
    finish()
    arrive("new", client)
    await asyncio.sleep(0)
    assert turns == ["node"], "open connections get a turn in between"
    await async_until(lambda: len(turns) == 4)
    assert turns == ["node", "begun", "new", "old"]


def test_a_crowd_does_not_wait_in_the_queue_of_the_kernel(pki):
    async def run(stack):
        server = server_of(pki)
        port = await server.listen("127.0.0.1", 0)
        crowd = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(50)]
        crowd[0].sendall(start_handshake(Tls(str(pki.ca))).output())
        for _ in range(25):
            await asyncio.sleep(0)
        accepted = len(server.pending_accepts)
        await server.drain(grace_s=0)
        return accepted

    with ExitStack() as stack:
        assert pytest.importorskip("uvloop").run(run(stack)) == 50


async def test_a_peer_that_leaves_while_it_waits_is_forgotten(pki, monkeypatch):
    monkeypatch.setattr(TlsListener, "_work", Mock())
    monkeypatch.setattr(tls_listener.PendingAccept, "_on_timeout", Mock())
    server = server_of(pki)
    _, writer = await asyncio.open_connection("127.0.0.1", await server.listen("127.0.0.1", 0))
    writer.write(start_handshake(Tls(str(pki.ca))).output())
    await async_until(lambda: TlsListener._work.called)
    writer.close()
    await async_until(lambda: not server.pending_accepts)
    await server.drain(grace_s=0)


@pytest.mark.parametrize("delay", ["its first turn", "a pause"])
async def test_a_handshake_that_waits_for_the_server_outlasts_its_timeout(pki, monkeypatch, delay):
    monkeypatch.setattr(TlsListener, "_work", Mock())
    server = server_of(pki)
    server.limits = Limits(hello_timeout_ms=10)
    pending = TlsListener(server, pki.tls())()
    transport = Mock(is_closing=lambda: False)
    pending.connection_made(transport)
    pending.data_received(start_handshake(Tls(str(pki.ca))).output())
    if delay == "a pause":
        pending.shake()
        server.meter._pauses.append((0, inf))
    await asyncio.sleep(0.05)  # timers run in order
    assert not transport.abort.called
    server.meter._pauses.clear()
    pending.shake()
    await async_until(lambda: transport.abort.called)


async def test_a_pause_of_the_server_does_not_make_a_hello_late():
    server = Server(Echo(), me=lambda: Identity("node", "n"))
    _, writer = await asyncio.open_connection("127.0.0.1", await server.listen("127.0.0.1", 0))
    await async_until(lambda: server.connections)
    [connection] = server.connections
    connection._reject_peer = Mock()
    now = time.monotonic()
    server.meter._pauses.append((now - 20, now))
    connection.sweep(connection._connected_at + 21)
    assert not connection._reject_peer.called
    connection.sweep(connection._connected_at + 60)
    assert "No hello" in str(connection._reject_peer.call_args)
    writer.close()
    await server.drain(grace_s=0)


async def test_the_blocking_client_asks_for_routes_over_its_open_connection(pki):
    server = server_of(pki)
    port = await server.listen("127.0.0.1", 0)
    with Client(f"127.0.0.1:{port}", ca_file=str(pki.ca), timeout=60) as db:
        await asyncio.to_thread(db.get, "k")
        db._transport.routers.uncounted = lambda *_: pytest.fail("It opens another connection.")
        server.service.handle = Mock(wraps=server.service.handle)
        await asyncio.to_thread(db._transport._nodes._fetch_routes)
        await async_until(lambda: server.service.handle.called)
    await server.drain(grace_s=0)


def test_attempts_that_time_out_become_rarer(monkeypatch):
    now = 1000.0
    monkeypatch.setattr(direct, "time", SimpleNamespace(monotonic=lambda: now))
    cooldown = direct.Cooldown()
    attempts = 0
    while now < 1100:
        now += 0.2
        if cooldown.over:
            attempts += 1
            now += 2
            cooldown.begin(took_s=2)
    assert attempts <= 13


def test_a_blocking_handshake_ends_once_another_attempt_has_won(pki, monkeypatch):
    monkeypatch.setattr(tls_socket, "WANTED_CHECK_S", 0.001)
    is_wanted = Mock(side_effect=[True, True, False])
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(TimeoutError):
        tls_socket.TlsSocket(ours, start_handshake(pki.tls())).shake("router", time.monotonic() + 30, is_wanted)
    assert is_wanted.call_count == 3
