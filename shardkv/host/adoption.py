"""`host up --adopt`: takes a running cluster of `cluster up` to systemd, etcd and the nodes of all founders.

The record of the machine has the stage. Each step can be repeated. adoption_rollback.py undoes the first ones.

    prepared   etcd runs. The new metadata processes and nodes wait for a cluster to appear in it. The old cluster is
               untouched, and stays so until all founders are set up.
    processes  The old processes restart under systemd, one at a time, as the same user and on the same files. They gain
               TLS, the secret and a port. Those that still lack these reach them through their Unix sockets.
    metadata   The old metadata process stops, and its store is copied to etcd. The new processes start to serve.
    data       Ordinary jobs add replicas, and move all copies off the old nodes.
    done       Only the routers remember the old cluster, until `host close-old-access`; see transport/old_access.py.
    closing    That command has begun. No other writes units until it has finished.

Invariants: the embedded store is closed to every release before etcd gets its first entry, and emptied once etcd has
them all. No old node gives up a copy before the replicas were found equal.
"""

import asyncio
import os
import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, aclosing, suppress
from pathlib import Path

import msgspec
import psutil
from msgspec.structs import replace

from shardkv.admin import Admin
from shardkv.admin.switches import set_switch
from shardkv.base.data_directory import DirectoryLock
from shardkv.base.git_ignore import NODE_NAMES
from shardkv.base.units import printable
from shardkv.control.status.old_access_uses import OldAccessReport, uses_text
from shardkv.errors import DeadlineExceeded, InvalidArgument, LaunchError, OutcomeUnknown, ShardKVError, TryAgain
from shardkv.host import services
from shardkv.host.checks import listens
from shardkv.host.layout import ETC, ETCD_PORT, NODE_PORT, HostRecord, OldCluster, Stage
from shardkv.host.machine import Machine
from shardkv.host.maintenance import admin_of, finish_jobs
from shardkv.host.old_cluster import as_user
from shardkv.host.optional.checks import on_old_access
from shardkv.host.roles import nodes_at
from shardkv.launcher import handover
from shardkv.launcher.plan import META, WEB
from shardkv.launcher.processes import find_running
from shardkv.launcher.sockets import socket_of
from shardkv.launcher.state import ClusterPaths
from shardkv.servers.metadata import sqlite_store
from shardkv.servers.metadata.store import LOCK_FILE
from shardkv.topology.documents import CLUSTER_KEY, METAS, ClusterDocument
from shardkv.transport.address import SOCKET, is_loopback
from shardkv.transport.loop import PAUSE_MAX_S
from shardkv.transport.old_access import OWNER_FILE
lazy from shardkv.servers.metadata.etcd import EtcdStore  # it needs an extra, which the checks ask for

REPLICAS_MIN = 3
COMPARISONS_MAX = 5
"""A comparison is incomplete if it meets a move or a split."""


