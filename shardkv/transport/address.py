"""Addresses: HOST:PORT, with an IPv6 host in brackets, or unix:PATH, a Unix socket between processes of one user.

Invariants: a socket has mode 0600, in a directory that only its owner can enter, so only that user and root can
connect. `connected_socket` connects only to processes of the same user; root can connect to any.
"""

import errno
import ipaddress
import os
import socket
import stat
from contextlib import suppress
from typing import Any

from shardkv.base import system
from shardkv.errors import InvalidArgument
from shardkv.wire.hello import LinkInfo

Address = tuple[str, int]
"""Host and port, or the absolute path of a Unix socket and 0."""
SOCKET = "unix:"


def parse_address(text: str) -> Address:
    """Parse "HOST:PORT" or "unix:PATH". Raises InvalidArgument."""
    if text.startswith(SOCKET):
        path = text.removeprefix(SOCKET)
        if path.startswith("/") and "\0" not in path:
            return path, 0
        raise InvalidArgument(f"{text!r} is not the address of a Unix socket.", hint="Write unix:/ABSOLUTE/PATH.")
    if "@" in text or "://" in text:  # it may contain a password
        raise InvalidArgument("A URL or a user name is not an address here.", hint="Write HOST:PORT.")
    host, colon, port = text.strip().rpartition(":")
    number = int(port) if port.isascii() and port.isdigit() and len(port) < 6 else -1
    if not colon or not host or "/" in host or not 0 <= number <= 65535:
        raise InvalidArgument(f"{text!r} is not an address.", hint="Write HOST:PORT, for example 127.0.0.1:7400.")
    return host.removeprefix("[").removesuffix("]"), number


def format_address(host: str, port: int) -> str:
    """Format an address for `parse_address`."""
    if is_socket(host):
        return f"{SOCKET}{host}"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def resolvable(host: str) -> str | bytes:
    """Return a host for `getaddrinfo`. For a `str`, that loads the tables of international names, which take 0.3 MB."""
    return host.encode() if host.isascii() else host


def is_socket(host: str) -> bool:
    """Return whether the host of an `Address` is the path of a Unix socket."""
    return host.startswith("/")


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach `host`."""
    if host == "localhost" or is_socket(host):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def problem_of(error: Exception) -> str:
    """Return the operating system's description of `error`, without a full stop."""
    if isinstance(error, OSError) and error.errno and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return (getattr(error, "strerror", None) or str(error)).rstrip(".")


def is_tcp(sock: socket.socket) -> bool:
    return sock.family in (socket.AF_INET, socket.AF_INET6)


def check_not_itself(sock: socket.socket) -> None:
    """Raise ConnectionRefusedError if a new TCP connection leads to its own socket, which the caller must then close.

    That happens if no process listens on a local port, and the system picks the same port for the outgoing end. The
    connection would keep the server from using its port again.
    """
    if sock.getsockname() == sock.getpeername():
        system.reset_on_close(sock)
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


def listening_socket(path: str) -> socket.socket:
    """Bind a socket to `path`, and replace a stale one. Raises OSError.

    Requires that no other running process uses this path.
    """
    remove_socket(path)
    sock = system.unix_socket()
    try:
        system.bind_private(sock, path)
    except BaseException:
        sock.close()
        raise
    return sock


def connected_socket(path: str) -> socket.socket:
    """Connect to the process that listens on `path`, without blocking.

    Raises OSError, which is PermissionError if the process belongs to another user.
    """
    sock = system.unix_socket()
    try:
        sock.connect(path)
        if system.user_id() not in (0, system.peer_user_id(sock, path)):
            raise PermissionError(errno.EPERM, "it belongs to another user")
    except BaseException:
        sock.close()
        raise
    return sock


def remove_socket(path: str) -> None:
    """Remove the socket at `path`. A file of another kind is left alone."""
    with suppress(FileNotFoundError):
        if stat.S_ISSOCK(os.lstat(path).st_mode):
            os.unlink(path)


def end_of(sockaddr: Any) -> str | None:
    """Format one end of a TCP connection as "HOST PORT", the same string on both sides. None: it is not TCP.

    `sockaddr`: the result of `getsockname` or `getpeername`.
    """
    return f"{_host_of(sockaddr)} {sockaddr[1]}" if isinstance(sockaddr, tuple) else None


def link_to(peername: Any, fingerprint: bytes | None) -> LinkInfo:
    """Describe a TCP connection. `peername`: the result of `getpeername`, or None if it is already broken."""
    host = _host_of(peername) if peername else "unknown"
    return LinkInfo(host, bool(fingerprint) or is_loopback(host), fingerprint or b"")


def is_beside(end: str | None, peername: Any, sockname: Any) -> bool:
    """Return whether a client that sees its own end as `end` is on this machine and connected directly.

    With a proxy or a forwarded port between, the ends differ. A container or another machine has another address.
    """
    return end is not None and end == end_of(peername) and _host_of(peername) == _host_of(sockname)


def _host_of(sockaddr: Any) -> str:
    """Return the host. An IPv4 address has the same form on an IPv6 socket."""
    return str(sockaddr[0]).removeprefix("::ffff:")
