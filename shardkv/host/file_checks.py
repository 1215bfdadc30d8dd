"""Checks the files that the services of a machine need: configuration, certificates, owners, and room."""

import os
import pwd
import shlex
import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from shardkv.base.data_directory import read_secret
from shardkv.base.units import counted, size_text
from shardkv.control.status.certificate_expiry import DAY_S, WARNING_DAYS
from shardkv.errors import AuthError, ConfigError
from shardkv.host import layout
from shardkv.host.findings import HostFinding
from shardkv.host.layout import USER, HostRecord
from shardkv.host.old_cluster import as_user
from shardkv.servers.config import Config, load_config
from shardkv.transport.certificate_check import refusal
from shardkv.transport.tls import Tls

_PARTS = ("ca", "cert", "key")
_IN_USE = ("member", "store", "replication", "incoming", "node.json", "fences.json")
"""What etcd or a node opens in its directory."""


def machine_config(host: HostRecord) -> Config:
    """Return the configuration, or the settings that a new machine inherits. Raises ConfigError."""
    if os.path.exists(layout.CONFIG_FILE):
        return load_config(layout.CONFIG_FILE)
    return load_config(None, {"engine.disk_reserve_bytes": host.settings.get("engine", {}).get("disk_reserve_bytes")})


def tls_name(host: HostRecord, config: Config) -> str:
    inherited = None if "tls.name" in config.given else host.settings.get("tls", {}).get("name")
    return str(inherited or config.tls.name)


def file_findings(host: HostRecord, credentials: Path, copy_bytes: int | None = None) -> Iterator[HostFinding]:
    """Check all files. `credentials`: a directory with those that the services will have.

    `copy_bytes`: what its nodes are about to receive, if they are new.
    """
    yield from _owner_findings(host)
    try:
        config = machine_config(host)
    except ConfigError as error:
        problems = " ".join(error.problems)
        yield HostFinding("config", f"No service can start with {layout.CONFIG_FILE}. {problems} Correct the file.")
        return
    yield from _reading_findings(config)
    yield from _disk_space_findings(host, config.engine.disk_reserve_bytes, copy_bytes)
    own = [getattr(config.tls, f"{part}_file") or f"{layout.ETC}/{part}.pem" for part in _PARTS]
    yield from _certificate_findings(host, own, credentials, tls_name(host, config))
    if host.member:
        etcd = [f"{layout.ETC}/etcd-{part}.pem" for part in _PARTS]
        yield from _certificate_findings(host, etcd, credentials, host.address)