class Adoption:
    """One run, from the stage in the record. Raises ShardKVError, OSError."""

    def __init__(self, machine: Machine, host: HostRecord, timeout_s: float) -> None:
        assert host.old is not None
        self._machine, self._host, self._timeout_s = machine, host, timeout_s
        self._old: OldCluster = host.old
        self._paths = ClusterPaths(host.old.directory)
        self._on_wait = services.progress(machine.report)

    def run(self) -> HostRecord:
        steps: list[tuple[Stage, Callable[[], None], Stage]] = [
            ("prepared", self._check_new_machines, "processes"),
            ("processes", self._take_processes, "metadata"),
            ("metadata", self._move_metadata, "data"),
            ("data", self._move_data, "done"),
        ]
        for stage, step, following in steps:
            if self._old.stage == stage:
                try:
                    step()
                except (TryAgain, OutcomeUnknown) as error:
                    resume = f"The adoption is not finished. `shardkv host up {self._host.address}` continues it."
                    error.hint = f"{error.hint} {resume}".lstrip()
                    raise
                self._old = replace(self._old, stage=following)
                self._host = replace(self._host, old=self._old)
                self._machine.record(self._host)
        return self._host

    def _as_owner(self) -> AbstractContextManager[None]:
        return as_user(self._old.user, self._old.group)

    def _check_new_machines(self) -> None:
        """Refuse now what would stop a later stage. New nodes already listen while they wait for the cluster."""
        host, needed = self._host, self._old.replicas
        others = [address for address in host.founders if address != host.address]
        if needed > len(host.places) + len(others) and self._machine.will(f"check that the peers have {needed} nodes"):
            ports = range(NODE_PORT, NODE_PORT + needed)
            count = len(host.places) + sum(listens(address, port) for address in others for port in ports)
            if count < needed:
                raise InvalidArgument(
                    f"The cluster has {needed} replicas, but the peers run only {count} nodes. It is still untouched.",
                    hint="Repeat the command of each machine with --nodes 2, this one last.",
                )
        self._check_etcd()

    # Processes

    def _take_processes(self) -> None:
        machine, host = self._machine, self._host
        if machine.will(f"close {self._old.directory} to `cluster up`"):
            with self._as_owner():
                handover.mark_adopted(self._paths)
        # From now on, only these units can bring the cluster back after a reboot.
        units = [*self._old.services, *host.router_services]
        if services.install_units(machine, host, units):
            machine.run("systemctl", "daemon-reload")
        services.enable(machine, units)
        services.change_launcher(machine, self._old, "disable")
        launched = {record.name for record in find_running(self._paths)}
        later = [service for service, name in self._old.services.items() if name in launched - {META}]
        self._start([service for service in self._old.services if service not in later])
        self._start([*host.router_services])  # they wait for the port, so it is closed only for a moment
        if not machine.dry_run:
            services.wait_until_ready(machine, host.router_services, self._timeout_s)
        self._stop_launched([f"router-{number}" for number in range(1, self._old.routers + 1)])
        for service in later:
            self._wait_for_old_cluster()
            self._start([service])
        self._wait_for_old_cluster()

    def _start(self, due: list[str]) -> None:
        services.restart(self._machine, [each for each in due if not services.is_active(each)], verb="start")

    def _stop_launched(self, names: list[str]) -> None:
        if self._machine.will(f"stop {', '.join(names)} of the launcher"):
            with self._as_owner():
                handover.release(self._paths, names)
            handover.stop(self._paths, names)

    def _wait_for_old_cluster(self) -> None:
        if self._machine.dry_run:
            return
        with Admin(SOCKET + socket_of(self._old.sockets, META)) as admin:
            for each in admin.status().processes:
                is_replaced = each.name in self._host.router_services.values()
                if each.role == "router" and each.address.startswith(SOCKET) and not is_replaced:
                    admin.forget(each.name)  # it was killed before it could sign off
            admin.wait_ready(ignore_full=True, timeout=self._timeout_s, on_wait=self._on_wait)

    # Metadata

    def _check_etcd(self) -> None:
        if not self._machine.dry_run:
            asyncio.run(self._use_etcd(copy=False))

    def _move_metadata(self) -> None:
        self._check_etcd()  # without it, the cluster would be left without metadata
        services.uninstall(self._machine, [f"old-{META}"])
        if self._machine.will("close the embedded metadata store, copy it to etcd, compare both, and empty it"):
            with ExitStack() as stack:
                with self._as_owner():
                    stack.callback(DirectoryLock(self._paths.data_of(META) / LOCK_FILE).release)
                asyncio.run(self._use_etcd(copy=True))

    async def _use_etcd(self, *, copy: bool) -> None:
        """Check that etcd has a majority, and no other cluster. `copy`: then give it this one."""
        directory = self._paths.data_of(META)
        async with aclosing(etcd_of(self._host)) as etcd:
            present = await etcd.cluster_value()
            if present is not None and _id_in(present) != self._old.cluster_id:
                raise InvalidArgument(
                    f"{etcd.label} has another cluster than {self._old.directory}.",
                    hint="Adopt it into machines that are not set up yet.",
                )
            if not copy:
                return
            with self._as_owner():
                revision, puts = sqlite_store.retire(directory)
            if present is None:
                if [_id_in(put.value or b"") for put in puts if put.key == CLUSTER_KEY] != [self._old.cluster_id]:
                    raise LaunchError(
                        f"Neither etcd nor {directory} has the metadata of this cluster.",
                        hint="Rebuild it in etcd as in docs/store-tools.md, and repeat the command.",
                    )
                # Above every old revision, so that no transaction that compares one can succeed.
                await etcd.restore(revision + 1, [put for put in puts if not put.key.startswith(METAS)])
            with self._as_owner():
                sqlite_store.empty_retired(directory)

    # Data

    def _move_data(self) -> None:
        machine, host, old = self._machine, self._host, self._old
        if host.web_port:
            self._stop_launched([WEB])
            services.start(machine, host, [WEB])
        services.change_launcher(machine, old, "stop")  # only now: that would have stopped its processes too
        if machine.will(f"give all keyspaces at least {REPLICAS_MIN} replicas, and compare them"):
            self._start([*host.router_services, *services.installed(old.services)])
            with admin_of(host) as admin:
                self._wait_for_new_nodes(admin)
                admin.change_settings(replace_on_same_host=False)
                finish_jobs(machine, admin, admin.set_cluster_replicas(REPLICAS_MIN, keep_higher=True))
                if any(node.name in old.nodes and node.wish == "active" for node in admin.nodes()):
                    self._compare_replicas(admin)
        if machine.will(f"move all copies off {', '.join(old.nodes)}, and compare the replicas again"):
            with admin_of(host) as admin:
                if left := [node.name for node in nodes_at(admin.nodes(), host.address) if node.name in old.nodes]:
                    finish_jobs(machine, admin, admin.remove_host(host.address, only=left))
                self._compare_replicas(admin)
                removed = {node.name for node in admin.nodes() if node.wish == "removed" and not node.replicas}
            if kept := sorted({*old.nodes} - removed):
                raise LaunchError(f"The cluster still needs {', '.join(kept)}.", hint="See `shardkv cluster status`.")
        for name, is_on in old.switches.items():
            if machine.will(f"set {name}={str(is_on).lower()}"):
                with admin_of(host) as admin:
                    set_switch(admin, name, machine.report, is_on=is_on)
        services.uninstall(machine, old.services)
        for node in old.nodes:
            if machine.will(f"delete {self._paths.data_of(node)}"):
                with self._as_owner():
                    for path in delete_node(self._paths.data_of(node)):
                        machine.report(f"Kept {path}, of which the cluster has no copy.")

    def _wait_for_new_nodes(self, admin: Admin) -> None:
        """Wait for nodes on every founder, and until no more appear, so that each copy goes to its final place."""
        end, before = time.monotonic() + self._timeout_s, -1
        while True:
            nodes = [node for node in admin.nodes() if node.state == "serving" and node.name not in self._old.nodes]
            missing = ", ".join(address for address in self._host.founders if not nodes_at(nodes, address))
            if not missing and len(nodes) == before:
                return
            if missing and time.monotonic() > end:
                raise DeadlineExceeded(
                    f"No new node of {missing} has joined.",
                    hint="Check its services and the firewall, and repeat this.",
                )
            self._on_wait(f"The nodes of {missing or 'all machines'} are joining.")
            before = len(nodes)
            time.sleep(3 * PAUSE_MAX_S)  # they retry at least that often

    def _compare_replicas(self, admin: Admin) -> None:
        for _ in range(COMPARISONS_MAX):
            admin.wait_ready(ignore_full=True, timeout=self._timeout_s, on_wait=self._on_wait)
            results = admin.verify(on_progress=lambda done, total: self._on_wait(f"Compared {done} of {total} shards."))
            unequal = [each for each in results if each.state != "equal"]
            if not unequal:
                return
            if any(each.state == "different" for each in unequal):
                break
        raise LaunchError(
            f"The replicas of shard {unequal[0].shard} were not found equal, so the old files are kept.",
            hint="Run `shardkv cluster verify`, follow its advice, and repeat this command.",
        )


