"""A pytest plugin that runs the tests of transports and clients over TLS: `pytest -p tests.security.over_tls`.

Every `Server` in this process requires TLS. Once a test has started one, its clients, channels and raw streams use TLS.
Tests that start none, because they have a cluster or a fake peer, run as usual.
"""

import asyncio

import pytest

from shardkv.transport.serving.server import Server
from shardkv.transport.tls_transport import TlsConnector, TlsTransport
from shardkv.wire.hello import Identity
from tests.worlds.secure import Pki

tests_with_tls = set()


@pytest.fixture(scope="session")
def shared_tls(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("tls")).tls()


@pytest.fixture(autouse=True)
def over_tls(shared_tls, monkeypatch, request):
    create, start = Server.__init__, TlsTransport.start

    def create_with_tls(*arguments, **options):
        monkeypatch.setattr(Identity, "tls", property(lambda _: shared_tls, lambda *_: None))
        monkeypatch.setattr(asyncio, "open_connection", open_tls)
        create(*arguments, **options)

    async def open_tls(*address, limit=65536, **options):
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(limit)
        protocol = asyncio.StreamReaderProtocol(reader)
        connector = TlsConnector(shared_tls.connect("127.0.0.1", is_entry=True), protocol, "the server")
        below, _ = await loop.create_connection(lambda: connector, *address, **options)
        await connector.run(below)
        return reader, asyncio.StreamWriter(reader._transport, protocol, reader, loop)

    def start_counted(transport):
        assert transport.get_extra_info("sockname")[0] == "127.0.0.1"
        tests_with_tls.add(request.node.nodeid)
        start(transport)

    monkeypatch.setattr(Server, "__init__", create_with_tls)
    monkeypatch.setattr(TlsTransport, "start", start_counted)


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"{len(tests_with_tls)} tests used TLS over TCP")
