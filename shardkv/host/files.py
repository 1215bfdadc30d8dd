"""The text of a machine's configuration and systemd units.

Addresses are in the units, which every run rewrites. The configuration is written once, and then belongs to the
operator.
"""

import json
import re
import sys

import msgspec

from shardkv.host import layout
from shardkv.host.checks import outgoing_ip
from shardkv.host.layout import (
    DATA,
    ETC,
    ETCD_DATA,
    ETCD_PEER_PORT,
    ETCD_PORT,
    HostRecord,
    OldCluster,
    Sections,
    url_of,
    with_port,
)
from shardkv.launcher.sockets import socket_of
from shardkv.servers.startup import HANDOVER_VARIABLE

ETCD_FILE = f"{ETC}/etcd.env"
NAME_FILE = f"{ETC}/name.env"

_UNIT = """\
# Written by `shardkv host up`, which overwrites changes. Use `systemctl edit` instead.
[Unit]
Description=shardkv {role}
Wants=network-online.target
After={after}
RequiresMountsFor={data}
StartLimitIntervalSec=0

[Service]
User={user}
{service}
Restart=always
RestartSec=1
TimeoutStopSec=60
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target
"""
_PROCESS = """\
Type=notify
ExecStart={python} -P -m shardkv {arguments}
TimeoutStartSec=infinity
RestartPreventExitStatus=2 4
OOMPolicy=continue
KillMode=mixed"""
_ETCD = f"""\
# Not Type=notify: etcd is ready only once a majority runs.
Type=exec
# Without its directory, etcd must not start: it would have forgotten its votes.
WorkingDirectory={ETCD_DATA}
EnvironmentFile={ETCD_FILE}
ExecStart={{etcd}}"""
_NODE = f"""
# The rest of TimeoutStopSec is for the requests in flight, and for closing the store.
Environment={HANDOVER_VARIABLE}=45"""
_ON_DISK = """
# Without its directory, the node must not start: its disk is not mounted.
WorkingDirectory={directory}
ReadWritePaths={quoted}"""
_MOUNTED = """
# An old copy of that directory may lie under the mount point.
ExecStartPre=mountpoint {point}"""
_AS_OLD_USER = f"""
# Programs trust a Unix socket only if their own user listens on it.
Group={{old.group}}
SupplementaryGroups={layout.USER}
ReadWritePaths={{paths}}"""
_IN_OLD_DIRECTORY = """
WorkingDirectory={directory}
ExecStartPre={python} -P -m shardkv hand-over {name}"""


def configuration(host: HostRecord) -> str:
    nodes = max(3, len(host.founders))  # a rebuild of the metadata leaves lost founders out
    sections: Sections = {
        "cluster": {"nodes": nodes, "replicas": 3, "shards": host.shards, "secret_file": f"{ETC}/secret"},
        "metadata": {f"{part}_file": f"{ETC}/etcd-{part}.pem" for part in ("ca", "cert", "key")},
        "tls": {f"{part}_file": f"{ETC}/{part}.pem" for part in ("ca", "cert", "key")},
        "auth": {"required": True},
    }
    if host.origin:
        del sections["cluster"]["nodes"]
    if not host.shards:
        del sections["cluster"]["shards"]
    for name, keys in host.settings.items():
        sections[name] = keys | sections.get(name, {})
    lines = [
        "# The configuration of all processes on this machine. Restart them after a change; `shardkv host up` keeps it."
    ]
    for name, keys in sections.items():
        lines += ["", f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items())]
    return "\n".join(lines) + "\n"


def admin_variables(host: HostRecord) -> str:
    return f"""\
# To run commands as the owner of the cluster: . {layout.ADMIN_FILE}
export SHARDKV_ROUTER='{with_port(dict.fromkeys([*host.founders, host.address]), host.port)}'
export SHARDKV_CA_FILE={ETC}/ca.pem
export SHARDKV_SECRET_FILE={ETC}/secret
"""


def name_variables(host: HostRecord) -> str:
    return f"# The name of this machine, for nodes of the unit shardkv-node@.\nHOST={host.address}\n"


def etcd_variables(host: HostRecord, bind: str, etcd_version: tuple[int, ...]) -> str:
    stage = "EXPERIMENTAL_" if etcd_version < (3, 6) else ""  # 3.7 ignores the old name
    members = ",".join(f"{name}={url_of(address, ETCD_PEER_PORT)}" for address, name in host.founders.items())
    variables = {
        "NAME": host.member,
        "DATA_DIR": ETCD_DATA,
        "LISTEN_CLIENT_URLS": url_of(bind, ETCD_PORT),
        "LISTEN_PEER_URLS": url_of(bind, ETCD_PEER_PORT),
        "ADVERTISE_CLIENT_URLS": url_of(host.address, ETCD_PORT),
        "INITIAL_ADVERTISE_PEER_URLS": url_of(host.address, ETCD_PEER_PORT),
        "INITIAL_CLUSTER": members,
        "INITIAL_CLUSTER_STATE": "existing" if host.is_replacement else "new",
        "INITIAL_CLUSTER_TOKEN": host.cluster,
        "AUTO_COMPACTION_RETENTION": "1h",
        "PRE_VOTE": "true",  # otherwise a member that was cut off forces an election when it returns
        "LOGGER": "zap",
        "LOG_LEVEL": "error",  # with client certificates, etcd 3.4 logs a warning for every HTTP request
        f"{stage}PEER_SKIP_CLIENT_SAN_VERIFICATION": "true",  # a peer may connect from another of its addresses
    }
    for side in ("", "PEER_"):
        variables[f"{side}TRUSTED_CA_FILE"] = f"{ETC}/etcd-ca.pem"
        variables[f"{side}CERT_FILE"] = f"{ETC}/etcd-cert.pem"
        variables[f"{side}KEY_FILE"] = f"{ETC}/etcd-key.pem"
        variables[f"{side}CLIENT_CERT_AUTH"] = "true"
    return "".join(f"ETCD_{name}={value}\n" for name, value in variables.items())


