"""Finds the connected accounts that the restart of this machine into a new release would shut out."""

from collections.abc import Iterable

from shardkv.host.layout import HostRecord, unit_of
from shardkv.host.machine import other_unit_property
from shardkv.launcher.other_accounts import connected_text, shut_out_of, unchecking_routers
from shardkv.launcher.sockets import socket_of
from shardkv.launcher.state import ClusterPaths
from shardkv.transport.address import SOCKET


def shut_out_of_clusters(directories: list[str]) -> str:
    """Return what to confirm for the clusters of `cluster up` that the services use, or "". Raises ShardKVError."""
    pages = _pids_of(["monitoring"])
    return "\n".join(filter(None, (shut_out_of(ClusterPaths(directory), pages) for directory in directories)))


def shut_out_of_host(host: HostRecord) -> str:
    """Return what to confirm for a machine of `host up`, or "". Only its old access can be without logins."""
    old = host.old
    if old is None or old.access.requires_users or old.access.serves_all_accounts:
        return ""
    sockets = [SOCKET + socket_of(old.sockets, f"router-{number + 1}") for number in range(old.routers)]
    return connected_text(_pids_of([*host.router_services, "web"]), old.user) if unchecking_routers(sockets) else ""


def _pids_of(services: Iterable[str]) -> list[int]:
    return [pid for service in services if (pid := int(other_unit_property(unit_of(service), "MainPID") or 0))]
