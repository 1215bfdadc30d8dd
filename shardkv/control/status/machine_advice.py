"""Advice about whole machines: the replacement of one that `host up` has set up, and an unfinished upgrade."""

from collections.abc import Iterator, Sequence

from shardkv.topology.machines import host_in
from shardkv.topology.remedies import Advice, Step, advice
from shardkv.topology.view import Topology
from shardkv.version import numbers_of
lazy from shardkv.control.status.status import Node, Process


def replacement(topology: Topology, address: str) -> Step | None:
    """Return the step that replaces the machine of a process. None: `host up` has not set up this cluster."""
    if address and topology.by_host_up:
        return Step("replace_machine", [host_in(address)])
    return None


def peer_replacement(topology: Topology, address: str) -> Step | None:
    """Return the step that replaces a machine with etcd. It cannot be removed, and nothing else restores its member."""
    peers = {host_in(meta.address) for meta in topology.metas.values()}
    return replacement(topology, address) if host_in(address) in peers else None


def old_access_notes(topology: Topology) -> list[str]:
    """Remind of the last step of an adoption."""
    places = {
        (each.address.rpartition(":")[0], each.old_access) for each in topology.routers.values() if each.old_access
    }
    return [
        f"On {machine}, programs keep their access from before the adoption, at {addresses} and the Unix sockets. Once "
        "they all use TLS and a login at the new addresses, run `shardkv host close-old-access` there."
        for machine, addresses in sorted(places)
    ]


def upgrade_advice(nodes: Sequence[Node], processes: Sequence[Process]) -> Iterator[Advice]:
    """Name the running processes that have an older version than another one."""
    versions = {process.name: process.version for process in processes if process.role != "etcd"}
    versions |= {node.name: node.version for node in nodes}
    newest = max(versions.values(), key=numbers_of, default="")
    if older := [name for name, version in versions.items() if version and version != newest]:
        yield advice(
            f"An upgrade to version {newest} is not finished, so automatic balance rests. ",
            (Step("upgrade", older), ", one at a time; see docs/upgrading.md."),
        )
