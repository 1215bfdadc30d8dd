"""The clients of a process that runs tasks. They are shared, since a task is too short to connect and log in."""

import os
import socket
import time
from functools import lru_cache

from shardkv.base.secret_file import SecretFile
from shardkv.client.blocking.client import Client
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.client.core.cluster_folder import ClusterFolder
from shardkv.client.core.connecting import nothing_runs
from shardkv.client.core.connection_settings import ID_VARIABLE, Target, split_urls, to_target
from shardkv.client.core.locator import Locator
from shardkv.errors import InvalidArgument
from shardkv.transport.address import Address, is_loopback, is_socket
from shardkv.wire.messages import Login

CLIENTS_MAX = 16
PROBE_INTERVAL_S = 0.2
VARIABLES = ("SHARDKV_USER", "SHARDKV_PASSWORD", "SHARDKV_CA_FILE", ID_VARIABLE)

_inherited: dict[str, object] = {}


def use_login(login: Login | None, secret: bytes | SecretFile | None) -> None:
    """Let this process act as the command that has started it."""
    _inherited.update(login=login, secret=secret)


def client_at(locator: Locator) -> Client[bytes]:
    """Return a client, which the caller must not close. After a pickle, it logs in by this process's variables."""
    me = locator.identity
    if me is None:
        return _client(locator, tuple(map(os.environ.get, VARIABLES)), locator.bond_fields)
    # Two commands that have not connected yet may get different clusters.
    cluster = me.bond if me.bond is not None and me.bond.stays and not me.bond.cluster_id else locator.bond_fields
    return _client(locator, (me.secret, me.login and (me.login.user, me.login.password)), cluster)


@lru_cache(CLIENTS_MAX)
def _client(locator: Locator, credentials: object, cluster: object) -> Client[bytes]:
    """`credentials` and `cluster` keep the clients of different users and clusters apart."""
    _refuse_foreign_loopback(locator)
    return Client(
        _target(locator),
        keyspace=locator.keyspace,
        timeout=locator.timeout_s,
        limits=locator.limits,
        direct=locator.direct,
    )


def _refuse_foreign_loopback(locator: Locator) -> None:
    """A task would take that for an outage, and wait for minutes with a warning that only its worker's log shows."""
    if locator.machine in ("", socket.gethostname()):
        return
    # The name alone proves nothing: a container can share the network of its host, whose router may be restarting.
    deadline = time.monotonic() + locator.timeout_s
    while all(_is_closed_loopback(address, locator.timeout_s) for address in split_urls(locator.addresses)[0]):
        if time.monotonic() >= deadline:
            raise InvalidArgument(
                f"A worker on {socket.gethostname()} finds no router at {locator.addresses}, "
                f"which is a local address of {locator.machine}.",
                hint="Give the client, or SHARDKV_ROUTER, an address that all workers can reach.",
            )
        time.sleep(PROBE_INTERVAL_S)


def _is_closed_loopback(address: Address, timeout_s: float) -> bool:
    if is_socket(address[0]) or not is_loopback(address[0]):
        return False
    try:
        socket.create_connection(address, timeout_s).close()
    except OSError as error:
        return nothing_runs(address, error)
    return False


def _target(locator: Locator) -> Target:
    if locator.identity is not None:
        return Target(split_urls(locator.addresses)[0], locator.identity, locator.keyspace)
    if locator.ca_file is None:
        target = to_target(locator.addresses).with_identity(tls=None)
    else:
        # Another machine may keep the file elsewhere, and then names it in its variable.
        ca_file = locator.ca_file if os.path.exists(locator.ca_file) else None
        target = to_target(f"shardkvs://{locator.addresses}", ca_file=ca_file)
    bond = _bond(locator, target.me.bond)
    bond.keeps_site = True  # as the command or export that the task belongs to
    return target.with_identity(**_inherited, bond=bond)


def _bond(locator: Locator, own: ClusterBond) -> ClusterBond:
    """`own`: the bond that this process's variables give."""
    cluster_id, stays, data_dir = locator.bond_fields
    if cluster_id is not None and (stays or data_dir is not None):
        return ClusterBond(cluster_id, stays=True)  # the worker may not see the folder
    if own.stays:
        return own
    folder = ClusterFolder(data_dir) if data_dir is not None and os.path.exists(data_dir) else None
    return ClusterBond(cluster_id, stays=stays, folder=folder)