def _certificate_findings(host: HostRecord, paths: list[str], credentials: Path, name: str) -> Iterator[HostFinding]:
    """`paths`: the CA, the certificate and the key. `name`: what the other processes expect in the certificate."""
    coming = {f"{layout.ETC}/{path.name}": str(path) for path in credentials.iterdir()}
    create = f"`shardkv host up {host.address} --join cluster.join`"
    remedy = f"Replace it, or if it comes from the cluster's own CA, delete it and run {create}."
    try:
        contexts = Tls(*(coming.get(path, path) for path in paths)).contexts()
    except ConfigError as error:
        problem = " ".join(error.message.replace(str(credentials), layout.ETC).split())
        yield HostFinding("certificates", f"{paths[1]} cannot be used. {problem} {remedy}")
        return
    assert contexts.server is not None
    days = int(((contexts.expires_s or 0) - time.time()) // DAY_S) + 1
    if days <= WARNING_DAYS:
        renew = "`shardkv host renew-certificates --join cluster.join`"
        when = f"expires within {counted(days, 'day')}" if days > 0 else "has expired"
        yield HostFinding(
            "certificates", f"{paths[1]} {when}. Run {renew}, or renew it at your own CA.", stops=days <= 0
        )
    if days > 0 and (refused := refusal(contexts.server, contexts.authorities, name)):
        reason = str(getattr(refused, "verify_message", refused)).rstrip(".")
        yield HostFinding("certificates", f"The other machines would refuse {paths[1]}: {reason}. {remedy}")


def _service_user() -> pwd.struct_passwd | None:
    """Return the user of the services, if it exists and this process can act as it."""
    with suppress(KeyError):
        return pwd.getpwnam(USER) if os.geteuid() == 0 else None
    return None


def _reading_findings(config: Config) -> Iterator[HostFinding]:
    user, secret = _service_user(), config.cluster.secret_file
    if user is None:
        return
    named = [getattr(section, f"{part}_file") for section in (config.tls, config.metadata) for part in _PARTS]
    paths = [path for path in (layout.CONFIG_FILE, secret, *named) if os.path.exists(path)]
    with as_user(user.pw_uid, user.pw_gid):
        closed = [shlex.quote(path) for path in paths if not os.access(path, os.R_OK, effective_ids=True)]
    for path in closed:
        remedy = f"Run `chown root:{USER} {path}` and `chmod 640 {path}`, and let that user enter its directory."
        yield HostFinding("paths", f"The user {USER} cannot read {path}. {remedy}")
    if secret in paths or secret not in ("", f"{layout.ETC}/secret"):  # `host up` writes that one if it is missing
        try:
            read_secret(secret)
        except AuthError as error:
            remedy = f"Copy it from another machine, with the owner root:{USER} and the mode 640."
            yield HostFinding("paths", f"{error.message} {remedy}")


def _owner_findings(host: HostRecord) -> Iterator[HostFinding]:
    """Find data that the services cannot open, as after root has copied or repaired it."""
    user = _service_user()
    if user is None:
        return
    nodes = [place.directory for place in host.places if place.name]
    for directory in [*nodes, *([layout.ETCD_DATA] if host.member else [])]:
        used = [Path(directory, name) for name in _IN_USE if os.path.exists(Path(directory, name))]
        paths = [*used, *(path for each in used for path in each.rglob("*"))]
        if used:  # `host up` gives an empty one to the user
            paths.append(Path(directory))
        if foreign := next((path for path in paths if _is_closed_to(user.pw_uid, path)), None):
            remedy = f"Run `chown -R {USER}: {shlex.quote(directory)}`."
            yield HostFinding("paths", f"{foreign} does not belong to the user {USER}. {remedy}")


def _is_closed_to(user: int, path: Path) -> bool:
    """Return whether only its owner, who is another user, can use a file."""
    try:
        status = path.stat()
    except FileNotFoundError:  # a running node has just deleted it
        return False
    is_written = path.is_dir() or path.name in ("LOCK", "db")
    return status.st_uid != user and not status.st_mode & (0o022 if is_written else 0o044)


def _disk_space_findings(host: HostRecord, reserve_bytes: int, copy_bytes: int | None) -> Iterator[HostFinding]:
    existing = [_nearest_existing(Path(place.directory)) for place in host.places]
    one_per_disk = {path.stat().st_dev: path for path in existing}.values()
    free = {str(path): shutil.disk_usage(path).free for path in one_per_disk}
    available_bytes = sum(max(0, each - reserve_bytes) for each in free.values())
    remedy = "Free some space, or pass another disk to `host up` with --disk DIR."
    if copy_bytes and available_bytes < copy_bytes:
        problem = f"A copy of the data takes about {size_text(copy_bytes)}"
        problem += f", but there is room for {size_text(available_bytes)} in {', '.join(free)}."
        yield HostFinding("room", f"{problem} {remedy}", stops=len(host.founders) == 3)  # of five, others may take more
    for path, free_bytes in free.items():
        if free_bytes < reserve_bytes:
            problem = f"{path} has {size_text(free_bytes)} free, and writes fail below {size_text(reserve_bytes)}."
            yield HostFinding("room", f"{problem} {remedy}", stops=copy_bytes is not None and not available_bytes)


def _nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if os.path.exists(each))
