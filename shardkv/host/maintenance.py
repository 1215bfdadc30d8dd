"""`host restart`, `host upgrade` and `host remove`: the commands for a machine that is set up.

Invariants: a restart begins only while the cluster survives the loss of a machine, and ends when it does so again. A
machine is uninstalled only after the cluster has removed all of its nodes.
"""

import os
import shutil
import sys
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from shardkv.admin import Admin, Job
from shardkv.base.rates import progress_text
from shardkv.base.units import size_text
from shardkv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    LaunchError,
    ShardKVError,
    UnavailableError,
    VersionMismatch,
)
from shardkv.host import files, layout, services
from shardkv.host.checks import bind_address, etcd_version, machine_findings
from shardkv.host.credentials import PRIVATE, PUBLIC
from shardkv.host.disks import is_mounted
from shardkv.host.file_checks import file_findings
from shardkv.host.findings import HostFinding, as_warnings, obstacles
from shardkv.host.layout import ETC, HostRecord, NodePlace, read_host, with_port
from shardkv.host.machine import Machine
from shardkv.host.members import FounderSurvey, Members, founder_addresses
from shardkv.host.optional import changes
from shardkv.host.roles import is_at, nodes_at, processes_at, with_current_founders
from shardkv.limits import MIB
from shardkv.version import __version__

INSTALL_BYTES = 32 * MIB
"""The least room in which pip can put a release beside the installed one."""
PROBE_TIMEOUT_S = 3.0
REPORT_TIMEOUT_S = 15.0
"""How long the status may take to show the release of a process that has restarted."""


def own_record(*, may_be_closing: bool = False, may_be_rebuilding: bool = False) -> HostRecord:
    """Return the record of this machine. Raises InvalidArgument if it has none, or if this is not root."""
    host = read_host()
    if host is None:
        raise InvalidArgument("This machine is not set up.", hint="Run the command on a machine of the cluster.")
    if os.geteuid() != 0:
        raise InvalidArgument("Only root can change services.", hint="Run the command with sudo.")
    if not may_be_rebuilding:
        layout.check_not_rebuilding()
    if not may_be_closing:
        host.check_not_closing()
    if host.is_adopting:
        raise InvalidArgument("The adoption is not finished.", hint=f"Run `shardkv host up {host.address}` first.")
    return host


def admin_of(host: HostRecord, **options: Any) -> Admin:
    addresses = with_port(founder_addresses(host), layout.META_PORT)
    return Admin(addresses, secret_file=f"{ETC}/secret", ca_file=f"{ETC}/ca.pem", **options)


def check_restart(machine: Machine, host: HostRecord, skipped: Collection[str], *, installs: bool = False) -> None:
    """Raise InvalidArgument if a service would not come back. `installs`: pip runs first."""
    findings = [*file_findings(host, Path(ETC))]
    if installs:  # only the new release knows its keys, and its own `host restart` checks them
        findings = [_left_to_new_release(each) if each.check == "config" else each for each in findings]
    try:
        survey = Members(Path(ETC)).survey(founder_addresses(host))
    except InvalidArgument as error:
        survey = FounderSurvey()
        findings.append(HostFinding("certificates", str(error)))
    founders = with_current_founders(host, survey).founders  # it refuses a machine that was replaced
    # A lost founder, whose name may no longer resolve, keeps no service from starting.
    host = replace(host, founders={at: name for at, name in founders.items() if at in (host.address, *survey.clocks)})
    findings += as_warnings(machine_findings(host, survey), ["clocks"])  # a restart makes them no worse
    if installs and (free_bytes := shutil.disk_usage(sys.prefix).free) < INSTALL_BYTES:
        findings.append(HostFinding("room", f"{sys.prefix} has only {size_text(free_bytes)} free. Free some space."))
    if problems := obstacles(findings, skipped, machine.report):
        undone = "changed" if installs else "restarted"  # `host upgrade` may just have installed this release
        raise InvalidArgument("\n- ".join([f"Nothing was {undone}. Correct this first:", *problems]))


