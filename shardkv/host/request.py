"""The arguments of `host up`, compared with the record of the machine, the join file and a cluster to adopt."""

import dataclasses
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.host import layout
from shardkv.host.capacity import Capacity
from shardkv.host.checks import move_command
from shardkv.host.credentials import PRIVATE, PUBLIC, credentials_for
from shardkv.host.join_file import JoinFile, new_join_file, read_join_file
from shardkv.host.layout import ETC, HOST_FILE, HostRecord, read_host
from shardkv.host.old_cluster import AdoptedSettings, read_adopted_settings
from shardkv.host.path_conflicts import ADOPT_INSTEAD


@dataclass(frozen=True, slots=True, kw_only=True)
class HostUpRequest:
    """The arguments of the command, with addresses in canonical form."""

    address: str
    peers: list[str]
    join_file: Path | None
    """Required with `peers`."""
    shards: int | None
    replaces: str | None
    dry_run: bool
    timeout_s: float
    """How long to wait for the cluster; 0: not at all."""
    zone: str | None = None
    """None: keep the machine's zone, or that of the machine that it replaces; "": remove it."""
    capacity: Capacity = dataclasses.field(default_factory=Capacity)
    adopts: str | None = None
    """The data directory of a cluster of `cluster up`."""
    skipped_checks: tuple[str, ...] = ()
    read_leases: bool | None = None
    gather_primaries: bool | None = None
    """None, in both: keep the cluster's setting."""

    @property
    def switches(self) -> dict[str, bool]:
        """The cluster settings that the options choose."""
        options = {"read_leases": self.read_leases, "gather_primaries": self.gather_primaries}
        return {name: is_on for name, is_on in options.items() if is_on is not None}


def starting_point(request: HostUpRequest) -> tuple[HostRecord, JoinFile | None]:
    """Return the record of this machine, or a first draft of it, and the join file."""
    host = read_host()
    path, join = request.join_file, None
    adopted = _adopted_settings(request, host)
    if path is not None and (path.exists() or not request.peers):
        join = read_join_file(path)
    elif adopted is not None and host is None:
        peers = sorted(request.peers, key=lambda peer: peer != request.address)  # its router keeps the name router-1
        join = adopted.put_into(new_join_file(peers, origin="adopted"))
    elif request.peers and host is None:
        join = new_join_file(request.peers, request.shards, "machines" if request.capacity else "")
        if turned_on := [name for name, is_on in request.switches.items() if is_on]:
            # Any of the founders may be the one that creates the cluster.
            join = msgspec.structs.replace(join, settings={"cluster": dict.fromkeys(turned_on, True)})
    if host is None:
        if join is None:
            raise InvalidArgument(
                "This machine is not set up yet.", hint="Pass --peers on the first machine, and --join on the others."
            )
        if request.peers and {*request.peers} != {*join.peers}:
            raise InvalidArgument(
                f"{path} belongs to a cluster of {', '.join(join.peers)}.", hint="Move it away to create another one."
            )
        founders = {address: f"etcd-{number}" for number, address in enumerate(join.peers, 1)}
        host = HostRecord(
            cluster=join.cluster,
            shards=join.shards,
            address=request.address,
            founders=founders,
            origin=join.origin,
            port=join.port,
            settings=join.settings,
        )
    _check_same(host, join, request)
    if adopted is not None:
        host = _with_adopted_settings(host, join, adopted)
    if host.old is not None:
        _check_old(host, host.old, request)
        if host.is_adopting and request.switches:
            old = msgspec.structs.replace(host.old, **request.switches)
            host = msgspec.structs.replace(host, old=old)
    if request.zone is not None:
        host = msgspec.structs.replace(host, zone=request.zone)
    return host, join


def _adopted_settings(request: HostUpRequest, host: HostRecord | None) -> AdoptedSettings | None:
    """Inspect the cluster to adopt, unless the adoption has already changed it."""
    if host is None:
        if request.adopts and not request.peers:
            raise InvalidArgument("--adopt needs the machines of the new cluster.", hint="Pass them with --peers.")
        return read_adopted_settings(request.adopts, request.peers) if request.adopts else None
    if request.adopts not in (None, host.old and host.old.directory):
        separate = f"Its cluster is a separate one. If that has no data yet, {ADOPT_INSTEAD}"
        raise InvalidArgument(
            f"This machine is already set up, so it cannot adopt {request.adopts}.",
            hint="Omit --adopt." if host.origin == "adopted" else separate,
        )
    if host.old is None or host.old.stage != "prepared":
        return None
    return read_adopted_settings(host.old.directory, [*host.founders])


