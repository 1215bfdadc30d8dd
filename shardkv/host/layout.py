"""The ports and paths of a machine, and the record of what it runs."""

import ipaddress
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

from shardkv.base.data_directory import decode_state
from shardkv.base.names import HOST_BYTES_MAX, SERVICE_USER
from shardkv.errors import InvalidArgument
from shardkv.servers.config import REMOVED_KEYS
from shardkv.transport.address import format_address
from shardkv.transport.old_access import OldAccess

ROUTER_PORT, META_PORT, NODE_PORT = 7400, 7401, 7402
ETCD_PORT, ETCD_PEER_PORT = 7379, 7380
"""Not the default ports of etcd, on which Debian starts an instance of its own."""
OWN_ROUTER_PORT = 7381
"""Routers that share a port also have one each, starting here."""
OLD_NODE_PORT = 7479
"""During an adoption, the old nodes have the ports from here downward."""
NODES_MAX, ROUTERS_MAX = 64, 16
ROLES = ("etcd", "meta", "node", "router")

USER = SERVICE_USER
ETC = "/etc/shardkv"
CONFIG_FILE = f"{ETC}/shardkv.toml"
HOST_FILE = f"{ETC}/host.json"
ADMIN_FILE = f"{ETC}/admin.env"
DATA = "/var/lib/shardkv"
ETCD_DATA = f"{DATA}/etcd"
PEERS_FILE = f"{DATA}/peers"
"""See servers/metadata/peers_file.py."""
HOST_FORMAT = 2
"""Format 1 lacks the fields after `zone`."""

Origin = Literal["", "machines", "adopted"]
"""How a cluster began. "machines": it was sized for the nodes of its founders. "": for one node on each.
"adopted": with `cluster up`."""
Stage = Literal["prepared", "processes", "metadata", "data", "done", "closing"]
"""See adoption.py."""
Sections = dict[str, dict[str, bool | int | float | str]]
"""Keys of the configuration, by section."""

_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME = re.compile(rf"(?:{_LABEL}\.)*(?![0-9]+$){_LABEL}")


class NodePlace(msgspec.Struct, frozen=True):
    name: str
    port: int
    disk: str = ""
    """Empty: it is in DATA."""

    @property
    def directory(self) -> str:
        return os.path.join(self.disk, "shardkv", self.name) if self.disk else f"{DATA}/{self.name}"