def _left_to_new_release(finding: HostFinding) -> HostFinding:
    text = f"With the installed release: {finding.text} Ignore this if the file is meant for the new release."
    return replace(finding, text=text, stops=False)


def _absent_nodes(host: HostRecord) -> list[NodePlace]:
    on_disks = [place for place in host.places if place.disk]
    return [place for place in on_disks if not (is_mounted(host, place.disk) and os.path.isdir(place.directory))]


def wait_until_spare(machine: Machine, host: HostRecord, timeout_s: float) -> None:
    """Wait until the cluster can do without this machine. Raises ShardKVError."""
    absent = _absent_nodes(host)
    startable = [each for each in services.installed(host.ports) if host.node_services.get(each) not in absent]
    stopped = [each for each in startable if not services.is_active(each)]
    with admin_of(host) as admin:
        try:
            services.restart(machine, stopped, verb="start")  # or the wait would be for this machine itself
            status = admin.wait_safe(
                ignore_full=True, timeout=timeout_s, on_wait=services.progress(machine.report, stopped)
            )
        except (DeadlineExceeded, InvalidArgument, LaunchError, UnavailableError) as error:
            raise type(error)(f"Nothing was restarted. {error}", hint="To restart anyway, pass --force.") from error
    if single := [each.name for each in status.keyspaces if each.replicas == 1]:
        machine.report(f"These keyspaces have one copy, and pause during the restart: {', '.join(single)}.")


def restart(machine: Machine, host: HostRecord, timeout_s: float, *, force: bool) -> None:
    """Restart all services, with the units of the installed release and today's founders. Raises ShardKVError."""
    if force:
        _check_supported(host)
    else:
        wait_until_spare(machine, host, timeout_s)
    survey = FounderSurvey()
    with suppress(InvalidArgument):  # `check_restart` has reported it
        survey = Members(Path(ETC)).survey(founder_addresses(host))
    host = with_current_founders(host, survey)
    machine.record(host)
    machine.write(layout.ADMIN_FILE, files.admin_variables(host))
    machine.write(files.NAME_FILE, files.name_variables(host))
    if host.member:
        machine.write(files.ETCD_FILE, files.etcd_variables(host, bind_address(host), etcd_version()))
    if services.install_units(machine, host, host.ports):
        machine.run("systemctl", "daemon-reload")
    services.enable(machine, host.ports)
    # The nodes need the metadata to hand over their shards, so they do not stop together with it.
    absent = _absent_nodes(host)
    services.restart(machine, [service for service, place in host.node_services.items() if place not in absent])
    for service in reversed(host.ports):
        if service not in host.node_services:
            services.restart(machine, [service])
    changes.refresh(machine, host, restarts_all=True)
    if absent:
        raise LaunchError(
            f"All services have restarted, except the nodes in {', '.join(place.directory for place in absent)}.",
            hint=f"Mount their disk, and run `shardkv host up {host.address}`.",
        )
    with admin_of(host) as admin:
        wait = admin.wait_ready if force else admin.wait_safe
        wait(ignore_full=True, timeout=timeout_s, on_wait=services.progress(machine.report, host.ports))
        _check_releases(admin, host, timeout_s)


def _check_supported(host: HostRecord) -> None:
    """Raise VersionMismatch if the cluster runs a release that the restarted processes could not join."""
    try:
        with admin_of(host, timeout=PROBE_TIMEOUT_S) as admin:
            admin.settings()
    except VersionMismatch:
        raise
    except ShardKVError:  # a forced restart may be the repair
        pass


