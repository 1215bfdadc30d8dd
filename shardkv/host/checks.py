"""Finds what a machine lacks, before anything is changed. Each problem is a sentence, followed by what to do."""

import errno
import os
import re
import shutil
import socket
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from shardkv.base.extras import install_command
from shardkv.host.findings import DATA_CHECK, HostFinding
from shardkv.host.layout import CONFIG_FILE, ETCD_PEER_PORT, HOST_FILE, ROLES, USER, HostRecord, is_host_name, unit_file
from shardkv.host.machine import output_of, unit_property
from shardkv.host.members import TIMEOUT_S, FounderSurvey
from shardkv.transport.address import is_loopback

ETCD_VERSION_MIN = (3, 4)
CLOCK_SKEW_MAX_S = 1.0
"""Replicas follow the clock that is furthest ahead, so a machine with a wrong clock would expire keys early."""


def machine_findings(host: HostRecord, survey: FounderSurvey) -> Iterator[HostFinding]:
    yield from (HostFinding("system", text) for text in _system_problems())
    foreign = [path for path in (CONFIG_FILE, *map(unit_file, ROLES)) if os.path.exists(path)]
    if foreign and not os.path.exists(HOST_FILE):
        problem = f"{foreign[0]} belongs to an installation that this command did not create."
        yield HostFinding(
            DATA_CHECK, f"{problem} Move it away. To keep a cluster that uses it, see docs/manual-setup.md."
        )
    yield from (HostFinding("ports", text) for text in _network_problems(host))
    if host.member:
        yield from (HostFinding("etcd", text) for text in _etcd_problems(survey.version))
    for address, skew in survey.clocks.items():
        if abs(skew) > CLOCK_SKEW_MAX_S:
            yield HostFinding(
                "clocks",
                f"The clock of {address} is {abs(skew):.0f} s {'ahead of' if skew > 0 else 'behind'} this machine's. "
                "Run NTP on all machines, such as systemd-timesyncd.",
            )


def listens(address: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((address, port), TIMEOUT_S):
        return True
    return False


def bind_address(host: HostRecord) -> str:
    """Return the address to listen on. For a host name, that is a wildcard: etcd cannot bind names, their addresses
    may change, and Debian resolves a machine's own name to 127.0.1.1."""
    if not is_host_name(host.address):
        return host.address
    for address in (host.address, *host.founders):
        if public := [ip for ip in _resolve(address) if not is_loopback(ip)]:
            return "::" if all(":" in ip for ip in public) else "0.0.0.0"
    return "0.0.0.0"


def outgoing_ip(host: HostRecord) -> str:
    """Return an IP address of this machine that the others reach. Its own name may resolve to loopback here."""
    others = [ip for address in host.founders if address != host.address for ip in _resolve(address)]
    for ip in others if is_host_name(host.address) else ():
        family = socket.AF_INET6 if bind_address(host) == "::" else socket.AF_INET
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((ip, ETCD_PEER_PORT))  # this only looks up the route
            return str(probe.getsockname()[0])
    return host.address


def is_own_address(address: str) -> bool:
    return any(_bind_error(ip, 0) is None for ip in _resolve(address))


def move_command(old: str, new: str) -> str:
    return f"shardkv host up {new} --join cluster.join --replace {old}"


def etcd_version() -> tuple[int, ...]:
    """Return the major and minor version of the installed etcd; empty if it reports none."""
    found = re.search(r"etcd Version: (\d+)\.(\d+)", output_of("etcd", "--version"))
    return tuple(map(int, found.groups())) if found else ()


def _system_problems() -> Iterator[str]:
    if os.geteuid() != 0:
        yield "Only root can install services. Run the command with sudo."
    if not os.path.isdir("/run/systemd/system"):
        yield "systemd is not running. To start the processes in another way, see docs/manual-setup.md."
    programs = (Path(sys.executable), Path(sys.executable).resolve(), Path(__file__).resolve())
    if closed := [each for path in programs for each in path.parents if not each.stat().st_mode & stat.S_IXOTH]:
        yield f"The user {USER} cannot run programs below {closed[0]}. Install shardkv in a place like /opt/shardkv."


def _etcd_problems(running: tuple[int, ...]) -> Iterator[str]:
    if find_spec("aiohttp") is None:
        yield f"The Python client for etcd is missing. Run `{install_command('etcd')}`."
    if shutil.which("etcd") is None:
        yield "The program etcd is missing. On Debian and Ubuntu, run `apt install etcd-server`."
        return
    installed = etcd_version()
    if installed < ETCD_VERSION_MIN:
        yield "`etcd --version` does not report 3.4 or later. Install a newer etcd."
    elif installed < running:
        own, needed = (".".join(map(str, version)) for version in (installed, running))
        yield f"This machine has etcd {own}, which cannot join members that run {needed}. Install etcd {needed}."


def _network_problems(host: HostRecord) -> Iterator[str]:
    unknown = [address for address in dict.fromkeys((host.address, *host.founders)) if not _resolve(address)]
    for address in unknown:
        yield f"The name {address} cannot be resolved. Add it to DNS or to /etc/hosts."
    if host.address not in unknown and not is_own_address(host.address):
        change = f" If it has changed, run `{move_command(host.address, 'NEW')}`." if os.path.exists(HOST_FILE) else ""
        yield f"{host.address} is not an address of this machine. `ip address` lists them.{change}"
    bind = bind_address(host)
    users: dict[int, list[str]] = {}
    for service, ports in host.ports.items():
        for port in ports:
            users.setdefault(port, []).append(service)
    for port, services in users.items():
        if len(services) > 1 and not {*services} <= host.router_services.keys():
            yield f"{' and '.join(services)} both need port {port}. Use fewer nodes, or give `cluster up` another."
        if host.is_adopting and port in (host.port, host.web_port):  # the launcher's processes may still have them
            continue
        is_taken = _bind_error(bind, port) == errno.EADDRINUSE
        if is_taken and all(unit_property(service, "MainPID") in ("", "0") for service in services):
            yield f"Port {port} is taken by another program. Stop it; `ss -ltnp` shows its name."


def _resolve(address: str) -> list[str]:
    try:
        return [str(found[4][0]) for found in socket.getaddrinfo(address, None, type=socket.SOCK_STREAM)]
    except OSError:
        return []


def _bind_error(ip: str, port: int) -> int | None:
    try:
        socket.create_server((ip, port), family=socket.AF_INET6 if ":" in ip else socket.AF_INET).close()
    except OSError as error:
        return error.errno
    return None
