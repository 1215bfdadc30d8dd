"""TLS and logins against a server in this process."""

import asyncio
import contextlib
import socket
import ssl
import threading
import time

import pytest

from shardkv import Admin, AsyncClient, Client
from shardkv.client.blocking.tls_socket import TlsSocket
from shardkv.control.status.certificate_expiry import expiry_warnings
from shardkv.errors import AuthError, ConfigError, Overloaded, UnknownOperation
from shardkv.limits import Limits, reserved_connections
from shardkv.servers.config import load_config
from shardkv.topology.users import Credential
from shardkv.transport import passwords
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity, LinkInfo, answer_challenge, authenticate, prove
from shardkv.wire.messages import NOTHING, Login, Op
from tests.cases import combinations
from tests.worlds.echo_server import Echo, call, frame
from tests.worlds.secure import Pki
from tests.worlds.waiting import async_until


@contextlib.asynccontextmanager
async def serving(tls, *, users=False, **limits):
    me = Identity("router", "r", tls=tls, secret=bytes(32))
    server = Server(Echo(), me=lambda: me, limits=Limits(**limits), requires_users=users)
    server.port = await server.listen("127.0.0.1", 0)
    server.address = f"127.0.0.1:{server.port}"
    try:
        yield server
    finally:
        await server.drain(grace_s=0)


async def echo(kind, address, **options):
    if kind is AsyncClient:
        async with AsyncClient(address, timeout=30, **options) as db:
            return await db.get("k")
    with kind(address, timeout=30, **options) as db:
        if kind is Admin:
            with pytest.raises(UnknownOperation):
                await asyncio.to_thread(db.nodes)
            return b"k"
        return await asyncio.to_thread(db.get, "k")


@pytest.mark.parametrize(
    ("cause", "kind"),
    combinations(
        ("trusted CA", "host name '127.0.0.1'", "has expired", "does not use TLS"),
        (Client, AsyncClient, Admin),
        default=[
            ("trusted CA", Client),
            ("host name '127.0.0.1'", AsyncClient),
            ("has expired", Admin),
            ("does not use TLS", Client),
        ],
    ),
)
async def test_a_failed_handshake_names_its_cause_and_another_router_is_used(pki, tmp_path, kind, cause):
    good = pki.tls()
    bad = Pki(tmp_path / "bad")
    if cause != "trusted CA":
        bad.authority = pki.authority
        bad.renew(**{"days": -1} if "expired" in cause else {"names": ["shardkv"]})
    async with serving(None if "TLS" in cause else bad.tls()) as server, serving(good) as other:
        with pytest.raises(AuthError, match=cause):
            await echo(kind, server.address, ca_file=pki.ca)
        for _ in range(3):
            assert await echo(kind, [server.address, other.address], ca_file=pki.ca) == b"k"


async def test_a_url_without_a_ca_still_verifies(pki):
    async with serving(pki.tls()) as server:
        with pytest.raises(AuthError, match="trusted CA"):
            await echo(Client, f"shardkvs://{server.address}")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_the_oldest_version_is_1_2(pki):
    context = ssl.create_default_context(cafile=pki.ca)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    async with serving(pki.tls()) as server:
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
        (await asyncio.open_connection("127.0.0.1", server.port, ssl=context))[1].transport.abort()
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
        with pytest.raises(ssl.SSLError, match="PROTOCOL"):
            await asyncio.open_connection("127.0.0.1", server.port, ssl=context)


