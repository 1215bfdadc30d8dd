"""`cluster up --secure`, and its certificates in the data directory.

    tls/ca.pem, tls/ca.key      the CA. Clients need ca.pem
    tls/cert.pem, tls/key.pem   the certificate of the routers

Invariant: an existing CA is never replaced, because clients trust it.
"""

import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace
lazy import psutil

from shardkv.base.git_ignore import ignore_in_git
from shardkv.errors import ConfigError, LaunchError
from shardkv.launcher.plan import ClusterPlan
from shardkv.launcher.processes import is_running
from shardkv.launcher.state import ClusterFile, ClusterPaths, ProcessesFile, ProcessRecord, read_state
from shardkv.servers.config import SECURE_FILES, Config, load_config
from shardkv.transport.address import parse_address
lazy from shardkv.transport.security.certificates import KeyPair, covers, create_authority, issue, renewed


def with_last_security(config: Config) -> Config:
    """Return the configuration with `secure` set if the last start had it, unless it is turned off explicitly."""
    layout = ClusterPaths(config.cluster.data_dir)
    known = read_state(layout.cluster_file, ClusterFile) if os.path.exists(layout.cluster_file) else None
    was_secure = os.path.exists(layout.directory / SECURE_FILES[0]) if known is None else known.secure
    if not was_secure or "cluster.secure" in config.given:
        return config
    return replace(config, cluster=replace(config.cluster, secure=True))


def check_last_config(config: Config, before: ProcessesFile | None) -> None:
    """Raise LaunchError if the configuration file of the last start requires users, and this start omits that.

    The file is read again because users may have been turned on by a rolling restart, which the launcher does not see.
    """
    if config.requires_users or {"auth.required", "cluster.secure"} & config.given:
        return
    file = None if before is None else before.start.config_file
    with suppress(ConfigError):
        if file is not None and load_config(file).requires_users:
            raise LaunchError(
                f"The cluster last ran with {file}, which requires a login. This start would turn that off.",
                hint="Pass that file with --config. To do without logins, pass --no-secure.",
            )


def check_adopted(plan: ClusterPlan, before: Iterable[ProcessRecord]) -> None:
    """Raise LaunchError if a process still runs that would leave a secure cluster open."""
    for record in before if plan.file.secure else ():
        if "--secure" not in record.command and is_running(record, plan.layout):
            raise LaunchError(f"{record.name} still runs without --secure.", hint="Run `shardkv cluster down` first.")


def how_to_connect(plan: ClusterPlan, command: str) -> list[str]:
    ca_file = str(plan.layout.directory / (plan.config.tls.ca_file or SECURE_FILES[0]))
    page_login = [
        "The status page asks for a login. Enter `viewer`, and its token as the password:",
        f"  {command} user add viewer         # prints its token",
        f"  {command} user grant viewer monitor",
    ]
    return [
        "Clients need TLS and a user. Your own commands on this machine need neither. To connect an application:",
        f"  {command} user add app            # prints its token",
        f"  {command} user grant app write",
        f"  Client({plan.address!r}, user='app', password=TOKEN, ca_file={ca_file!r})",
        *(page_login if plan.web_port else ()),
        "",
    ]


def ensure_certificates(directory: Path, config: Config) -> None:
    """Create what is missing, and renew a certificate that lacks an address or expires soon. Raises ShardKVError."""
    ca_file, cert_file, key_file = (directory / name for name in SECURE_FILES)
    ca_key_file, names = ca_file.with_suffix(".key"), certificate_names(config)
    try:
        ca_file.parent.mkdir(exist_ok=True)
        ignore_in_git(ca_file.parent, [path.name for path in (ca_file, ca_key_file, cert_file, key_file)])
        if not ca_file.exists():
            create_authority().write(ca_file, ca_key_file)
        current = KeyPair.read(cert_file, key_file).certificate if cert_file.exists() and key_file.exists() else ""
        if not covers(current, names, ca=ca_file.read_text("ascii", "replace")):
            renewed = issue(KeyPair.read(ca_file, ca_key_file), names)
            cert_file.unlink(missing_ok=True)  # a crash must not leave it beside the new key
            renewed.write(cert_file, key_file)
    except OSError as error:
        raise LaunchError(
            f"Cannot create the cluster's certificate: {error.filename or ca_file.parent}: {error.strerror}.",
            hint="If you have moved that file, put it back. To start over with a new CA, which all clients then need, "
            f"delete {ca_file.parent}.",
        ) from error


def renew_certificate(directory: Path) -> Path:
    """Issue the certificate again, and return its path. Raises ShardKVError."""
    ca_file, cert_file, key_file = (directory / name for name in SECURE_FILES)
    hint = "Pass the directory of `cluster up --secure` with --data-dir. Replace a certificate of your own yourself."
    try:
        if key_file.stat().st_uid != os.geteuid():  # the cluster could not read the new key
            raise LaunchError(f"{key_file} belongs to another user.", hint="Run the command as that user.")
        issued = renewed(KeyPair.read(ca_file, ca_file.with_suffix(".key")), cert_file.read_text("ascii", "replace"))
        if issued is None:
            raise LaunchError(f"{cert_file} is not from the CA in {ca_file}.", hint=hint)
        cert_file.unlink()  # a crash must not leave it beside the new key
        issued.write(cert_file, key_file)
    except OSError as error:
        raise LaunchError(f"Cannot renew the certificate: {error.filename}: {error.strerror}.", hint=hint) from error
    return cert_file


def certificate_names(config: Config) -> list[str]:
    """Return the names and addresses by which clients may reach the routers."""
    bind, advertise = config.cluster.bind, config.cluster.advertise
    names = [config.tls.name, "localhost", "127.0.0.1", "::1", bind]
    if advertise:
        names.append(parse_address(advertise)[0] if advertise[0] == "[" or advertise.count(":") == 1 else advertise)
    if bind in ("0.0.0.0", "::"):
        found = [each for addresses in psutil.net_if_addrs().values() for each in addresses]
        names += [
            socket.gethostname(),
            *(one.address for one in found if one.family in (socket.AF_INET, socket.AF_INET6)),
        ]
    return names
