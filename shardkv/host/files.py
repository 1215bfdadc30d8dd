"""The text of a machine's configuration and systemd units.

Addresses are in the units, which every run rewrites. The configuration is written once, and then belongs to the
operator.
"""

from __future__ import annotations

import sys

from shardkv.host import layout
from shardkv.host.layout import DATA, ETC, ETCD_DATA, ETCD_PEER_PORT, ETCD_PORT, HostRecord, url_of, with_port

ETCD_FILE = f"{ETC}/etcd.env"

_UNIT = """\
# Written by `shardkv host up`, which overwrites changes. Use `systemctl edit` instead.
[Unit]
Description=shardkv {role}
Wants=network-online.target
After=network-online.target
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


def configuration(host: HostRecord) -> str:
    return f"""\
# The configuration of all processes on this machine. Restart them after a change; `shardkv host up` keeps it.

[cluster]
nodes = {len(host.founders)}
replicas = 3
shards = {host.shards}
secret_file = "{ETC}/secret"

[metadata]
ca_file = "{ETC}/etcd-ca.pem"
cert_file = "{ETC}/etcd-cert.pem"
key_file = "{ETC}/etcd-key.pem"

[tls]
ca_file = "{ETC}/ca.pem"
cert_file = "{ETC}/cert.pem"
key_file = "{ETC}/key.pem"

[auth]
required = true
"""


def admin_variables(host: HostRecord) -> str:
    return f"""\
# To run commands as the owner of the cluster: . {layout.ADMIN_FILE}
export SHARDKV_ROUTER='{with_port(host.founders, layout.ROUTER_PORT)}'
export SHARDKV_CA_FILE={ETC}/ca.pem
export SHARDKV_SECRET_FILE={ETC}/secret
"""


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


def unit(host: HostRecord, role: str, bind: str, etcd_program: str) -> str:
    if role == "etcd":
        service = _ETCD.format(etcd=_quoted(etcd_program))
    else:
        service = _PROCESS.format(python=_quoted(sys.executable), arguments=_arguments(host, role, bind))
    return _UNIT.format(role=role, data=DATA, user=layout.USER, service=service)


def _arguments(host: HostRecord, role: str, bind: str) -> str:
    metas = with_port(host.founders, layout.META_PORT)
    own = {
        "meta": f"--name {host.name_of('meta')} --store etcds://{with_port(host.founders, ETCD_PORT)}/default",
        "node": f"--name {host.node} --meta {metas} --data-dir {DATA}/{host.node} --host {host.address}",
        "router": f"--name {host.name_of('router')} --meta {metas}",
    }
    listen = f"--bind {bind} --port {layout.PORTS[role][0]} --advertise {host.address}"
    zone = f" --zone {host.zone}" if host.zone else ""
    return f"{role} run {own[role]} {listen}{zone} --config {layout.CONFIG_FILE}"


def _quoted(program: str) -> str:
    """Quote the path of a program; see systemd.syntax(7)."""
    escaped = program.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'
