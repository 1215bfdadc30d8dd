"""Reads what an adoption must keep from a running cluster of `cluster up`, and refuses one that it could not keep.

Invariant: root touches the files of that cluster only with the rights of the user who runs it.
"""

import os
import pwd
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from msgspec.structs import replace

from shardkv.admin import Admin, Status
from shardkv.base.data_directory import read_secret
from shardkv.base.extras import require_extras
from shardkv.errors import InvalidArgument
from shardkv.host.join_file import JoinFile
from shardkv.host.layout import OldCluster, Sections
from shardkv.host.machine import other_unit_property
from shardkv.launcher.installation import check_supported
from shardkv.launcher.last_start import config_of
from shardkv.launcher.plan import META, address_of
from shardkv.launcher.processes import find_running
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.secure import certificate_names
from shardkv.launcher.state import ClusterFile, ClusterPaths, ProcessesFile, ProcessRecord, read_state
from shardkv.servers.config import SECURE_FILES, Config
from shardkv.topology.users import ANONYMOUS
from shardkv.transport.certificate_check import refusal
from shardkv.transport.old_access import OldAccess
from shardkv.transport.security.certificates import KeyPair
from shardkv.transport.tls import Tls
from shardkv.version import __version__

LAUNCHER_UNIT = "shardkv-cluster.service"
KEPT_KEYS = ("engine.", "node.", "router.", "limits.", "logs.", "tls.name", "metadata.lease_ms")
"""The settings that an adoption keeps. The others describe the first start, the launcher, or files and addresses."""


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class AdoptedSettings:
    """What passes from a cluster of `cluster up` to its first machine, and through the join file to the others."""

    old: OldCluster
    zone: str
    web_port: int
    settings: Sections
    secret: str
    ca: KeyPair | None
    certificates: dict[str, str]

    def put_into(self, join: JoinFile) -> JoinFile:
        return replace(
            join,
            port=self.old.access.port,
            settings=self.settings,
            secret=self.secret,
            ca=self.ca or join.ca,
            certificates=self.certificates,
            copy_bytes=self.old.copy_bytes,
        )


