"""Finds the connected accounts that an upgrade would shut out. The running routers may serve every account."""

import pwd
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import Any

import psutil

from shardkv.base.accounts import account_at
from shardkv.base.units import counted
from shardkv.errors import ShardKVError
from shardkv.launcher.plan import address_of
from shardkv.launcher.processes import find_running
from shardkv.launcher.readiness import connect
from shardkv.launcher.running_cluster import cluster_files
from shardkv.launcher.state import ClusterPaths
from shardkv.servers.config import load_config
from shardkv.transport.address import is_loopback
from shardkv.wire.messages import Hello

HELLO_TIMEOUT_S = 5.0


def shut_out_of(layout: ClusterPaths, more_pids: Sequence[int] = ()) -> str:
    """Return what to confirm before a restart of this cluster, or "". `more_pids`: other web processes that restart.

    Raises ShardKVError.
    """
    (cluster, file), running = cluster_files(layout), find_running(layout)
    routers = [record for record in running if record.role == "router"]
    if not routers or "--insecure" in routers[0].command:
        return ""
    pids = [record.pid for record in running if record.role in ("router", "web")]
    text = connected_text([*pids, *more_pids], _owner_of(routers[0].pid))
    if not text or load_config(file.start.config_file).cluster.insecure:
        return ""
    hellos = unchecking_routers(address_of(cluster, record.name) for record in routers)
    if all(hello.requires_users for hello in hellos):
        return ""
    return f"{text} To serve all accounts instead, stop the cluster, and start it with --insecure."


def unchecking_routers(sockets: Iterable[str]) -> list[Hello]:
    """Return the hellos of the routers at these Unix sockets that run a release without the check of accounts."""
    hellos = []
    for address in sockets:
        deadline = time.monotonic() + HELLO_TIMEOUT_S
        with suppress(ShardKVError), closing(connect(address, deadline)) as connection:  # else it serves none
            hellos.append(connection.hello)
    return [hello for hello in hellos if hello is not None and hello.serves_all_accounts is None]


def connected_text(pids: Sequence[int], owner: int) -> str:
    """Name the accounts besides `owner` and root that are connected to these processes over loopback; "" if none is."""
    accounts = {(ours, theirs): account_at(theirs, ours) for ours, theirs in _accepted(pids)}
    still_open = _accepted(pids)  # the account of one that has just closed is unknown
    counts = Counter((accounts[ends], ends[0].port) for ends in still_open & accounts.keys())
    others = [
        f"{_name_of(account)} ({counted(count, 'connection')} to port {port})"
        for (account, port), count in counts.items()
        if account not in (0, owner)
    ]
    if not others:
        return ""
    return (
        f"These other accounts are connected: {', '.join(sorted(others))}. After this upgrade, the cluster serves only "
        "its own account and root without a login. Give their programs users first, unless they log in already: see "
        '"Other accounts" in docs/security.md.'
    )


def _accepted(pids: Sequence[int]) -> set[tuple[Any, Any]]:
    """Return both ends of each open connection that these processes have accepted on loopback."""
    connections = []
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            connections += psutil.Process(pid).net_connections("tcp")
    ports = {each.laddr for each in connections if each.status == psutil.CONN_LISTEN and is_loopback(each.laddr.ip)}
    return {
        (each.laddr, each.raddr)
        for each in connections
        if each.status == psutil.CONN_ESTABLISHED and each.laddr in ports
    }


def _owner_of(pid: int) -> int:
    try:
        return psutil.Process(pid).uids().effective
    except psutil.NoSuchProcess:
        return 0


def _name_of(account: int | None) -> str:
    if account is None:
        return "an unknown account"
    try:
        return pwd.getpwuid(account).pw_name
    except KeyError:
        return f"uid {account}"