async def test_new_files_are_used_once_they_match_and_connections_stay_open(pki, tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.transport.tls.RELOAD_INTERVAL_S", -1)
    tls, new = pki.tls(), Pki(tmp_path / "new", days=10)
    async with serving(tls) as server, AsyncClient(server.address, ca_file=pki.ca) as db:
        await db.ping()
        (first,) = server.connections
        pki.key.write_bytes(new.key.read_bytes())
        assert await echo(Client, server.address, ca_file=pki.ca) == b"k"
        assert not expiry_warnings({"r": tls.contexts().expires_s}, time.time())
        with pytest.raises(ConfigError, match="not the key"):
            pki.tls()
        pki.cert.write_bytes(new.cert.read_bytes())
        pki.ca.write_bytes(pki.ca.read_bytes() + new.ca.read_bytes())
        assert await echo(Client, server.address, ca_file=new.ca) == await db.get("k") == b"k"
        assert not first.closed
    assert "within 10 days" in expiry_warnings({"r": tls.contexts().expires_s}, time.time())[0]


@pytest.mark.parametrize("start", [b"", b"\x16\x03\x01", b"\0\0", None])
async def test_stalled_peers_make_room(pki, start):
    """None: they stall after the TLS handshake."""
    context = ssl.create_default_context(cafile=pki.ca) if start is None else None
    async with serving(pki.tls(), users=True, connections_max=20) as server:
        writers = []
        for _ in range(30):
            writers.append((await asyncio.open_connection("127.0.0.1", server.port, ssl=context))[1])
            writers[-1].write(start or b"")
        assert await echo(Admin, server.address, ca_file=pki.ca, secret_file=zero_secret(pki)) == b"k"
        assert len(server.connections) + len(server.pending_accepts) <= 21 + reserved_connections(20)
        for writer in writers:
            writer.transport.abort()
        await async_until(lambda: not (server.pending_accepts or server.newcomers))


async def test_the_own_processes_of_a_cluster_get_past_its_limit_of_connections(pki):
    """Peers that only claim to be one make way for them."""
    async with serving(pki.tls(), connections_max=8) as server, contextlib.AsyncExitStack() as stack:

        async def connect(role, name="peer", secret=None):
            me = Identity(role, name, tls=pki.tls(), secret=secret)
            channel = Channel([server.address], me=lambda: me)
            channel.start()
            stack.push_async_callback(channel.close)
            await channel.call(Op.PING, NOTHING, timeout_s=5)

        for _ in range(8):
            await connect("client")
        await connect("router", secret=bytes(32))
        await connect("client", "web", secret=bytes(32))
        kept = {*server.connections}
        for _ in range(6):
            context = ssl.create_default_context(cafile=pki.ca)
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
            stack.callback(writer.transport.abort)
            writer.write(frame(call(Op.HELLO, Identity("node", "without-secret").hello())))
            assert await reader.read(1000)
        await connect("node", secret=bytes(32))
        assert len(kept) == 10 and kept < server.connections
        assert len(server.connections) <= 8 + reserved_connections(8)


def zero_secret(pki):
    pki.secret.write_text("0" * 64)
    return pki.secret


async def test_the_hello_timeout_covers_the_handshake(pki):
    async with serving(pki.tls(), hello_timeout_ms=50) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"\x16")
        with contextlib.suppress(ConnectionResetError), contextlib.closing(writer):
            assert await asyncio.wait_for(reader.read(), 30) == b""


def test_the_blocking_socket_counts_exactly_what_the_peer_can_read(pki):
    tls = pki.tls()
    ours, theirs = tls.connect("127.0.0.1", is_entry=True), tls.accept()
    while not (ours.shake(theirs.output()) & theirs.shake(ours.output())):
        pass
    one, other = socket.socketpair()
    with one, other:
        one.setblocking(False)
        one.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 11_000)
        layer, data, sent, received = TlsSocket(one, ours), bytes(range(251)) * 2000, 0, b""
        while sent < len(data):
            sent += layer.send(data[sent:])
            received += theirs.decrypt(other.recv(1 << 20))
            assert received == data[:sent]


def test_a_proof_does_not_pass_through_another_certificate():
    me = Identity("node", "n", secret=bytes(32))
    answer, expected = answer_challenge(me, me.hello(challenge=bytes(16)), b"s" * 16, b"real")
    assert prove(me, answer, bytes(16), b"real").proof == expected[bytes(32)]
    with pytest.raises(AuthError):
        prove(me, answer, bytes(16), b"other")


def test_no_password_is_sent_over_a_network_in_plain_text():
    me = Identity("client", "c", login=Login("u", b"p"))
    with pytest.raises(AuthError, match="only with TLS"):
        next(authenticate(me, me.hello(), LinkInfo("192.0.2.1", is_private=False)))


async def test_a_wrong_password_that_ends_in_a_newline_says_so():
    with pytest.raises(AuthError, match=r"is wrong\. The password ends in a newline"):
        await passwords.Passwords().check(Login("app", b"secret\n"), [], "host")


async def test_many_wrong_passwords_do_not_keep_another_user_out(monkeypatch):
    right, hashed, proceed = Credential("password", b"x"), [], threading.Event()

    def find(password, credentials):
        proceed.wait(30)
        hashed.append(password)
        return right if password == b"right" else None

    monkeypatch.setattr(passwords, "find_credential", find)
    monkeypatch.setattr(passwords, "WRONG_HASH_INTERVAL_S", 0)
    checks = passwords.Passwords()
    logins = [Login("guessed", b"%d" % number) for number in range(500)] + [Login("app", b"right")] * 30
    results = asyncio.gather(*(checks.check(login, [right], "host") for login in logins), return_exceptions=True)
    await asyncio.sleep(0)
    proceed.set()
    assert (await results)[500:] == [right] * 30
    assert set(map(type, results.result()[:500])) == {AuthError, Overloaded}
    assert await checks.check(logins[-1], [right], "host") == right
    assert b"right" in hashed[:2] and hashed.count(b"right") == 1 and len(hashed) <= passwords.WAITING_MAX


@pytest.mark.parametrize("options", [{"tls.ca_file": "ca.pem"}, {"cluster.secure": True, "tls.mode": "accept"}])
def test_half_a_configuration_is_refused(options):
    with pytest.raises(ConfigError, match="needs"):
        load_config(None, options)


def test_pem_files_from_windows_load_and_other_files_are_named(pki):
    for path in (pki.ca, pki.cert, pki.key):
        path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert pki.tls().contexts().expires_s > time.time()
    whole = pki.ca.read_bytes()
    for content in (b"", whole[:200], whole[:100] + whole[166:], pki.key.read_bytes()):
        pki.ca.write_bytes(content)
        with pytest.raises(ConfigError, match=r"ca\.pem"):
            pki.tls()
