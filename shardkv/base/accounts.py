"""Finds the account of this machine that is at the other end of a TCP connection.

Invariant: an account is reported only on proof. For most closed sockets, Linux has no owner and reports root.
"""

import socket
import struct
import sys
from contextlib import suppress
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
    """Linux finds one socket by its two ends. That costs the same with any number of connections."""
    if sys.platform != "linux":
        return from_processes(local, remote)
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
    if kind != _SOCK_DIAG_BY_FAMILY or state == _TCP_LISTEN:  # without a match, it reports a listener on that port
        return None
    return int(account) if account or inode else None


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