def etcd_of(host: HostRecord) -> EtcdStore:
    tls_files = (f"{ETC}/etcd-ca.pem", f"{ETC}/etcd-cert.pem", f"{ETC}/etcd-key.pem")
    return EtcdStore([(address, ETCD_PORT) for address in host.founders], "default", tls_files)


def report_old_access(machine: Machine, host: HostRecord) -> OldAccessReport:
    """Say whom the closing cuts off."""
    report = OldAccessReport()
    if host.old is None or host.old.stage == "closing":
        return report
    with suppress(ShardKVError), admin_of(host) as admin:
        status = admin.status()
        report = OldAccessReport(status.old_access_since_ms, status.old_access_uses)
    text = uses_text(report, int(time.time() * 1000))
    if report.uses or report.since_ms is None:
        remedy = f"Give each a login, {ETC}/ca.pem and the new addresses."
        text = f"Warning: {text} Such programs cannot connect once it is closed. {remedy}"
    machine.report(text)
    # A router cannot see the process behind a TCP connection, but root can.
    connections = [each for each in psutil.net_connections("tcp") if host.old.access.covers(each.raddr or None)]
    for pid in sorted({each.pid for each in connections if each.pid and each.raddr and is_loopback(each.raddr.ip)}):
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            name = printable(os.fsencode(process.name()))
            machine.report(f"Process {pid} ({name}) of the user {process.username()} is connected over loopback.")
    return report


def close_old_access(machine: Machine, host: HostRecord) -> None:
    """Restart the routers as those of any other machine. Raises ShardKVError, OSError."""
    old, closed = host.old, replace(host, old=None)
    if old is None:
        with admin_of(host) as admin:
            elsewhere = [note for note in admin.status().notes if "close-old-access" in note]
        if elsewhere:
            raise InvalidArgument("This machine has no old access.", hint=elsewhere[0])
        return
    if waiting := on_old_access(host):
        raise InvalidArgument(
            "Nothing was changed: some services of this machine still use the old access.",
            hint=f"First run {' and '.join(f'`{service.command}`' for service in waiting)}.",
        )
    machine.record(replace(host, old=replace(old, stage="closing")))
    # Routers of two users cannot share a port. After an interruption, their units may already be the new ones.
    affected = [*host.router_services, *([WEB] if host.web_port else [])]
    services.stop(machine, affected)
    services.start(machine, closed, affected)
    if not machine.dry_run:
        with as_user(old.user, old.group), suppress(FileNotFoundError):
            os.unlink(os.path.join(old.sockets, OWNER_FILE))
    machine.record(closed)


def _id_in(cluster_value: bytes) -> str:
    return msgspec.msgpack.decode(cluster_value, type=ClusterDocument).cluster_id


def delete_node(directory: Path) -> list[Path]:
    """Delete what a running node writes, and return the rest. The directory may be a link or a mount point."""
    patterns = {*NODE_NAMES, ".gitignore"} - {"store.*"}  # what a repair has set aside may have rows that it lost
    found = {path for pattern in patterns for path in directory.glob(pattern)}
    for path in sorted(found, key=lambda path: path.name == "node.json"):  # it says whose data the rest is
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    with suppress(OSError):
        directory.rmdir()
    return sorted(directory.glob("*"))
