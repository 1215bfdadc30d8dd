"""`host secret` and `host renew-certificates`: replace the credentials of a machine while its processes run.

A secret changes in two rounds over the machines. The first adds the new one, and the second drops the old one.

Invariants: unless it is forced, no machine drops the old secret before every process has the new one. A renewal needs
no connection, so it also works after the certificates have expired.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import NamedTemporaryFile

from msgspec.structs import replace

from shardkv.admin import Admin
from shardkv.base.data_directory import SECRET_BYTES, read_secrets
from shardkv.base.secret_file import secret_id
from shardkv.control.status.secret_change import SecretIds, new_secrets, with_old_secret, without_secret
from shardkv.errors import AuthError, InvalidArgument, UnavailableError
from shardkv.host.join_file import JoinFile, read_join_file
from shardkv.host.layout import ETC, META_PORT, HostRecord, with_port
from shardkv.host.machine import Machine, record_text
from shardkv.host.members import founder_addresses
from shardkv.servers.metadata.access_states import CERTIFICATES_CACHE_S
from shardkv.transport.security.certificates import renewed
from shardkv.wire.hello import TlsError

SECRET_FILE = f"{ETC}/secret"
STATUS_WAIT_S = 4 * CERTIFICATES_CACHE_S
"""How long a change may take to show in the status."""
POLL_INTERVAL_S = 1.0
ADD_COMMAND = "shardkv host secret add --join cluster.join"
_COPY_HINT = f"Copy the join file from the machine where `host secret new` ran, and run `{ADD_COMMAND}`."


def new_secret(machine: Machine, host: HostRecord, join_file: Path) -> list[str]:
    """Add a new secret to this machine and the join file. Returns the processes that lack it. Raises ShardKVError."""
    join, own = _join_of(host, join_file), read_secrets(SECRET_FILE)
    _check_no_old_access(host)
    if len(own) > 1:
        machine.report(
            "No new secret was created: this continues an unfinished change, with its secret. If that secret has "
            "leaked too, finish the change on all machines, and then run this command again."
        )
    else:
        ids = _secret_ids(host, own[0], until=lambda ids: all(ids.values()) and not new_secrets(ids))
        if new_secrets(ids):
            raise InvalidArgument("A change of the secret has already started.", hint=_COPY_HINT)
        if not ids or not all(ids.values()):
            silent = ", ".join(name for name in ids if not ids[name]) or "the metadata process"
            raise UnavailableError(
                f"Nothing was changed. These do not answer: {silent}.",
                hint="Start or remove them first; see `shardkv cluster status`.",
            )
        own = own[0], os.urandom(SECRET_BYTES)
    _install(machine, *own)
    machine.write(join_file.resolve(), record_text(replace(join, secret=own[-1].hex())), 0o600)
    return _wait_for_new(host, own[0], own[-1])


def add_secret(machine: Machine, host: HostRecord, join_file: Path) -> list[str]:
    """Add the secret of the join file to this machine. Returns the processes that lack it. Raises ShardKVError."""
    new, old = bytes.fromhex(_join_of(host, join_file).secret), read_secrets(SECRET_FILE)[0]
    _check_no_old_access(host)

    def is_newest(ids: SecretIds) -> bool:
        """A machine that was off finds a change that the others have finished."""
        return secret_id(new) in (new_secrets(ids) or {own[-1] for own in ids.values() if own})

    outdated = InvalidArgument(f"{join_file} does not have the cluster's newest secret.", hint=_COPY_HINT)
    try:
        if not is_newest(_secret_ids(host, old, new, until=is_newest)):
            raise outdated
    except AuthError as error:
        raise (error if isinstance(error, TlsError) else outdated) from None
    if new != old:
        _install(machine, old, new)
    return _wait_for_new(host, old, new)


def drop_old_secret(machine: Machine, host: HostRecord, *, force: bool) -> list[str]:
    """Keep only the new secret. Returns the processes that may still accept the old one. Raises ShardKVError."""
    own = read_secrets(SECRET_FILE)
    newest = secret_id(own[-1])

    def lacking(ids: SecretIds) -> list[str]:
        return [name for name in without_secret(ids, newest) if ids[name] or not force]

    ids = _secret_ids(host, *own, until=lambda ids: not lacking(ids))
    if len(own) == 1 and new_secrets(ids) - {newest}:
        raise InvalidArgument("This machine does not have the new secret yet.", hint=_COPY_HINT)
    if len(own) > 1 and lacking(ids):
        raise InvalidArgument(
            f"Nothing was changed. The new secret has not reached {', '.join(lacking(ids))}.",
            hint=f"Run `{ADD_COMMAND}` on their machines. To skip machines that are off, pass --force.",
        )
    _install(machine, own[-1])
    ids = _secret_ids(host, own[-1], until=lambda ids: _own_names(host).isdisjoint(with_old_secret(ids)))
    return sorted(name for name in ids if ids[name] != [newest])


def renew_certificates(machine: Machine, host: HostRecord, join_file: Path) -> list[str]:
    """Issue this machine's certificates again. Returns the paths of those from other CAs. Raises ShardKVError."""
    join, foreign = _join_of(host, join_file), []
    for prefix, authority in (("", join.ca), ("etcd-", join.etcd_ca)):
        cert_file = Path(ETC, f"{prefix}cert.pem")
        issued = renewed(authority, cert_file.read_text(errors="replace"))
        if issued is None:
            foreign.append(str(cert_file))
            continue
        machine.write(Path(ETC, f"{prefix}key.pem"), issued.key, 0o640)
        machine.write(cert_file, issued.certificate)
    return foreign


def _join_of(host: HostRecord, path: Path) -> JoinFile:
    join = read_join_file(path)
    if join.cluster != host.cluster:
        raise InvalidArgument(f"This machine belongs to another cluster than {path}.", hint="Pass its own join file.")
    return join


def _check_no_old_access(host: HostRecord) -> None:
    if host.old is not None:
        raise InvalidArgument(
            f"While the old access is open, the owner of {host.old.directory} would get the new secret too.",
            hint="Run `shardkv host close-old-access` first.",
        )


def _lines(*secrets: bytes) -> str:
    return "".join(f"{secret.hex()}\n" for secret in secrets)


def _install(machine: Machine, *secrets: bytes) -> None:
    machine.write(SECRET_FILE, _lines(*secrets), 0o640)


def _own_names(host: HostRecord) -> set[str]:
    return {host.name_of("meta"), *host.router_services.values(), *(place.name for place in host.places)}


def _wait_for_new(host: HostRecord, old: bytes, new: bytes) -> list[str]:
    """Wait for the processes of this machine, and return all that lack the new secret."""
    newest = secret_id(new)
    ids = _secret_ids(host, old, new, until=lambda ids: _own_names(host).isdisjoint(without_secret(ids, newest)))
    return without_secret(ids, newest)


def _secret_ids(host: HostRecord, *secrets: bytes, until: Callable[[SecretIds], bool]) -> SecretIds:
    """Connect with these secrets, and return those of all processes once they meet a condition, or the time is up."""
    end = time.monotonic() + STATUS_WAIT_S
    addresses = with_port(founder_addresses(host), META_PORT)
    with NamedTemporaryFile("w") as file:
        file.write(_lines(*secrets))
        file.flush()
        with Admin(addresses, secret_file=file.name, ca_file=f"{ETC}/ca.pem") as admin:
            while not until(ids := admin.status().secret_ids) and time.monotonic() < end:
                time.sleep(POLL_INTERVAL_S)
    return ids
