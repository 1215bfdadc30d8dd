"""Finds the account of this machine that is at the other end of a TCP connection.

Invariant: an account is reported only on proof. For most closed sockets, Linux has no owner and reports root. In a
user namespace, it reports all accounts that are not mapped as one, which may be that of this process.
"""

import socket
import struct
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

lazy import psutil

from shardkv.base.system import user_id

# See sock_diag(7).
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_LOOPBACK_INTERFACE = 1
_ANY_STATE, _NO_COOKIE = 2**32 - 1, 2**64 - 1
_TCP_LISTEN = 10
_QUERY = struct.Struct("=IHH8x BBxxI 2s2s16s16sIQ")
"""nlmsghdr: length, type, flags. inet_diag_req_v2: family, protocol, states. inet_diag_sockid: the socket's own port,
the other port, both addresses, interface, cookie."""
_ANSWER = struct.Struct("=4xH10x xB62xII")
"""nlmsghdr: type. inet_diag_msg: state, account, inode."""
_PROC = Path("/proc")
_ALL_ACCOUNTS, _DEFAULT_OVERFLOW_ACCOUNT = 2**32 - 1, 65534


def is_own_account(account: int | None) -> bool:
    """Return whether an account is that of this process, or root."""
    return account in (0, user_id())


def peer_account(connection: Any) -> int | None:
    """Return the user id that has opened the other end of a connected TCP socket.

    None: it cannot be determined, because that end is closed, or on another machine. So call this early.
    """
    try:
        ours, theirs = connection.getsockname(), connection.getpeername()
        account = account_at(theirs, ours)
        connection.getpeername()  # raises after a reset, which frees the peer's port for another account
    except OSError:
        return None
    return account


def account_at(local: Any, remote: Any) -> int | None:
    """Return the user id of the TCP socket with these ends, or None."""
    with suppress(OSError):
        return _look_up(local, remote)
    return None


def _look_up(local: Any, remote: Any) -> int | None:
    if sys.platform != "linux":
        return from_processes(local, remote)
    try:
        state, account, inode = _from_sock_diag(local, remote)
    except OSError:
        with suppress(OSError):
            _from_sock_diag(remote, local)
            return None  # it finds our own end, so the other one is gone, or on another machine
        # Under gVisor, or in a service that may not open netlink sockets. This takes milliseconds.
        state, account, inode = _from_socket_table(local, remote)
    if state == _TCP_LISTEN:  # without a match, sock_diag reports a listener on that port
        return None
    return account if (account or inode) and account != _overflow_account() else None


@cache
def _overflow_account() -> int | None:
    """Return the user id that stands for the accounts outside this user namespace. None: it maps all of them."""
    with suppress(FileNotFoundError, PermissionError):
        if sum(map(int, (_PROC / "self/uid_map").read_text().split()[2::3])) == _ALL_ACCOUNTS:
            return None
    with suppress(FileNotFoundError, PermissionError):
        return int((_PROC / "sys/kernel/overflowuid").read_text())
    return _DEFAULT_OVERFLOW_ACCOUNT


def _from_sock_diag(local: Any, remote: Any) -> tuple[int, int, int]:
    """Return the state, account and inode of a socket, at the same cost for any number of them. Raises OSError."""
    if sys.platform != "linux":
        raise NotImplementedError
    hosts = [_host_of(local), _host_of(remote)]
    family = socket.AF_INET6 if ":" in hosts[0] else socket.AF_INET
    query = _QUERY.pack(
        *(_QUERY.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, family, socket.IPPROTO_TCP, _ANY_STATE),
        *(local[1].to_bytes(2), remote[1].to_bytes(2), *(socket.inet_pton(family, host) for host in hosts)),
        *(_LOOPBACK_INTERFACE, _NO_COOKIE),
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(query)
        answer = kernel.recv(4096, socket.MSG_DONTWAIT)  # the kernel has answered during `send`
    kind, state, account, inode = _ANSWER.unpack_from(answer)  # an error is long enough: it repeats the query
    if kind != _SOCK_DIAG_BY_FAMILY:
        raise FileNotFoundError("The kernel has no such socket, or no sock_diag for TCP.")
    return state, account, inode


def _from_socket_table(local: Any, remote: Any) -> tuple[int, int, int]:
    """Return the same from /proc/net/tcp and tcp6, which list all sockets. Raises OSError."""
    hosts = [_host_of(local), _host_of(remote)]
    tables = [("tcp6", socket.AF_INET6, "")]
    if ":" not in hosts[0]:
        tables = [("tcp", socket.AF_INET, ""), ("tcp6", socket.AF_INET6, "::ffff:")]
    for name, family, prefix in tables:
        addresses = [_as_in_table(socket.inet_pton(family, prefix + host)) for host in hosts]
        ends = f" {addresses[0]}:{local[1]:04X} {addresses[1]}:{remote[1]:04X} "
        with (_PROC / "self/net" / name).open() as table:
            for line in table:
                if ends in line:
                    fields = line.split()
                    return int(fields[3], 16), int(fields[7]), int(fields[9])
    raise FileNotFoundError("The kernel has no such socket.")


def _as_in_table(address: bytes) -> str:
    """Return an address as hexadecimal words of 32 bits, each in the byte order of this machine."""
    return "".join(f"{word:08X}" for word in memoryview(address).cast("I"))


def from_processes(local: Any, remote: Any) -> int | None:
    """Search the processes that this one may inspect for a socket, the newest first. macOS has no lookup."""
    wanted = [(_host_of(end), end[1]) for end in (local, remote)]
    for pid in reversed(psutil.pids()):
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            for each in process.net_connections("tcp"):
                if each.raddr and [(_host_of(end), end[1]) for end in (each.laddr, each.raddr)] == wanted:
                    return process.uids().effective
    return None


def _host_of(end: Any) -> str:
    """Return the IP address of one end. An IPv4 address has the same form on an IPv6 socket."""
    host = str(end[0])
    return host.removeprefix("::ffff:") if "." in host else host