def unit(host: HostRecord, service: str, bind: str, etcd_program: str) -> str:
    if service == "etcd":
        lines = _ETCD.format(etcd=_quoted(etcd_program))
    else:
        lines = _PROCESS.format(python=_quoted(sys.executable), arguments=_arguments(host, service, bind))
    if service == "web":
        lines = lines.replace("Type=notify", "Type=exec")
    after = "network-online.target"
    if service.startswith(("node", "old-node")):
        lines += _NODE
        # A shutdown reverses the order. The handover needs the majority of etcd, which may depend on this machine.
        after += f" {layout.unit_of('etcd')}"
    mounts, place = DATA, host.node_services.get(service)
    if place is not None and place.disk:
        mounts = _quoted(place.directory)
        lines += _ON_DISK.format(directory=place.directory.replace("%", "%%"), quoted=mounts)
        if (point := host.disks[place.disk]) != "/":
            lines += _MOUNTED.format(point=_word(point))
    user, old = layout.USER, host.old
    if old is not None and service in (*old.services, *host.router_services):
        user = str(old.user)
        lines += _AS_OLD_USER.format(old=old, paths=_quoted(f"-{old.directory}"))
        if name := old.services.get(service):
            mounts = _quoted(old.directory)  # a router serves its ports without it
            directory = old.directory.replace("%", "%%")
            lines += _IN_OLD_DIRECTORY.format(directory=directory, python=_quoted(sys.executable), name=_word(name))
    return _UNIT.format(role=service, after=after, data=mounts, user=user, service=lines)


def _arguments(host: HostRecord, service: str, bind: str) -> str:
    metas, old, advertise = with_port(host.founders, layout.META_PORT), host.old, host.address
    config = f"--config {layout.CONFIG_FILE}"
    if old is not None and service == "old-meta":
        return f"meta run --existing --data-dir meta --socket {_old_socket(old, 'meta')} {config}"
    if old is not None and service in (*old.services, *host.router_services):
        metas = _word(f"{metas},unix:{socket_of(old.sockets, 'meta')}")  # only one kind ever listens
    port, *own_ports = host.ports[service]
    if service == "web":
        login = ""
        if old is not None and not old.access.requires_users:
            login = " --old-access open" + ("" if old.access.serves_all_accounts else f" --old-owner {old.user}")
        elif old is not None and old.access.allows_anonymous:
            login = " --old-access anonymous"
        return f"web --router {metas} --port {port}{login} {config}"
    if service == "meta":
        own = f"meta run --name {host.name_of('meta')} --store etcds://{with_port(host.founders, ETCD_PORT)}/default"
        if host.origin == "machines":
            own += f" --founders {len(host.founders)} --own-nodes {host.first_nodes}"
        elif host.origin == "adopted":
            own += " --existing"
    elif place := host.node_services.get(service):
        own = f"node run --name {place.name} --meta {metas} --data-dir {_word(place.directory)} --host {host.address}"
    elif old is not None and (name := old.services.get(service)):
        own = f"node run --name {_word(name)} --meta {metas} --data-dir {_word(name)} --host {host.address}"
        own += f" --old-socket {_old_socket(old, name)}"
        advertise = outgoing_ip(host)  # the socket is offered only if both ends of a connection have one address
    else:
        own = f"router run --name {host.router_services[service]} --meta {metas}"
        if own_ports:
            own += f" --reuse-port --own-port {own_ports[0]}"
        if old is not None:
            number = [*host.router_services].index(service) + 1
            own += f" --old-socket {_old_socket(old, f'router-{number}')}"
            own += f" --old-access {_word(msgspec.json.encode(old.access).decode())}"
    zone = f" --zone {host.zone}" if host.zone else ""
    return f"{own} --bind {bind} --port {port} --advertise {advertise}{zone} {config}"


def _old_socket(old: OldCluster, process: str) -> str:
    return _word(socket_of(old.sockets, process))


def command_line(words: list[str]) -> str:
    """Return the value of ExecStart for a program and its arguments."""
    return " ".join([_quoted(words[0]), *map(_word, words[1:])])


def _word(argument: str) -> str:
    """Quote an argument of a program, if that is necessary."""
    return argument if re.fullmatch(r"[\w/.:,-]+", argument, re.ASCII) else _quoted(argument).replace("$", "$$")


def _quoted(program: str) -> str:
    """Quote a path; see systemd.syntax(7)."""
    escaped = program.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'
