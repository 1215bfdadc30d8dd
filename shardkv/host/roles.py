"""Decides what a machine becomes: a founder, a further machine, a replacement, or itself at a new address. No I/O.

Invariants: an etcd member that has lost its data never starts under its old id, since it could vote twice. A machine
that still answers is never replaced.
"""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from shardkv.control.status.status import Node, Process
from shardkv.errors import InvalidArgument, UnavailableError
from shardkv.host.layout import DATA, ETCD_PEER_PORT, HostRecord
from shardkv.host.members import FounderSurvey
from shardkv.transport.address import parse_address

REBUILD_HINT = "If most members of etcd have lost their data, run `shardkv host rebuild-metadata` on every machine."


@dataclass(frozen=True, slots=True)
class Role:
    """What a machine becomes, and what that changes in the cluster. A node is added if `host.node` is empty."""

    host: HostRecord
    adds_member: bool = False
    removed_member: int | None = None
    moved_member: int | None = None
    """The member of etcd that keeps its data, and gets the machine's new address."""


def choose_role(
    host: HostRecord,
    survey: FounderSurvey,
    nodes: Callable[[], list[Node]],
    directories: set[str],
    replaces: str | None,
) -> Role:
    """Return the role of a machine. Raises InvalidArgument, UnavailableError.

    `host`: its record, or one without a node at the first run. `nodes`: fetches those of the cluster. `directories`:
    the names in its data directory. `replaces`: the address of a lost machine, which may be its own.
    """
    if host.node and (host.member is None or "etcd" in directories):
        return Role(with_current_founders(host, survey, replaces))
    if not survey.members:
        if host.member is None or host.node or replaces:
            raise _no_etcd(host)
        return Role(replace(host, node=host.name_of("node")))
    own = next((member for member in survey.members if member.address == host.address), None)
    if replaces:
        if own is not None and own.name and replaces != host.address:
            raise InvalidArgument(f"{host.address} has {own.name}, so it cannot replace {replaces}.")
        return _replacement(host, survey, nodes(), replaces)
    if host.node or (own is not None and (own.client_urls or not own.name) and "etcd" not in directories):
        raise _lost_data(host.address)
    host = replace(host, founders=_founders(host, survey))
    if own is not None:
        return Role(replace(host, node=host.name_of("node")))
    node = _node_at(nodes(), host.address)
    if node is not None and node.state != "not joined" and node.name not in directories:
        raise _lost_data(host.address)
    return Role(replace(host, node=node.name if node else ""))


def moved_role(
    host: HostRecord,
    address: str,
    survey: FounderSurvey,
    nodes: Callable[[], list[Node]],
    directories: set[str],
    *,
    has_both: bool,
) -> Role:
    """Return the role of a machine that keeps its data under a new address. Raises InvalidArgument, UnavailableError.

    `host`: its record, with the old address. `has_both`: whether the old address still leads to this machine.
    """
    old, names = host.address, [place.name for place in host.places]
    if not {*names, *(["etcd"] if host.member else [])} <= directories:
        raise InvalidArgument(
            f"This machine was set up as {old}, but its data is missing in {', '.join([DATA, *host.disks])}.",
            hint="Mount its disk. If the data is lost, run `shardkv host uninstall`, and repeat this.",
        )
    if not survey.members:
        raise _no_etcd(host)
    known = [node for node in nodes() if node.wish != "removed"]
    node = next((each for each in known if each.name in names), None)
    member = next((each for each in survey.members if each.name == host.member), None)
    places = {_address_of(node) if node else None, *([member.address if member else None] if host.member else [])}
    if node is None or not places <= {old, address}:  # an interrupted run may have moved the member
        raise _was_replaced(old)
    if not has_both and (old in survey.clocks or (node.state == "serving" and _address_of(node) == old)):
        raise _still_answers(old)  # this machine is a copy of it
    founders = {at: name for at, name in _founders(host, survey).items() if name != host.member}
    if address in founders or _node_at([each for each in known if each.name not in names], address):
        raise InvalidArgument(f"{address} belongs to another machine of the cluster.", hint="Move that one first.")
    if host.member:
        founders[address] = host.member
    return Role(replace(host, address=address, founders=_by_name(founders)), moved_member=member.id if member else None)


