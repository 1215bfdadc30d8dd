"""The ports and paths of a machine, and the record of what it runs."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterable

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.names import HOST_BYTES_MAX, SERVICE_USER
from shardkv.transport.address import format_address

ROUTER_PORT, META_PORT, NODE_PORT = 7400, 7401, 7402
ETCD_PORT, ETCD_PEER_PORT = 7379, 7380
"""Not the default ports of etcd, on which Debian starts an instance of its own."""
PORTS = {"etcd": (ETCD_PORT, ETCD_PEER_PORT), "meta": (META_PORT,), "node": (NODE_PORT,), "router": (ROUTER_PORT,)}

USER = SERVICE_USER
ETC = "/etc/shardkv"
CONFIG_FILE = f"{ETC}/shardkv.toml"
HOST_FILE = f"{ETC}/host.json"
ADMIN_FILE = f"{ETC}/admin.env"
DATA = "/var/lib/shardkv"
ETCD_DATA = f"{DATA}/etcd"
HOST_FORMAT = 1

_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME = re.compile(rf"(?:{_LABEL}\.)*(?![0-9]+$){_LABEL}")


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The place of a machine in its cluster, as stored in HOST_FILE."""

    format: int = HOST_FORMAT
    cluster: str
    """The id in the join file."""
    shards: int
    address: str
    founders: dict[str, str]
    """Maps their addresses to the names of their etcd members."""
    node: str = ""
    """Empty until the cluster has given it a name."""
    is_replacement: bool = False
    """Whether its etcd member was added to a running etcd."""
    zone: str = ""

    @property
    def member(self) -> str | None:
        """The name of its etcd member, if it is a founder."""
        return self.founders.get(self.address)

    @property
    def roles(self) -> list[str]:
        return ["node", "router"] if self.member is None else list(PORTS)

    def name_of(self, role: str) -> str:
        """Return the name of its router or metadata process."""
        return f"{role}-{(self.member or self.node).removeprefix('etcd-').removeprefix('node-')}"


def belongs_to_host(secret_file: str | None) -> bool:
    """Return whether a process with this secret is a part of the cluster that `host up` has set up on this machine."""
    return secret_file == f"{ETC}/secret" and os.path.exists(HOST_FILE)


def unit_of(role: str) -> str:
    return f"shardkv-{role}.service"


def unit_file(role: str) -> str:
    return f"/etc/systemd/system/{unit_of(role)}"


def with_port(addresses: Iterable[str], port: int) -> str:
    """Return a comma-separated list of HOST:PORT."""
    return ",".join(format_address(address, port) for address in addresses)


def url_of(address: str, port: int) -> str:
    return f"https://{format_address(address, port)}"


def is_host_name(address: str) -> bool:
    return len(address) <= HOST_BYTES_MAX and _HOST_NAME.fullmatch(address) is not None


def parse_host(text: str) -> str:
    """Return the canonical form of an IP address or host name, which needs no quotes. Raises InvalidArgument."""
    name = text.strip().lower().removesuffix(".")
    if is_host_name(name):
        return name
    try:
        ip = ipaddress.ip_address(name[1:-1] if name.startswith("[") and name.endswith("]") else name)
    except ValueError:
        raise InvalidArgument(
            f"{text[:300]!r} is neither an IP address nor a host name.",
            hint="Write it without a port, such as 10.0.0.1, fd00::1 or db1.example.com.",
        ) from None
    if ip.is_unspecified or ip.is_multicast or "%" in name:
        raise InvalidArgument(f"Other machines cannot connect to {text!r}.", hint="Pass the address that they use.")
    return str(ip)
