"""Checks the ports between this machine and others, in both directions.

A process of each other machine connects back to this one. A refused connection proves a firewall only where something
listens. So this machine listens for a moment on the ports of services that cannot start yet.
"""

import asyncio
import os
import socket
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from shardkv.admin import Status
from shardkv.base.data_directory import read_secret
from shardkv.errors import ShardKVError
from shardkv.host.checks import bind_address, outgoing_ip
from shardkv.host.file_checks import machine_config, tls_name
from shardkv.host.findings import HostFinding
from shardkv.host.layout import ETCD_PEER_PORT, ETCD_PORT, META_PORT, NODE_PORT, HostRecord, unit_file
from shardkv.transport.address import SOCKET, format_address, parse_address
from shardkv.transport.port_states import port_states
from shardkv.transport.single_call import call_once
from shardkv.transport.tls import Tls
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Dial, DialReply, Op

DIAL_TIMEOUT_S = 30.0


def other_machines(host: HostRecord, founders: Collection[str], status: Status | None = None) -> dict[str, set[int]]:
    """Return the ports that this machine needs on these founders, and on the machines in the status."""
    of_founder = {ETCD_PEER_PORT, META_PORT, NODE_PORT, host.port, *([ETCD_PORT] if host.member else [])}
    machines = {address: {*of_founder} for address in founders}
    if status is not None:
        addresses = [node.address for node in status.nodes if node.wish != "removed"]
        addresses += [each.address for each in status.processes if each.role == "router"]
        for address, port in (parse_address(each) for each in addresses if each and not each.startswith(SOCKET)):
            machines.setdefault(address, set()).add(port)
    machines.pop(host.address, None)
    return machines


def link_findings(host: HostRecord, others: Mapping[str, Collection[int]], credentials: Path) -> list[HostFinding]:
    try:
        tls = Tls(str(credentials / "ca.pem"), name=tls_name(host, machine_config(host)))
        me = Identity("client", "host", secret=read_secret(credentials / "secret"), tls=tls)
    except ShardKVError:  # another check has the details
        return [
            HostFinding("ports", "The ports were not checked. Correct the files of this machine first.", stops=False)
        ]

    async def check_all() -> list[HostFinding]:
        # The status page listens only on loopback.
        ports = sorted({port for service, each in host.ports.items() if service != "web" for port in each})
        own = dict(zip(ports, await port_states(outgoing_ip(host), ports), strict=True))
        checks = [_check_link(host, own, other, sorted(others[other]), me) for other in sorted(others)]
        return [finding for findings in await asyncio.gather(*checks) for finding in findings]

    with _stand_ins(host):
        return asyncio.run(check_all())


@contextmanager
def _stand_ins(host: HostRecord) -> Iterator[None]:
    bind = bind_address(host)
    family = socket.AF_INET6 if ":" in bind else socket.AF_INET
    with ExitStack() as stack:
        for service, ports in host.ports.items():
            # An installed service could start now, and would find its port taken.
            if not os.path.exists(unit_file(service)) or (service == "meta" and host.is_prepared):
                for port in ports:
                    with suppress(OSError):
                        stack.enter_context(socket.create_server((bind, port), family=family))
        yield


async def _check_link(
    host: HostRecord, own: dict[int, str], other: str, ports: list[int], me: Identity
) -> list[HostFinding]:
    """`own`: the state of each port of this machine, as seen from here."""
    there = dict(zip(ports, await port_states(other, ports), strict=True))
    if "open" not in there.values():
        text = f"{other} answers on none of the ports {_listed(ports)}. Start it or set it up, and check its firewall."
        return [HostFinding("ports", text, stops=False)]
    listening = [ETCD_PORT] if there.get(ETCD_PEER_PORT) == "open" else []  # etcd opens both at once
    findings = [*_blocked(host, host.address, other, there, listening)]
    role, port = ("meta", META_PORT) if there.get(META_PORT) == "open" else ("node", NODE_PORT)
    unchecked = f"It is unknown whether {other} reaches this machine."
    if there.get(port) != "open":
        text = f"{unchecked} Its node does not answer on port {port}. Start it, and allow that port."
        return [*findings, HostFinding("ports", text, stops=host.is_prepared)]
    try:
        address, request = format_address(other, port), Dial(host.address, [*own])
        reply = await call_once(Identity(role, ""), address, Op.DIAL, request, me=lambda: me, timeout_s=DIAL_TIMEOUT_S)
    except ShardKVError as error:
        return [*findings, HostFinding("ports", f"{unchecked} {error}", stops=host.is_prepared)]
    seen = dict(zip(own, DialReply.decode(reply).states, strict=True))
    return [*findings, *_blocked(host, other, host.address, seen, [port for port in own if own[port] == "open"])]


def _blocked(
    host: HostRecord, source: str, target: str, states: dict[int, str], listening: Collection[int]
) -> Iterator[HostFinding]:
    ports = [port for port, state in states.items() if state == "silent" or (state != "open" and port in listening)]
    if ports:
        text = f"{source} cannot reach these TCP ports of {target}: {_listed(ports)}. Allow them in the firewalls."
        is_only_for_clients = ports == [host.port] and host.routers > 1  # each router then also has its own port
        yield HostFinding("ports", text, stops=not is_only_for_clients)


def _listed(ports: list[int]) -> str:
    return ", ".join(map(str, ports))