class OldCluster(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster of `cluster up` that this machine adopts, or has adopted and still offers the old access to."""

    stage: Stage = "prepared"
    directory: str
    cluster_id: str
    user: int
    group: int
    sockets: str
    """The folder of its Unix sockets."""
    access: OldAccess
    names: list[str]
    """What its clients may expect in the certificate."""
    nodes: list[str]
    routers: int
    replicas: int = 1
    """The highest number in any keyspace."""
    copy_bytes: int = 0
    """The size of one copy of its data on disk."""
    launcher_unit: str = ""
    """The unit that starts its launcher at boot, if there is one."""
    read_leases: bool | None = None
    gather_primaries: bool | None = None
    """None, in both: the cluster keeps its setting."""

    @property
    def switches(self) -> dict[str, bool]:
        """The cluster settings that the adoption changes at its end."""
        options = {"read_leases": self.read_leases, "gather_primaries": self.gather_primaries}
        return {name: is_on for name, is_on in options.items() if is_on is not None}

    @property
    def services(self) -> dict[str, str]:
        """The names of its processes that need a unit at this stage, by service. Their numbers are their ports."""
        meta = {} if self.stage in ("data", "done") else {"old-meta": "meta"}
        nodes = {f"old-node-{OLD_NODE_PORT - index}": name for index, name in enumerate(self.nodes)}
        return {} if self.stage in ("done", "closing") else meta | nodes


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The place of a machine in its cluster, as stored in HOST_FILE."""

    format: int = HOST_FORMAT
    cluster: str
    """The id in the join file."""
    shards: int
    """0: the cluster has chosen their number."""
    address: str
    founders: dict[str, str]
    """Maps their addresses to the names of their etcd members."""
    node: str = ""
    """The machine's first node. Empty until the cluster has given it a name."""
    is_replacement: bool = False
    """Whether its etcd member was added to a running etcd."""
    zone: str = ""
    origin: Origin = ""
    nodes: list[NodePlace] = []
    """Empty: it has only `node`, in the default place."""
    disks: dict[str, str] = {}
    """Maps the directories of --disk to their mount points."""
    routers: int = 1
    first_nodes: int = 1
    """The number of its nodes when the cluster was created."""
    port: int = ROUTER_PORT
    settings: Sections = {}
    """`port` and `settings` are copies of those in the join file."""
    web_port: int = 0
    """The port of the status page that an adopted cluster had; 0: none."""
    old: OldCluster | None = None

    @property
    def is_adopting(self) -> bool:
        return self.old is not None and self.old.stage not in ("done", "closing")

    @property
    def is_prepared(self) -> bool:
        """Whether it is about to adopt a cluster, which is still untouched."""
        return self.old is not None and self.old.stage == "prepared"

    def check_not_closing(self) -> None:
        """Raise InvalidArgument if units written from this record could open the old access again."""
        if self.old is not None and self.old.stage == "closing":
            raise InvalidArgument(
                "The closing of the old access was interrupted.", hint="Run `shardkv host close-old-access` again."
            )

    @property
    def is_sized(self) -> bool:
        """Whether it, or its cluster, was set up for more than one node and one router on each machine."""
        return bool(self.origin or self.nodes or self.routers > 1)

    @property
    def member(self) -> str | None:
        """The name of its etcd member, if it is a founder."""
        return self.founders.get(self.address)

    @property
    def places(self) -> list[NodePlace]:
        return self.nodes or [NodePlace(self.node, NODE_PORT)]

    @property
    def stem(self) -> str:
        """What the names of its nodes start with: node-4 for node-4, node-4-2 and node-4-3."""
        return re.sub(r"^(node-\d+)-\d+$", r"\1", self.node)

    @property
    def node_services(self) -> dict[str, NodePlace]:
        """The machine's nodes by service. The unit of a service is shardkv-SERVICE."""
        return {
            "node" if place.name == self.node else f"node-{place.name.removeprefix('node-')}": place
            for place in self.places
        }

    @property
    def router_services(self) -> dict[str, str]:
        """The names of its routers by service."""
        first = self.name_of("router")
        return {"router": first} | {f"{first}-{number}": f"{first}-{number}" for number in range(2, self.routers + 1)}

    @property
    def ports(self) -> dict[str, tuple[int, ...]]:
        """All of its services, with their ports."""
        ports: dict[str, tuple[int, ...]] = {}
        if self.member:
            ports = {"etcd": (ETCD_PORT, ETCD_PEER_PORT), "meta": (META_PORT,)}
        for service, place in self.node_services.items():
            ports[service] = (place.port,)
        for own_port, service in enumerate(self.router_services, OWN_ROUTER_PORT):
            ports[service] = (self.port, own_port) if self.routers > 1 else (self.port,)
        if self.web_port:
            ports["web"] = (self.web_port,)
        for service in self.old.services if self.old else ():
            ports[service] = () if service == "old-meta" else (int(service.rpartition("-")[2]),)
        return ports

    def name_of(self, role: str) -> str:
        """Return the name of its first process of a role."""
        number = (self.member or self.stem).removeprefix("etcd-").removeprefix("node-")
        is_taken = role == "node" and self.origin == "adopted"  # `cluster up` has used node-1, node-2, ...
        return f"{role}-{number}-1" if is_taken else f"{role}-{number}"


def read_host() -> HostRecord | None:
    """Return the record of this machine, if it has one. Raises StorageError, OSError."""
    if not os.path.exists(HOST_FILE):
        return None
    hint = f"Move {ETC} and the units shardkv-* away, and repeat the command with --join FILE."
    host = decode_state(Path(HOST_FILE).read_bytes(), HOST_FILE, HostRecord, format_max=HOST_FORMAT, hint=hint)
    return msgspec.structs.replace(host, format=HOST_FORMAT, settings=migrate_settings(host.settings))


def migrate_settings(stored: Sections) -> Sections:
    """Return the settings of a `host.json` or join file without the keys and values that are no longer valid."""
    settings = {
        name: {key: value for key, value in keys.items() if f"{name}.{key}" not in REMOVED_KEYS}
        for name, keys in stored.items()
    }
    if settings.get("engine", {}).get("workers") == 2:  # it meant the same as 1
        settings["engine"]["workers"] = 1
    return {name: keys for name, keys in settings.items() if keys}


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


def unfilled_file() -> str:
    """Return the file that exists from when a rebuild empties etcd until it has filled it."""
    return f"{ETC}/etcd-unfilled"


def check_not_rebuilding() -> None:
    """Raise InvalidArgument if a metadata process could find etcd empty, and would then create another cluster."""
    if os.path.exists(unfilled_file()):
        raise InvalidArgument(
            "Nothing was changed: the rebuild of the metadata is unfinished.",
            hint="Run `shardkv host rebuild-metadata` again, on every machine at once. Only if the cluster already "
            f"serves its data again, delete {unfilled_file()}.",
        )