def _with_adopted_settings(host: HostRecord, join: JoinFile | None, adopted: AdoptedSettings) -> HostRecord:
    """Return the record of the adopting machine. Raises InvalidArgument if the others have got other settings."""
    old = msgspec.structs.replace(adopted.old, **(host.old.switches if host.old else {}))
    given = own_credentials(join, [host.address])
    ca = adopted.ca.certificate if adopted.ca else adopted.certificates.get("ca.pem", given["ca.pem"])
    promised = (host.origin, host.port, host.settings, given["secret"].strip(), given["ca.pem"])
    if promised != ("adopted", old.access.port, adopted.settings, adopted.secret, ca):
        raise InvalidArgument(
            f"The join file does not have the port, configuration, secret, CA or anonymous user of {old.directory}.",
            hint="If these have changed, undo that. Or run `shardkv host uninstall` on each machine, "
            "delete the join file, and start over. The old cluster is still untouched.",
        )
    if clashes := [name for name in old.nodes if re.fullmatch(r"node-\d-\d+", name)]:
        raise InvalidArgument(
            f"The new machines need the name {clashes[0]}.", hint="Restore a backup into them instead."
        )
    routers = min(max(host.routers, old.routers), layout.ROUTERS_MAX)
    zone = host.zone or adopted.zone
    return msgspec.structs.replace(host, old=old, routers=routers, zone=zone, web_port=adopted.web_port)


def _check_old(host: HostRecord, old: layout.OldCluster, request: HostUpRequest) -> None:
    """Raise InvalidArgument for what cannot be done during an adoption, or would break the old access."""
    host.check_not_closing()
    if host.is_adopting and not request.timeout_s:
        raise InvalidArgument("An adoption must wait for the cluster between its steps.", hint="Omit --timeout 0.")
    if host.address != request.address or (request.capacity.routers or old.routers) < old.routers:
        raise InvalidArgument(
            f"Programs may still use {old.access} and each socket, so this machine must keep its address and routers.",
            hint="Finish the adoption, and run `shardkv host close-old-access` first.",
        )


def _check_same(host: HostRecord, join: JoinFile | None, request: HostUpRequest) -> None:
    """Raise InvalidArgument if the request contradicts what exists."""
    if join is not None and join.cluster != host.cluster:
        problem = f"This machine belongs to another cluster than {request.join_file}."
    elif host.address != request.address and (request.replaces != host.address or join is None):
        raise InvalidArgument(  # the new address needs new certificates, which only the join file can sign
            f"This machine was set up as {host.address}.",
            hint=f"To change its address and keep its data, run `{move_command(host.address, request.address)}`.",
        )
    elif request.peers and {*request.peers} != {*host.founders}:
        problem = f"The peers of this cluster are {', '.join(host.founders)}."
    elif request.shards not in (None, host.shards):
        problem = f"This cluster was created with {host.shards or 'its own number of'} shards."
    else:
        return
    raise InvalidArgument(
        problem, hint=f"Run `shardkv host up {host.address}`. To start over, run `shardkv host uninstall`."
    )


def provided_certificates(request: HostUpRequest, join: JoinFile | None) -> dict[str, str]:
    """Return the operator's files on a machine that is added or replaces another: the cluster may have a new CA."""
    if join is None or os.path.exists(HOST_FILE) or (request.address in join.peers and not request.replaces):
        return {}
    paths = [Path(ETC, name) for name in ("ca.pem", "cert.pem", "key.pem")]
    found = {path.name: path.read_text(errors="replace") for path in paths if path.exists()}
    return found if "ca.pem" in found else {}


def own_credentials(join: JoinFile | None, addresses: list[str], provided: Mapping[str, str] = {}) -> dict[str, str]:
    paths = [Path(ETC, name) for name in (*PRIVATE, *PUBLIC)]
    is_set_up = os.path.exists(HOST_FILE)
    present = {path.name: path.read_text(errors="replace") for path in paths if is_set_up and path.exists()}
    if join is not None:
        return credentials_for(join, addresses, {**provided, **present})
    if missing := [path for path in paths if path.name not in present]:
        raise InvalidArgument(f"{missing[0]} is missing.", hint="Repeat the command with --join FILE.")
    return present