def _check_releases(admin: Admin, host: HostRecord, timeout_s: float) -> None:
    """Raise LaunchError unless the processes of this machine report the release of this command."""
    end = time.monotonic() + min(timeout_s, REPORT_TIMEOUT_S)
    while True:
        status = admin.status()
        releases = {each.name: each.version for each in status.nodes}
        releases |= {each.name: each.version for each in status.processes}
        names = [*(place.name for place in host.places), *host.router_services.values()]
        names += [host.name_of("meta")] if host.member else []
        others = [f"{name} ({releases.get(name) or 'unknown'})" for name in names if releases.get(name) != __version__]
        if not others:
            return
        if time.monotonic() > end:
            raise LaunchError(
                f"The services have restarted, but these do not run shardkv {__version__}: {', '.join(others)}.",
                hint="Look for an override of ExecStart or PYTHONPATH with `systemctl cat 'shardkv-*'`.",
            )
        time.sleep(services.POLL_INTERVAL_S)


def install_release(machine: Machine, source: str) -> None:
    """Replace the installed shardkv. This process must then import nothing more of it. Raises LaunchError."""
    os.umask(0o022)  # the services must be able to read it
    machine.run(sys.executable, "-P", "-m", "pip", "install", "--quiet", "--upgrade", "--", source)


def remove(machine: Machine, host: HostRecord, address: str) -> None:
    """Remove this machine, or a lost one, from the cluster. Raises ShardKVError."""
    with admin_of(host) as admin:
        status = admin.status()
        nodes = nodes_at(status.nodes, address)
        routers = processes_at(status.processes, "router", address)
        if processes_at(status.processes, "meta", address) or (address == host.address and host.member):
            raise InvalidArgument(
                f"{address} is one of the peers, which can only be replaced.",
                hint=f"Stop it, and run `shardkv host up NEW --join cluster.join --replace {address}` on another.",
            )
        if address != host.address:
            if not routers and not any(is_at(node, address) for node in status.nodes):  # also a removed one
                raise InvalidArgument(f"The cluster has no machine {address}.", hint="See `shardkv cluster status`.")
            if any(router.state == "serving" for router in routers):
                raise InvalidArgument(f"{address} still answers.", hint="Run `shardkv host remove` there.")
        if nodes and machine.will(f"move all copies off {', '.join(node.name for node in nodes)}"):
            for name in {node.host for node in nodes}:
                own = [node.name for node in nodes if node.host == name]  # other machines may have that name too
                finish_jobs(machine, admin, admin.remove_host(name, only=own))
        if address == host.address:
            if names := changes.remove_with_cluster(machine, host):
                machine.report(changes.moving_advice(names))
            services.uninstall(machine, host.ports)
        for router in routers:
            if machine.will(f"forget {router.name}"):
                admin.forget(router.name)
    if address == host.address:
        _remove_files(machine)


def finish_jobs(machine: Machine, admin: Admin, jobs: Iterable[Job]) -> None:
    """Wait for jobs, however long their data takes. Raises LaunchError unless all succeed."""
    on_wait = services.progress(machine.report)
    for first in jobs:
        for job in admin.watch_job(first.id):
            if job.problem:  # it may be the last news for a long time
                machine.report(f"Waiting: job {job.id} ({job.title}). {job.problem}")
            else:
                on_wait(f"job {job.id} ({job.title}): {progress_text(job.bytes_done, job.bytes_total, job.bytes_s)}")
        if job.state != "done":
            message = f"Job {job.id} ({job.title}) is {job.state}. {job.problem}".rstrip()
            raise LaunchError(message, hint="Correct that, and repeat the command.")


def _remove_files(machine: Machine) -> None:
    """Remove what `host up` has written. The directory may also hold the only copy of a backup's key."""
    if os.path.exists(layout.CONFIG_FILE):
        machine.run("mv", layout.CONFIG_FILE, f"{layout.CONFIG_FILE}.removed")
    credentials = [f"{ETC}/{name}" for name in (*PRIVATE, *PUBLIC)]
    machine.run("rm", "-f", layout.HOST_FILE, layout.ADMIN_FILE, layout.PEERS_FILE, files.NAME_FILE, *credentials)
