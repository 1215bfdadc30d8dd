"""Unix sockets are used by clients of the same user on the same network stack, when nothing is in between."""

import asyncio
import os
import stat
import time
from pathlib import Path

import pytest

from shardkv.client.blocking.connection import BlockingConnection
from shardkv.errors import AuthError, InvalidArgument, RemoteProtocolError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.address import (
    connected_socket,
    format_address,
    is_beside,
    is_loopback,
    listening_socket,
    parse_address,
)
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server, handle_each
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.hello import CHALLENGE_BYTES, Identity, answer_challenge, is_proof, prove
from shardkv.wire.messages import NOTHING, Op, decode_any
from tests.worlds.proxy import fault_proxy

ME = Identity("client", "test")
HANGS_S = 30.0


class Witness:
    """A service that answers whether it trusts the caller: through its Unix socket, or with its secret."""

    def handle(self, batch: list[OpenRequest]) -> None:
        handle_each(batch, lambda opened, call: opened.reply(opened.connection.handshake.trusted))

    def on_closed(self, connection: object) -> None:
        return


def ask_blocking(address: str, me: Identity = ME) -> bool:
    deadline = time.monotonic() + HANGS_S
    where = parse_address(address)
    connection = BlockingConnection.open(where, me=me, keyspace="default", limits=DEFAULT_LIMITS, deadline=deadline)
    try:
        return bool(decode_any(connection.call(Op.STATUS, NOTHING, deadline)))
    finally:
        connection.close()


async def ask(address: str, me: Identity = ME) -> tuple[bool, bool]:
    """Whether the blocking client and the asyncio client are trusted."""
    peer = Channel([address], me=lambda: me)
    peer.start()
    try:
        through = bool(decode_any(await peer.call(Op.STATUS, NOTHING, timeout_s=HANGS_S)))
        return await asyncio.to_thread(ask_blocking, address, me), through
    finally:
        await peer.close()


async def serve(path: Path) -> tuple[Server, int]:
    server = Server(Witness(), me=lambda: Identity("router", "router-1"))
    await server.listen_on_socket(str(path))
    return server, await server.listen("127.0.0.1", 0)


async def test_a_client_beside_the_server_moves_to_its_socket_and_one_behind_a_proxy_does_not(tmp_path: Path) -> None:
    path = tmp_path / "s"
    server, port = await serve(path)
    assert await ask(f"127.0.0.1:{port}") == (True, True)
    assert await ask(f"unix:{path}") == (True, True)
    async with fault_proxy("127.0.0.1", port) as proxy:
        assert await ask(proxy.address) == (False, False)
        assert proxy.bytes_passed > 0
    await server.drain(grace_s=1)
    assert not path.exists()


async def test_clients_that_cannot_use_the_socket_stay_with_tcp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, port = await serve(tmp_path / "s")
    address = f"127.0.0.1:{port}"
    with monkeypatch.context() as patched:
        patched.setattr(os, "geteuid", lambda: 12345)
        assert await ask(address) == (False, False), "another user's process listens there"
    os.unlink(tmp_path / "s")
    assert await ask(address) == (False, False), "the path is not here, as in a container"
    await server.drain(grace_s=1)


async def test_clients_name_their_cluster_on_the_socket_of_a_process_that_has_none_yet(tmp_path: Path) -> None:
    def handle(batch: list[OpenRequest]) -> None:
        named.extend(opened.connection.peer.cluster_id for opened in batch)
        Witness().handle(batch)

    named = []
    server, port = await serve(tmp_path / "s")
    server.service.handle = handle
    assert await ask(f"127.0.0.1:{port}", Identity("client", "test", "ours")) == (True, True)
    assert named == ["ours", "ours"]
    await server.drain(grace_s=1)


async def test_a_secret_is_proved_by_both_sides(tmp_path: Path) -> None:
    def client(secret: bytes | None) -> Identity:
        return Identity("client", "test", secret=secret)

    server = Server(Witness(), me=lambda: Identity("router", "router-1", secret=b"ours"))
    address = f"127.0.0.1:{await server.listen('127.0.0.1', 0)}"
    assert await ask(address, client(b"ours")) == (True, True)
    assert await ask(address, client(None)) == (False, False)
    for wrong in (client(b"theirs"), client(b"")):
        with pytest.raises(AuthError, match="does not have the secret that this client has"):
            await asyncio.to_thread(ask_blocking, address, wrong)
        with pytest.raises(AuthError, match="does not have the secret that this client has"):
            await ask(address, wrong)
    await server.drain(grace_s=1)
    open_to_all = Server(Witness(), me=lambda: Identity("router", "router-1"))
    address = f"127.0.0.1:{await open_to_all.listen('127.0.0.1', 0)}"
    with pytest.raises(AuthError, match="has no secret of its cluster"):
        await asyncio.to_thread(ask_blocking, address, client(b"ours"))
    await open_to_all.drain(grace_s=1)


def test_a_proof_cannot_be_sent_back_or_used_again() -> None:
    server, client = Identity("router", "r", secret=b"s"), Identity("client", "c", secret=b"s")
    asked = client.hello(challenge=b"c" * CHALLENGE_BYTES)
    answer, expected = answer_challenge(server, asked, b"1" * CHALLENGE_BYTES)
    expected = expected[b"s"]
    proof = prove(client, answer, b"c" * CHALLENGE_BYTES).proof
    assert is_proof(proof, expected)
    assert not is_proof(answer.proof, expected), "the server's own, sent back"
    assert not is_proof(proof, answer_challenge(server, asked, b"2" * CHALLENGE_BYTES)[1][b"s"]), (
        "of an earlier connection"
    )
    assert not is_proof(None, None)
    with pytest.raises(RemoteProtocolError, match="16 bytes"):
        answer_challenge(server, client.hello(challenge=b"short"), b"1" * CHALLENGE_BYTES)


def test_a_proxy_a_forwarded_port_and_another_network_stack_are_told_apart() -> None:
    here, end = ("127.0.0.1", 7400), "127.0.0.1 50000"
    assert is_beside(end, ("127.0.0.1", 50000), here)
    assert is_beside(end, ("::ffff:127.0.0.1", 50000, 0, 0), ("::ffff:127.0.0.1", 7400, 0, 0))
    assert not is_beside(end, ("127.0.0.1", 50001), here)
    assert not is_beside("172.17.0.2 50000", ("172.17.0.2", 50000), ("172.17.0.1", 7400))
    assert not is_beside(None, ("127.0.0.1", 50000), here)
    assert not is_beside(end, "", "/run/s")


def test_a_socket_is_for_its_owner_and_takes_the_place_of_a_dead_one_only(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    for _ in range(2):  # closing leaves the file behind, as kill -9 does
        with listening_socket(path) as listener:
            listener.listen()
            assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
            connected_socket(path).close()
    with pytest.raises(ConnectionRefusedError):
        connected_socket(path)
    kept = tmp_path / "file"
    kept.write_text("not a socket")
    with pytest.raises(OSError, match="in use"):
        listening_socket(str(kept))
    assert kept.read_text() == "not a socket"


def test_addresses_of_sockets() -> None:
    assert parse_address("unix:/run/a:b.sock") == ("/run/a:b.sock", 0)
    assert format_address("/run/a:b.sock", 0) == "unix:/run/a:b.sock"
    assert is_loopback("/run/a:b.sock")
    for wrong in ("unix:", "unix:run/s", "/run/s", "/run/s:7400", "unix:/a\0b"):
        with pytest.raises(InvalidArgument, match=r"is not .* address"):
            parse_address(wrong)
