"""The cluster of commands that work on a data directory rather than through a router.

Invariant: without an explicit directory, they use ./shardkv-data only if all other commands would use that cluster too.
"""

import os
import socket

import click
lazy import psutil

from shardkv.cli.options import EXPECTED_ROUTER, without_password
from shardkv.client.core.arguments import (
    ANY_HOST,
    DATA_DIR,
    LOOPBACK,
    VARIABLE,
    address_in,
    listener_in,
    selecting_variable,
    to_addresses,
)
from shardkv.errors import ClusterMismatch, InvalidArgument
lazy from shardkv.client.core.cluster_folder import ClusterFolder
lazy from shardkv.client.core.connection_settings import ID_VARIABLE


def check_selection(directory: str | None, how: str = "--data-dir") -> None:
    """Raise InvalidArgument if --router or the environment selects another cluster than the command would use.

    `directory`: what the command line names to select one, if anything. `how`: the argument that does so.
    """
    ctx = click.get_current_context()
    if directory is not None:
        if ctx.meta.get(EXPECTED_ROUTER):
            raise click.UsageError(f"--router and {how} both select a cluster; pass only one of them.")
        return
    option = ctx.meta.get(EXPECTED_ROUTER) or (ctx.find_root().obj or {}).get("router")
    router = without_password(option or selecting_variable(VARIABLE) or "")
    if not router or is_default_cluster(router):
        return
    local = address_in(DATA_DIR)
    raise InvalidArgument(
        f"{'--router' if option else VARIABLE} selects the cluster at {router}, but {os.path.abspath(DATA_DIR)} holds "
        + (f"the one at {local}." if local else "no cluster."),
        hint=f"This command works on a data directory. Name the one that you mean with {how}.",
    )


def check_cluster_id(directory: str) -> None:
    """Raise ClusterMismatch if the environment has the id of another cluster than the one in `directory`."""
    wanted = (selecting_variable(ID_VARIABLE) or "").strip().lower()
    if wanted and (ids := ClusterFolder(directory).cluster_ids()) and wanted not in ids:
        raise ClusterMismatch(
            f"{os.path.abspath(directory)} holds cluster {min(ids)}, but {ID_VARIABLE} is {wanted}.",
            hint="Name another directory, or unset that variable.",
        )


def is_default_cluster(router: str) -> bool:
    """Return whether the addresses in `router` lead to the cluster in ./shardkv-data."""
    listener = listener_in(DATA_DIR)
    if listener is None:
        return False
    bind, own_port = listener
    own_hosts = _own_hosts() if bind is None or bind in ANY_HOST else _resolved(bind)
    return all(port == own_port and _resolved(host) & own_hosts for host, port in to_addresses(router))


def _resolved(host: str) -> set[str]:
    try:
        return {str(found[4][0]) for found in socket.getaddrinfo(host, None)}
    except OSError, UnicodeError:
        return {host}


def _own_hosts() -> set[str]:
    return {LOOPBACK, *ANY_HOST} | {each.address for found in psutil.net_if_addrs().values() for each in found}
