"""The ways in which programs reached a cluster of `cluster up`, which its routers keep open after an adoption.

These are the addresses that its routers listened on, with the rules that applied there, and their Unix sockets.

Invariant: the old rules apply only to a connection whose local end is one of those addresses.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any
lazy from pathlib import Path

import msgspec

from shardkv.base.system import peer_process
from shardkv.transport.address import format_address, is_loopback
from shardkv.wire.hello import Identity
lazy from shardkv.base.data_directory import prepare_directory, write_private
lazy from shardkv.transport.tls import Tls

OWNER_FILE = "owner.json"


class OldPeer(msgspec.Struct, frozen=True):
    """Where a connection to an old address or socket comes from."""

    source: str
    local_ip: str = ""
    pid: int = 0
    program: str = ""

    def is_reached_by(self, bind: str) -> bool:
        """Return whether a router that listens only on `bind` would get this connection too."""
        return bool(self.local_ip) and bind in (self.local_ip, _wildcard_of(self.local_ip))


class OldAccess(msgspec.Struct, frozen=True, kw_only=True):
    ips: list[str]
    port: int
    requires_tls: bool
    requires_users: bool
    allows_anonymous: bool = True
    insecure: bool = False

    @property
    def serves_all_accounts(self) -> bool:
        """Whether other accounts need no login. Without users, only --insecure can have allowed a remote address."""
        return self.insecure or not all(map(is_loopback, self.ips))

    def covers(self, sockname: Any) -> bool:
        """Return whether the local end of a connection is an old address."""
        if not isinstance(sockname, tuple) or sockname[1] != self.port:
            return False
        return sockname[0] in self.ips or _wildcard_of(sockname[0]) in self.ips

    def peer_of(self, get_info: Callable[[str], Any], *, uses_socket: bool) -> OldPeer | None:
        """Describe a new connection, while its process still runs. None: it has come to a new address."""
        if uses_socket:
            pid, program = peer_process(get_info("socket"))
            return OldPeer("a Unix socket", pid=pid, program=program)
        local, remote = get_info("sockname"), get_info("peername")
        return OldPeer(remote[0], local[0]) if remote and self.covers(local) else None

    def binds(self, new_ip: str) -> list[str]:
        """Return what to listen on for the old addresses and a new one. A wildcard excludes others of its family."""
        ips = dict.fromkeys([*self.ips, new_ip])
        return [ip for ip in ips if ip == _wildcard_of(ip) or _wildcard_of(ip) not in ips]

    def __str__(self) -> str:
        return ", ".join(format_address(ip, self.port) for ip in self.ips)


class OwnerFile(msgspec.Struct, frozen=True):
    """OWNER_FILE, in the private folder of the sockets. Backups need it, because they connect to the nodes."""

    secret: bytes
    ca_file: str
    tls_name: str

    def __repr__(self) -> str:
        return f"OwnerFile(ca_file={self.ca_file!r})"  # without the secret


def prepare_folder(router_socket: str, owner: OwnerFile) -> None:
    """Set up the folder of an old socket. Raises StorageError, OSError."""
    socket = Path(router_socket)
    # A reboot deletes a folder in /tmp. If the one in the data directory is missing, its disk is not mounted.
    if socket.parent.name == "run":
        socket.parent.stat()
    prepare_directory(socket.parent)
    own = socket.with_suffix(".json")  # several routers may start at once
    write_private(own, msgspec.json.encode(owner))
    own.replace(socket.with_name(OWNER_FILE))


def for_nodes(me: Identity, router_socket: str) -> Identity:
    """Return the identity with which the user of this socket, who owns the cluster, reaches other machines."""
    path = os.path.join(os.path.dirname(router_socket), OWNER_FILE)
    with suppress(OSError, msgspec.MsgspecError), open(path, "rb") as file:
        owner = msgspec.json.decode(file.read(), type=OwnerFile)
        return replace(me, secret=owner.secret, tls=Tls(owner.ca_file, name=owner.tls_name))
    return me


def _wildcard_of(ip: str) -> str:
    return "::" if ":" in ip else "0.0.0.0"
