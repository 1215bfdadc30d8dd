"""What the programs share on the command line."""

import asyncio
import errno
import socket
import subprocess
import sys
from pathlib import Path
from typing import cast

import pytest

from shardkv import Client
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.servers import startup
from shardkv.servers.startup import advertised, listen_on_port
from shardkv.transport.serving.server import Server
from tests.worlds.cluster import shardkv
from tests.worlds.ports import free_port


@pytest.mark.parametrize(
    ("bind", "advertise", "address"),
    [
        ("127.0.0.1", None, "127.0.0.1:70"),
        ("::1", None, "[::1]:70"),
        ("0.0.0.0", "db.example", "db.example:70"),
        ("0.0.0.0", "fe80::1", "[fe80::1]:70"),
        ("127.0.0.1", "db.example:8000", "db.example:8000"),
        ("127.0.0.1", "[fe80::1]:8000", "[fe80::1]:8000"),
    ],
)
def test_what_others_are_told_to_connect_to(bind: str, advertise: str | None, address: str) -> None:
    assert advertised(bind, 70, advertise) == address


@pytest.mark.parametrize(("bind", "advertise"), [("0.0.0.0", None), ("127.0.0.1", "db:x"), ("127.0.0.1", "[::1]")])
def test_an_address_nobody_can_use_is_refused(bind: str, advertise: str | None) -> None:
    with pytest.raises(InvalidArgument):
        advertised(bind, 70, advertise)


class LateAddress:
    """A server on a machine that gets its address after this many attempts to listen on it."""

    def __init__(self, attempts: int, error: OSError) -> None:
        self.attempts = attempts
        self.error = error

    async def listen(self, host: str, port: int, *, reuse_port: bool = False) -> int:
        self.attempts -= 1
        if self.attempts >= 0:
            raise self.error
        return port


@pytest.mark.parametrize(
    "error",
    [OSError(errno.EADDRNOTAVAIL, "cannot assign"), socket.gaierror(socket.EAI_NONAME, "Name or service not known")],
)
def test_a_program_waits_for_the_address_it_is_to_listen_on(
    error: OSError, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(startup, "ADDRESS_CHECK_S", 0.001)
    assert asyncio.run(listen_on_port(cast(Server, LateAddress(3, error)), "10.0.0.1", 70)) == 70
    (line,) = caplog.messages
    assert "address_unavailable host=10.0.0.1" in line


def test_a_port_that_is_taken_is_not_waited_for() -> None:
    taken = LateAddress(1, OSError(errno.EADDRINUSE, "in use"))
    with pytest.raises(ShardKVError, match=r"Port 70 on 10\.0\.0\.1 is taken"):
        asyncio.run(listen_on_port(cast(Server, taken), "10.0.0.1", 70))


def limited(files: int, *arguments: str | Path | int) -> subprocess.CompletedProcess[str]:
    """Run a `shardkv` command that may have so many files open, and its processes as well."""
    command = ["sh", "-c", f'ulimit -n {files}; exec "$@"', "sh", *shardkv(*map(str, arguments))]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


def test_too_few_open_files_are_refused_before_anything_is_made(tmp_path: Path) -> None:
    data = tmp_path / "data"
    done = limited(100, "cluster", "up", "--data-dir", data, "--port", "0")
    assert done.returncode == 3
    assert "may open 100 files, but shardkv needs 128. Raise the limit: `ulimit -n 4096`" in done.stderr
    assert not data.exists()


@pytest.mark.long
def test_a_cluster_keeps_within_the_least_open_files_it_starts_with(tmp_path: Path) -> None:
    """Far more tables than files, and more connections than there is room for."""
    data, port = tmp_path / "data", free_port()
    shape = ("--nodes", "1", "--memtable-bytes", "262144")
    assert limited(128, "cluster", "up", "--detach", *shape, "--data-dir", data, "--port", port).returncode == 0
    clients = [Client(f"127.0.0.1:{port}", timeout=20) for _ in range(100)]
    try:
        for number in range(30):
            clients[0].put_many({f"{row * 7919 % 1000003:07d}:{number}": "x" * 300 for row in range(1000)})
        refused = 0
        for client in clients:
            try:
                client.get("k", timeout=0.2)
            except ShardKVError:
                refused += 1
        assert 0 < refused < 60
        assert clients[0].count() == 30_000
    finally:
        for client in clients:
            client.close()
        limited(1024, "cluster", "down", "--data-dir", data)


@pytest.mark.parametrize(
    ("program", "unneeded"),
    [
        (
            "shardkv.cli.admin.cluster, shardkv.launcher.up, shardkv.launcher.readiness",
            "asyncio encodings.idna hashlib logging pickle shardkv.cli.admin.cluster_nodes "
            "shardkv.client.core.calls shutil",
        ),
        (
            "shardkv.cli.admin.meta, shardkv.servers.metadata.service",
            "aiohttp hashlib shardkv.client.core.calls tomllib",
        ),
        (
            "shardkv_node.__main__, shardkv_node.process",
            "hashlib shardkv.control.planning.planner shardkv.servers.metadata.store tomllib",
        ),
        (
            "shardkv_router.__main__, shardkv_router.process",
            "hashlib shardkv.control.shards.node_steps shardkv.servers.metadata.store tomllib",
        ),
    ],
    ids=["launcher", "meta", "node", "router"],
)
def test_a_program_loads_only_what_it_needs(program: str, unneeded: str) -> None:
    """Nearly all memory of an idle process is loaded code. Each of these modules is 0.1 MB or more."""
    code = (
        f"import socket, sys, {program}\n"
        "from shardkv.transport.address import resolvable\n"
        "socket.getaddrinfo(resolvable('127.0.0.1'), 1)\n"
        f"print(*sorted({set(unneeded.split())} & set(sys.modules)))"
    )
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=30)
    assert loaded.stdout.split() == []
