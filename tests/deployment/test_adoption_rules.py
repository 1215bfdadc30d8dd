"""The rules that make an adoption safe, without systemd."""

import asyncio
import contextlib
import os
import socket
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from shardkv.admin import Comparison, Node
from shardkv.control.status.old_access_uses import OldAccessReport, combined, uses_text
from shardkv.errors import InvalidArgument, LaunchError, MetadataUnavailable, UnsupportedFormat
from shardkv.host import adoption, files, maintenance
from shardkv.host.layout import HostRecord
from shardkv.servers.metadata import sqlite_store
from shardkv.servers.web.login import WebLogin
from shardkv.topology.documents import USERS, encode_document
from shardkv.topology.users import Grant, UserDocument
from shardkv.topology.view import Topology
from shardkv.transport.old_access import OldAccess
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaPut
from shardkv_router.old_access_log import OldAccessLog
from tests.worlds.accounts import connect_as_other

HOST = msgspec.json.decode((Path(__file__).parent / "golden" / "host-2.json").read_bytes(), type=HostRecord)


@pytest.mark.parametrize("had_users", [False, True])
async def test_the_old_rights_apply_only_at_the_old_address(had_users):
    me = Identity("router", "router-1", secret=b"s", tls=Mock(mode="require"))
    server = Server(Mock(), me=lambda: me, requires_users=True)
    server.guard.allows_anonymous = False
    server.guard.old_access = OldAccess(
        ips=["127.0.0.1"], port=7400, requires_tls=False, requires_users=had_users, insecure=True
    )
    anonymous = UserDocument("anonymous", grants=(Grant("read", "default"),))
    server.guard.update(Topology().with_entries(1, [(f"{USERS}anonymous", encode_document(anonymous))]))

    def rights_at(ip, port, fingerprint):
        info = {"sockname": (ip, port), "peername": ("127.0.0.1", 1), "fingerprint": fingerprint}
        return server.guard.rights_of(ServerHandshake(server, asyncio.Transport(info)))

    for fingerprint in (b"", b"with TLS"):
        assert rights_at("10.0.0.1", 7400, fingerprint) is None
        assert rights_at("127.0.0.1", 7381, fingerprint) is None
        rights = rights_at("127.0.0.1", 7400, fingerprint)
        assert rights.prefixes("read", "default") and "admin" not in rights.everywhere
        assert bool(rights.prefixes("write", "default")) != had_users
    server.guard.old_access = replace(server.guard.old_access, allows_anonymous=False)
    assert (rights_at("127.0.0.1", 7400, b"") is None) == had_users


@pytest.mark.parametrize(("ip", "insecure"), [("127.0.0.1", False), ("127.0.0.1", True), ("0.0.0.0", False)])
async def test_the_old_address_serves_other_accounts_only_if_the_old_cluster_did(ip, insecure):
    server = Server(Mock(), me=lambda: Identity("router", "r", secret=b"s"), requires_users=True)
    is_open = insecure or ip == "0.0.0.0"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        access = OldAccess(ips=[ip], port=port, requires_tls=False, requires_users=False, insecure=insecure)
        server.guard.old_access = access
        for connect, is_served in (
            (lambda: socket.create_connection(("127.0.0.1", port)), True),
            (lambda: connect_as_other(port), is_open),
        ):
            with connect(), listener.accept()[0] as sock:
                info = {"socket": sock, "sockname": sock.getsockname(), "peername": sock.getpeername()}
                assert bool(server.guard.rights_of(ServerHandshake(server, asyncio.Transport(info)))) == is_served
    unit = files.unit(replace(HOST, web_port=7480, old=replace(HOST.old, access=access)), "web", "10.0.0.1", "etcd")
    assert "--old-access open" in unit and (f"--old-owner {HOST.old.user} " in unit) != is_open


async def test_the_old_page_serves_the_old_owner():
    collector = Mock(serves_all_accounts=False, snapshot=AsyncMock())
    login = WebLogin(collector, required=True, is_open=True, old_owner=1234)
    for account, is_stranger in ((1234, False), (0, False), (1235, True), (None, True)):
        assert await login.is_stranger(Mock(headers={}, state=Mock(account=account))) == is_stranger


async def test_a_router_remembers_whom_the_closing_would_cut_off():
    server = Server(Mock(), me=lambda: Identity("router", "r", secret=b"s", tls=Mock(mode="require")))
    server.guard.old_access = OldAccess(ips=["0.0.0.0"], port=7400, requires_tls=False, requires_users=False)
    log = OldAccessLog(server, "10.0.0.1")

    def connect(name, ip="10.0.0.1", *, is_secure=False, role="client", sock=None):
        info = {"sockname": (ip, 7400), "peername": ("10.0.0.9", 1), "fingerprint": b"x" * is_secure, "socket": sock}
        handshake = ServerHandshake(server, asyncio.Transport(info))
        if is_secure:
            handshake.user, handshake.rights = "app", Mock()
        server.connections.add(connection := Mock(peer=Identity(role, name).hello(), handshake=handshake))
        return connection

    connect("moved", is_secure=True)
    connect("meta-1", role="meta")
    assert "No program" in uses_text(log.report(), 0)
    assert "No program" not in uses_text(combined([log.report(), OldAccessReport()]), 0)
    connect("plain")
    connect("loopback", "127.0.0.1", is_secure=True)
    log.on_closed(cron := connect("cron"))
    server.forget(cron)
    report = combined([log.report(), log.report()])
    assert {use.program: use.connections for use in report.uses} == {"plain": 2, "loopback": 2, "cron": 0}
    assert "cron from 10.0.0.9, 10.0 h ago" in uses_text(report, report.since_ms + 36_000_000)
    one, other = socket.socketpair()
    with one, other:
        connect("owner", sock=one)
    assert f"(process {os.getpid()}) from a Unix socket" in uses_text(log.report(), 0)


