"""The systemd units of an optional service."""

import os
import shlex
import sys
from pathlib import Path

from shardkv.host import layout
from shardkv.host.checks import bind_address
from shardkv.host.files import command_line
from shardkv.host.layout import HostRecord, unit_file, unit_of, with_port
from shardkv.host.machine import other_unit_property
from shardkv.host.old_cluster import LAUNCHER_UNIT
from shardkv.host.optional.record import ServiceRecord, variables_file

MARK = "# Written by `shardkv host service`"
"""The start of each unit. It tells them from those of an operator, so no release may change it."""

_SERVICE = """\
{mark}, which overwrites changes. Use `systemctl edit` instead.
[Unit]
Description=shardkv {name}
Wants=network-online.target
After=network-online.target remote-fs.target {cluster_unit}
# Never stop trying: the cluster or the location may come minutes after the machine.
StartLimitIntervalSec=0

[Service]
User={user}
Group={group}
{environment}ExecStart={command}
NoNewPrivileges=yes
TimeoutStopSec=15
{rest}
"""
_KEEPS_RUNNING = """\
Type=exec
Restart=always
RestartSec=10

[Install]
WantedBy=multi-user.target"""
_RUNS_ONCE = """\
Type=oneshot
# Without it, one run that never ends would suppress all later ones.
TimeoutStartSec=23h"""
_TIMER = """\
{mark}, which overwrites changes. Use `systemctl edit` instead.
[Unit]
Description=shardkv backup schedule

[Timer]
OnCalendar={schedule}
# Catch up on a backup that was missed while the machine was off.
Persistent=true

[Install]
WantedBy=timers.target
"""


def unit_paths(name: str) -> list[Path]:
    """Return the files of a service's units. The last one is the unit that gets enabled."""
    path = Path(unit_file(name))
    return [path, path.with_suffix(".timer")] if name == "backup" else [path]


def enabled_unit(name: str) -> str:
    return unit_paths(name)[-1].name


def is_written_here(path: Path) -> bool:
    return path.is_file() and not path.is_symlink() and path.read_text(errors="replace").startswith(MARK)


def is_rejected(unit: str) -> bool:
    """Whether systemd cannot load a unit, as after a mistake with `systemctl edit`."""
    return other_unit_property(unit, "LoadState") in ("bad-setting", "error")


def operators_unit(name: str) -> str:
    """Return the file of a unit of this service that an operator has written or masked, or an empty string."""
    for path in unit_paths(name):
        if os.path.lexists(path):
            if not is_written_here(path):
                return str(path)
        elif os.path.exists(elsewhere := other_unit_property(path.name, "FragmentPath")):
            return elsewhere
    return ""


def unit_texts(service: ServiceRecord, host: HostRecord | None) -> dict[Path, str]:
    environment = [f"Environment={name}={value}\n" for name, value in cluster_variables(service, host).items()]
    if service.location:
        environment.append(f"EnvironmentFile={variables_file(service.name)}\n")
    texts = [
        _SERVICE.format(
            mark=MARK,
            name=service.name,
            cluster_unit=LAUNCHER_UNIT if service.data_dir else unit_of("router"),
            user=service.user if service.data_dir else layout.USER,
            group=service.group if service.data_dir else layout.USER,
            environment="".join(environment),
            command=command_line(_command(service, host)),
            rest=_RUNS_ONCE if service.name == "backup" else _KEEPS_RUNNING,
        )
    ]
    if service.name == "backup":
        texts.append(_TIMER.format(mark=MARK, schedule=service.schedule))
    return dict(zip(unit_paths(service.name), texts, strict=True))


def cluster_variables(service: ServiceRecord, host: HostRecord | None) -> dict[str, str]:
    """Return the variables that select the cluster of `host up`. A cluster of `cluster up` needs none."""
    if service.data_dir or host is None:
        return {}
    return {
        "SHARDKV_ROUTER": with_port(dict.fromkeys([*host.founders, host.address]), host.port),
        "SHARDKV_CA_FILE": f"{layout.ETC}/ca.pem",
        "SHARDKV_SECRET_FILE": f"{layout.ETC}/secret",
    }


def page_address(service: ServiceRecord, host: HostRecord | None) -> str:
    """Return the address on which the monitoring listens."""
    return "127.0.0.1" if service.data_dir or host is None else bind_address(host)


def _command(service: ServiceRecord, host: HostRecord | None) -> list[str]:
    shardkv = [sys.executable, "-P", "-m", "shardkv"]
    cluster = ["--data-dir", service.data_dir] if service.data_dir else []
    if service.name == "backup":
        return ["/bin/sh", "-c", _backup_script(service, cluster), "sh", *shardkv]
    if service.name == "follow":
        options = ["--quiet", "--wait-for-lock", "--every", str(service.every_s)]
        options += ["--rotate-ends"] * service.rotate_ends
        return [*shardkv, "backup", "follow", *options, *_identity(service), *cluster, service.location]
    if service.name == "standby":
        return [*shardkv, "standby", "run", *_identity(service), *cluster, service.location]
    options = ["--bind", page_address(service, host), "--port", str(service.port)]
    return [*shardkv, "web", *options, *(cluster or ["--config", layout.CONFIG_FILE])]


def _identity(service: ServiceRecord) -> list[str]:
    ids = {"--cluster-id": service.cluster_id, "--location-id": service.location_id}
    return [word for option, id in ids.items() if id for word in (option, id)]


def _backup_script(service: ServiceRecord, cluster: list[str]) -> str:
    """Return a script whose arguments are the program `shardkv`. It fails if any step of the backup does."""

    def run(*arguments: str) -> str:
        return f'"$@" {shlex.join(arguments)}'

    how = {"all": [], "quick": ["--quick"]}.get(service.verify, ["--share", service.verify])
    # After a boot, the cluster may still be starting. If it stays degraded, the backup is tried anyway.
    wait = run("cluster", "wait", "--timeout", "300", "--ignore-restores", "--ignore-full", *cluster)
    # --wait: `follow` holds the lock while it takes a backup of its own.
    create = run("backup", "create", "--wait", "6h", *_identity(service), *cluster, service.location)
    verify = run("backup", "verify", "--quiet", "--repair", *how, *cluster, service.location)
    # Pruning is safe after damage was found: it deletes nothing until the damaged backups are old enough to go.
    prune = run("backup", "prune", "--wait", "6h", "--keep", str(service.keep), service.location)
    return f"{wait}; {create} || exit; {verify}; verified=$?; {prune} && exit $verified"