def read_adopted_settings(directory: str, peers: Sequence[str]) -> AdoptedSettings:
    """Inspect the cluster, and change nothing. Raises ShardKVError, OSError."""
    if os.geteuid() != 0:
        raise InvalidArgument("Only root can adopt a cluster.", hint="Run the command with sudo.")
    paths = ClusterPaths(directory)
    file, launched = read_state(paths.cluster_file, ClusterFile), read_state(paths.processes_file, ProcessesFile)
    records = find_running(paths)
    routers = [record for record in records if record.role == "router"]
    if file is None and paths.data_of(META).is_dir():
        raise InvalidArgument(
            f"`cluster up` has not started the cluster in {directory}, so it cannot be adopted yet.",
            hint='Follow "From separate units" in docs/manual-setup.md, which keeps its data.',
        )
    if file is None or launched is None or not routers:
        raise InvalidArgument(
            f"No cluster runs in {directory}.", hint="Start it with `shardkv cluster up`, and pass its data directory."
        )
    check_supported(paths, launched)
    with Admin(address_of(file, META)) as admin:
        status = admin.status()
        has_anonymous = any(user.name == ANONYMOUS for user in admin.users())
    _check_processes(status, records, directory)
    router = psutil.Process(routers[0].pid)
    user, group = router.uids().real, router.gids().real
    with as_user(user, group):
        config = config_of(launched.start)
        secret = read_secret(paths.directory / (config.cluster.secret_file or paths.secret))
        ca_file = paths.directory / SECURE_FILES[0]
        has_own_ca = config.cluster.secure and not config.tls.cert_file
        ca = KeyPair.read(ca_file, ca_file.with_suffix(".key")) if has_own_ca else None
        certificates = _foreign_certificates(paths.directory, config, peers)
    if config.metadata.store != "embedded":
        raise InvalidArgument(
            "This cluster already has its metadata in etcd.", hint="Add machines as in docs/manual-setup.md."
        )
    require_extras(["web"] if launched.web_port else [])
    listening = [each for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    ips = sorted({each.laddr.ip for each in listening if each.laddr and each.pid == router.pid})
    if not ips:
        raise InvalidArgument(
            "The cluster's port is not on this machine's network.", hint="Run `cluster up` outside of a container."
        )
    old = OldCluster(
        directory=directory,
        cluster_id=status.cluster_id or "",
        user=user,
        group=group,
        sockets=file.sockets,
        access=OldAccess(
            ips=ips,
            port=file.port,
            requires_tls=bool(ca or certificates) and config.tls.mode == "require",
            requires_users=config.requires_users,
            allows_anonymous=config.auth.anonymous,
            insecure=config.cluster.insecure,
        ),
        names=certificate_names(config),
        nodes=sorted(record.name for record in records if record.role == "node"),
        routers=len(routers),
        replicas=max([status.default_replicas or 1, *(each.replicas for each in status.keyspaces)]),
        copy_bytes=_copy_bytes(status),
        launcher_unit=launcher_unit(paths),
    )
    return AdoptedSettings(
        old=old,
        zone=max(node.zone for node in status.nodes),
        web_port=launched.web_port or 0,
        # Its rights would otherwise spread to every port of every machine.
        settings=_settings_of(config)
        | ({"auth": {"anonymous": False}} if has_anonymous or not config.auth.anonymous else {}),
        secret=secret.hex(),
        ca=ca,
        certificates=certificates,
    )


@contextmanager
def as_user(user: int, group: int) -> Iterator[None]:
    """Act as this user, whose links may lead anywhere."""
    own_user, own_group, own_groups = os.geteuid(), os.getegid(), os.getgroups()
    try:
        os.setgroups(os.getgrouplist(pwd.getpwuid(user).pw_name, group))
    except KeyError:  # it has no name
        os.setgroups([])
    os.setegid(group)
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(own_user)
        os.setegid(own_group)
        os.setgroups(own_groups)


def _copy_bytes(status: Status) -> int:
    """Estimate the size of one copy on disk. Logs do not count, since they are not copied."""
    on_disk = sum(node.disk_data_bytes or 0 for node in status.nodes)
    all_copies = sum(node.bytes or 0 for node in status.nodes)
    return on_disk * sum(each.bytes or 0 for each in status.keyspaces) // max(1, all_copies)


def launcher_unit(paths: ClusterPaths) -> str:
    """Return the enabled unit that exists to run the launcher; not one like cron, which has merely started it."""
    pid, units = launcher_pid(paths), []
    with suppress(OSError):
        around = re.findall(r"(?m)/([^/\n]+\.service)$", Path(f"/proc/{pid}/cgroup").read_text())
        units = [unit for unit in around if other_unit_property(unit, "MainPID") == str(pid)]
    if f" {paths.directory} " in other_unit_property(LAUNCHER_UNIT, "ExecStart"):  # it was started by hand this time
        units.append(LAUNCHER_UNIT)
    return next((unit for unit in units if other_unit_property(unit, "UnitFileState") == "enabled"), "")


def _check_processes(status: Status, records: list[ProcessRecord], directory: str) -> None:
    states = {node.name: (str(node.state), node.version) for node in status.nodes if node.state != "removed"}
    states |= {each.name: (each.state, each.version) for each in status.processes if each.role != "etcd"}
    if stopped := [name for name, (state, _) in states.items() if state != "serving"]:
        raise InvalidArgument(
            f"These processes do not serve: {', '.join(stopped)}.",
            hint=f"See `shardkv cluster status --data-dir {shlex.quote(directory)}`.",
        )
    if foreign := sorted(states.keys() - {record.name for record in records}):
        raise InvalidArgument(
            f"`cluster up` has not started {', '.join(foreign)}.", hint="Remove them from the cluster first."
        )
    if older := [name for name, (_, version) in states.items() if version != __version__]:
        raise InvalidArgument(
            f"All processes must run this release before an adoption, and these do not: {', '.join(older)}.",
            hint="Follow the rolling restart in docs/upgrading.md.",
        )


def _settings_of(config: Config) -> Sections:
    settings: Sections = {}
    for name in sorted(name for name in config.given if name.startswith(KEPT_KEYS)):
        section, _, key = name.partition(".")
        settings.setdefault(section, {})[key] = getattr(getattr(config, section), key)
    return settings


def _foreign_certificates(directory: Path, config: Config, peers: Sequence[str]) -> dict[str, str]:
    """Return the operator's own certificate, which all machines then use: only its CA could issue others."""
    tls = config.tls
    if not tls.cert_file:
        return {}
    paths = [directory / path for path in (tls.ca_file, tls.cert_file, tls.key_file)]
    contexts = Tls(*map(str, paths)).contexts()
    assert contexts.server is not None
    if missing := [name for name in (tls.name, *peers) if refusal(contexts.server, contexts.authorities, name)]:
        raise InvalidArgument(
            f"All machines will use the certificate {tls.cert_file}, but it is not valid for {', '.join(missing)}.",
            hint=f"Replace it with one that has these names too, from a CA in {tls.ca_file}. That needs no restart.",
        )
    texts = [path.read_text(errors="replace") for path in paths]
    return dict(zip(("ca.pem", "cert.pem", "key.pem"), texts, strict=True))