async def test_a_retired_store_does_not_open(tmp_path):
    async with contextlib.aclosing(sqlite_store.SqliteStore(tmp_path)) as store:
        await store.txn([], [MetaPut("kept", b"1"), MetaPut("deleted", b"2")])
        await store.txn([], [MetaPut("leader", b"3")], lease=await store.grant(60))
        await store.txn([], [MetaPut("deleted", None)])
    assert sqlite_store.retire(tmp_path) == sqlite_store.retire(tmp_path) == (3, [MetaPut("kept", b"1")])
    sqlite_store.empty_retired(tmp_path)
    assert sqlite_store.retire(tmp_path) == (0, [])
    with pytest.raises(UnsupportedFormat, match="moved to etcd"):
        sqlite_store.SqliteStore(tmp_path)


@pytest.mark.parametrize("state", ["different", "incomplete"])
@pytest.mark.parametrize("wish", ["active", "removed"])
def test_the_old_nodes_stay_unless_the_replicas_are_equal(tmp_path, monkeypatch, state, wish):
    admin = MagicMock()
    admin.nodes.return_value = [Node("node-1", "serving", wish, host="a")]
    admin.verify.return_value = [Comparison(1, "equal"), Comparison(2, state)]
    monkeypatch.setattr(adoption, "admin_of", lambda host: contextlib.nullcontext(admin))
    monkeypatch.setattr(adoption, "services", MagicMock())
    monkeypatch.setattr(adoption.Adoption, "_wait_for_new_nodes", Mock())
    (tmp_path / "node-1" / "store").mkdir(parents=True)
    host = MagicMock(address="a", web_port=0, old=Mock(stage="data", directory=tmp_path, nodes=["node-1"]))
    with pytest.raises(LaunchError, match="shard 2 were not found equal"):
        adoption.Adoption(Mock(), host, 1).run()
    assert not admin.remove_host.called and (tmp_path / "node-1" / "store").exists()


@pytest.mark.parametrize("allowed", [False, True])
async def test_the_page_follows_the_setting_for_anonymous(allowed):
    login = WebLogin(Mock(), required=True, allows_anonymous=allowed)
    login._current_users = AsyncMock(return_value={"anonymous": UserDocument("anonymous", grants=(Grant("monitor"),))})
    assert (await login.refusal(Mock(headers={}, scope={"scheme": "https"})) is None) == allowed


def test_an_adoption_that_meets_an_outage_says_how_to_continue(monkeypatch):
    monkeypatch.setattr(adoption.Adoption, "_move_data", Mock(side_effect=MetadataUnavailable("No answer.")))
    with pytest.raises(MetadataUnavailable, match=f"host up {HOST.address}` continues"):
        adoption.Adoption(Mock(), replace(HOST, old=replace(HOST.old, stage="data")), 1).run()


def test_no_command_opens_the_old_access_after_an_interrupted_closing(monkeypatch):
    machine = Mock()
    monkeypatch.setattr(adoption, "services", Mock(**{"stop.side_effect": InterruptedError}))
    with pytest.raises(InterruptedError):
        adoption.close_old_access(machine, HOST)
    monkeypatch.setattr(maintenance, "read_host", lambda: machine.record.call_args.args[0])
    monkeypatch.setattr(maintenance.os, "geteuid", lambda: 0)
    with pytest.raises(InvalidArgument, match="close-old-access"):
        maintenance.own_record()
    assert maintenance.own_record(may_be_closing=True).ports == HOST.ports


@pytest.mark.parametrize("nodes_each", [1, 2])
def test_five_replicas_need_five_nodes_before_anything_changes(monkeypatch, nodes_each):
    monkeypatch.setattr(adoption, "listens", lambda address, port: port < 7402 + nodes_each)
    monkeypatch.setattr(adoption.Adoption, "_check_etcd", Mock(side_effect=InterruptedError))
    with pytest.raises(InvalidArgument if nodes_each == 1 else InterruptedError):
        adoption.Adoption(Mock(), replace(HOST, old=replace(HOST.old, stage="prepared", replicas=5)), 1).run()


def test_what_was_never_copied_is_not_deleted(tmp_path):
    for name in ("store", "store.damaged", "notes"):
        (tmp_path / name).mkdir()
    assert [path.name for path in adoption.delete_node(tmp_path)] == ["notes", "store.damaged"]
