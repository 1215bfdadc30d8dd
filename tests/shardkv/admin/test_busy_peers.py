"""A request that keeps every peer too busy to answer a ping."""

import asyncio
import time

from shardkv import Admin
from shardkv.client.blocking import connection
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity
from tests.worlds.echo_server import Echo


class Busy(Echo):
    def on_call(self, opened, call):
        time.sleep(0.2)  # blocks its event loop
        opened.reply({"nodes": []})


async def test_a_request_is_answered_although_it_silences_each_peer(monkeypatch):
    monkeypatch.setattr(connection, "SILENCE_BEFORE_PING_S", 0.02)
    server = Server(Busy(), me=lambda: Identity("meta", "meta-1"))
    addresses = [f"127.0.0.1:{await server.listen('127.0.0.1', 0)}" for _ in range(2)]
    try:
        with Admin(addresses, timeout=10) as admin:
            assert await asyncio.to_thread(admin.nodes) == []
    finally:
        await server.drain(grace_s=0)