def with_current_founders(host: HostRecord, survey: FounderSurvey, replaces: str | None = None) -> HostRecord:
    """Return the record of a machine that is set up, with today's founders."""
    current = replace(host, founders=_founders(host, survey))
    if current.member != host.member:
        raise _was_replaced(host.address)
    if replaces != host.address and replaces in current.founders:
        raise InvalidArgument(
            f"This machine already runs {host.node}, so it cannot replace {replaces}.", hint="Use an empty machine."
        )
    return current


def _replacement(host: HostRecord, survey: FounderSurvey, nodes: list[Node], old: str) -> Role:
    node = _node_at(nodes, old)
    if old in survey.clocks or (old != host.address and node is not None and node.state == "serving"):
        raise _still_answers(old)
    if node is not None and not host.zone:
        host = replace(host, zone=node.zone)
    member = next((member for member in survey.members if member.address == old), None)
    founders = _founders(host, survey)
    name = host.member if host.node else founders.get(old)  # an interrupted run may have removed the member
    if name is None and host.founders.get(old) not in founders.values():  # a rebuild has left the lost peer out
        name = host.founders.get(old)
    if name is None:
        if node is None:
            known = sorted({*founders, *(_address_of(each) for each in nodes if each.state != "removed")})
            raise InvalidArgument(
                f"The cluster has no machine {old}.", hint=f"Pass the lost one to --replace: {', '.join(known)}."
            )
        return Role(replace(host, founders=founders, node=node.name))
    founders = {address: each for address, each in founders.items() if address != old} | {host.address: name}
    own_node = f"node-{name.removeprefix('etcd-')}"
    unused = "" if any(each.name == own_node for each in nodes) else own_node
    node_name = host.node or (node.name if node else unused)
    host = replace(host, founders=_by_name(founders), node=node_name, is_replacement=True)
    return Role(host, adds_member=True, removed_member=member.id if member else None)


def _founders(host: HostRecord, survey: FounderSurvey) -> dict[str, str]:
    """Return today's founders. A member that has not started has no name yet, and gets the one that is free."""
    free = iter(sorted({*host.founders.values()} - {member.name for member in survey.members}))
    return _by_name({member.address: member.name or next(free, "etcd") for member in survey.members} or host.founders)


def _by_name(founders: dict[str, str]) -> dict[str, str]:
    return dict(sorted(founders.items(), key=lambda item: item[1]))


def is_at(node: Node, address: str) -> bool:
    return address in (_address_of(node), node.host)


def nodes_at(nodes: list[Node], address: str) -> list[Node]:
    """Return the nodes of a machine, by port. Those that have not joined come last."""
    found = [node for node in nodes if node.wish != "removed" and is_at(node, address)]
    return sorted(found, key=lambda node: parse_address(node.address)[1] if node.address else 1 << 16)


def processes_at(processes: list[Process], role: str, address: str) -> list[Process]:
    """Return the routers or metadata processes of a machine."""
    return [each for each in processes if each.role == role and parse_address(each.address)[0] == address]


def _node_at(nodes: list[Node], address: str) -> Node | None:
    return next(iter(nodes_at(nodes, address)), None)


def _address_of(node: Node) -> str:
    return parse_address(node.address)[0] if node.address else node.host


def _no_etcd(host: HostRecord) -> UnavailableError:
    return UnavailableError(
        f"etcd answers on none of {', '.join(host.founders)} (port {ETCD_PEER_PORT}).",
        hint=f"Set up or start these machines first, and check the firewall. {REBUILD_HINT}",
    )


def _was_replaced(address: str) -> InvalidArgument:
    return InvalidArgument(
        f"{address} was replaced by another machine.",
        hint="To add it again, first run `shardkv host uninstall`.",
    )


def _still_answers(address: str) -> InvalidArgument:
    return InvalidArgument(f"{address} still answers.", hint="Run `systemctl stop 'shardkv-*'` there first.")


def _lost_data(address: str) -> InvalidArgument:
    return InvalidArgument(
        f"{address} is already part of the cluster, but its data is missing in /var/lib/shardkv.",
        hint="Mount its disk. If the data is lost, repeat the command with --replace.",
    )
