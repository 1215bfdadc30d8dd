"""Sockets and programs of another account of this machine. Each function skips its test unless root runs it."""

import os
import socket
import stat
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import pytest

from tests.worlds.releases import ROOT

OTHER = 65534
"""`nobody` on Linux."""

_CREATE_SOCKET = f"""
import array, os, socket, sys
os.setuid({OTHER})
created = socket.socket(int(sys.argv[1]))
socket.send_fds(socket.socket(fileno=0), [b"."], [created.fileno()])
"""


def _need_root() -> None:
    if os.geteuid() or sys.platform != "linux":
        pytest.skip("only root on Linux can act as another account")


def others_socket(family: int = socket.AF_INET) -> socket.socket:
    """Return a new TCP socket that a process of the other account has created."""
    _need_root()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        subprocess.run([sys.executable, "-I", "-S", "-c", _CREATE_SOCKET, str(int(family))], stdin=theirs, check=True)
        created = socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])
    created.settimeout(30)
    return created


def connect_as_other(port: int, host: str = "127.0.0.1") -> socket.socket:
    connection = others_socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    connection.connect((host, port))
    return connection


def exchange(connection: socket.socket, request: bytes) -> bytes:
    """Send a request and the end of the stream, as `nc -N` does. Returns all that comes back."""
    with connection:
        connection.sendall(request)
        connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def http_get_as_other(port: int, path: str, *headers: str) -> tuple[int, str]:
    with connect_as_other(port) as connection:
        lines = [f"GET {path} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""]
        connection.sendall("\r\n".join(lines).encode())
        response = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
    return int(response.split()[1]), response.partition("\r\n\r\n")[2]


def python_as_other(*arguments: str, source: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the shardkv in `source`. Links are resolved, since they may lead through the home of root."""
    _need_root()
    python = os.path.realpath(sys.executable)
    paths = [*map(os.path.realpath, (source, source / "node", source / "router", sysconfig.get_path("purelib")))]
    if not all(parent.stat().st_mode & stat.S_IXOTH for path in (python, *paths) for parent in Path(path).parents):
        pytest.skip("other accounts cannot read this installation")
    return subprocess.run(
        [python, *arguments],
        user=OTHER,
        group=OTHER,
        extra_groups=[],
        cwd="/",
        env={"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(paths), **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def shardkv_as_other(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return python_as_other("-m", "shardkv", *arguments, **options)
