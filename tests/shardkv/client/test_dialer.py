"""Attempts to connect overlap, on real sockets and threads. The simulation has the stories with frozen routers."""

import socket
import threading
import time

import pytest

from shardkv import Admin, AsyncClient, Client, RouterUnavailable
from shardkv.client.blocking.connection import BlockingConnection
from tests.worlds.waiting import until


@pytest.fixture
def silent(monkeypatch):
    """The address of a socket that accepts connections and never answers."""
    monkeypatch.setattr("shardkv.client.blocking.dialer.ALONE_TIMEOUT_S", 0.02)
    monkeypatch.setattr("shardkv.transport.staggered_connect.OVERLAP_MIN_S", 0.02)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def test_a_slow_router_is_waited_for_and_only_one_connection_stays(router, silent, monkeypatch):
    connect, attempts, answers = BlockingConnection.open, [], threading.Event()

    def open_slowly(*arguments, deadline, **options):
        attempts.append(deadline)
        if len(attempts) == 4:
            answers.set()
        answers.wait(deadline - time.monotonic())
        return connect(*arguments, deadline=deadline, **options)

    monkeypatch.setattr(BlockingConnection, "open", open_slowly)
    with Client(router.address, timeout=30) as db:
        db.ping()
        assert len(attempts) >= 4
        until(lambda: router.connections == 1)


@pytest.mark.parametrize("kind", [Client, Admin])
def test_the_error_names_what_each_address_did(router, silent, kind):
    router.stop()
    with kind(f"{silent},{router.address}", timeout=0.4) as client, pytest.raises(RouterUnavailable) as raised:
        client.status()
    assert f"{router.address}: connection refused" in raised.value.message
    assert f"{silent}: " in raised.value.message


async def test_a_refusal_beside_a_silent_router_is_no_proof_that_none_runs(router, silent):
    router.stop()
    async with AsyncClient(f"{silent},{router.address}", timeout=0.4) as db:
        with pytest.raises(RouterUnavailable, match="No router could be reached") as raised:
            await db.ping()
    assert f"{silent}: no answer" in raised.value.message
