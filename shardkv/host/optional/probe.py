"""Tries what an optional service needs, in a process with its user and its environment.

    python -m shardkv.host.optional.probe     reads a `ServiceRecord`, and prints warnings, or fails with the reason

It writes an object that readers ignore, and deletes it again. At a setup, it also gives the location an id.
"""

import os
import pwd
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress

import msgspec

from shardkv.errors import InvalidArgument, ShardKVError, StorageError
from shardkv.host.optional.record import ServiceRecord
lazy from shardkv.admin import Admin
lazy from shardkv.backup.location.identity import check_location_id, ensure_location_id, read_location_id
lazy from shardkv.backup.location.key_file import with_key
lazy from shardkv.backup.location.repository import Repository, open_objects, open_storage
lazy from shardkv.base.extras import require_extras
lazy from shardkv.client.core.arguments import address_in
lazy from shardkv.client.core.connection_settings import to_target
lazy from shardkv.standby.checking import PROBE
lazy from shardkv.standby.promotion_records import impatient

CLUSTER_TIMEOUT_S = 30.0
TIMEOUT_S = 120.0
"""A network file system that hangs reports no error."""
SETUP = "SHARDKV_PROBE_SETUP"
"""With this variable, it also prints the ids. If that is "write", it gives the location one."""
_IDS = ("cluster_id", "location_id")


def with_ids(service: ServiceRecord, lines: list[str]) -> tuple[ServiceRecord, list[str]]:
    """Return the service with the ids that a probe with SETUP has printed, and its warnings."""
    pairs = {line: line.partition("=")[::2] for line in lines}
    ids = {name: value for name, value in pairs.values() if name in _IDS}
    return msgspec.structs.replace(service, **ids), [line for line in lines if pairs[line][0] not in _IDS]


def probe(service: ServiceRecord, variables: Mapping[str, str]) -> list[str]:
    """Return warnings. Raises InvalidArgument if the service would not work."""
    groups = [service.group]
    with suppress(KeyError):
        groups = os.getgrouplist(pwd.getpwuid(service.user).pw_name, service.group)
    failure = f"The service {service.name} cannot work as the user {service.user_name}."
    try:
        done = subprocess.run(
            [sys.executable, "-P", "-m", __name__],
            input=msgspec.json.encode(service).decode(),
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            cwd="/",
            env={"PATH": os.defpath, **variables},
            user=service.user,
            group=service.group,
            extra_groups=groups,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise InvalidArgument(
            f"{failure} {service.location} has not answered within {TIMEOUT_S:g} s.", hint="Check its server."
        ) from None
    except PermissionError:
        raise InvalidArgument(
            f"{failure} It cannot run {sys.executable}.", hint="Install shardkv in a place like /opt/shardkv."
        ) from None
    if done.returncode:
        raise InvalidArgument(f"{failure} {done.stderr.strip()}")
    return done.stdout.splitlines()


def _try_location(service: ServiceRecord) -> Iterator[str]:
    if service.location_id:  # first, so that nothing is written to another one
        check_location_id(open_storage(service.location, impatient()), service.location_id)
    is_empty = not Repository(open_objects(with_key(service.location, None), impatient())).ids
    if is_empty and service.name == "standby":
        yield f"{service.location} has no backup yet. It must be where the other site runs `backup follow`."
    if service.location.startswith("/") and not os.path.isdir(service.location):
        return  # a dry run has not created it
    # Without the key, since an encrypted location accepts no write before its first lock.
    storage = open_storage(service.location, impatient())
    storage.write(PROBE, [b"probe"])
    try:
        storage.delete([PROBE])
    except StorageError:
        if service.name != "standby":  # which deletes nothing
            raise


def _location_id(service: ServiceRecord, *, writes: bool) -> str:
    return (ensure_location_id if writes else read_location_id)(open_storage(service.location, impatient()))


def _try_cluster(service: ServiceRecord) -> str:
    """Return its id."""
    address = address_in(service.data_dir) if service.data_dir else None
    if service.data_dir and address is None:
        raise InvalidArgument(f"There is no cluster in {service.data_dir}.", hint="Pass its directory with --data-dir.")
    with Admin(to_target(address, data_dir=service.data_dir or None), timeout=CLUSTER_TIMEOUT_S) as admin:
        admin.users()  # only the owner may
        return admin.status().cluster_id


def main() -> None:
    service = msgspec.json.decode(sys.stdin.buffer.read(), type=ServiceRecord)
    try:
        if service.name == "monitoring":
            require_extras(["web"])
        else:
            for warning in _try_location(service):
                print(warning)
        cluster_id = _try_cluster(service)
        if SETUP in os.environ and service.location:
            print(f"cluster_id={cluster_id}")
            # The other site gives its location the id. In a replicated bucket, that would replace one from here.
            writes = os.environ[SETUP] == "write" and service.name != "standby"
            print(f"location_id={_location_id(service, writes=writes)}")
        elif service.cluster_id not in ("", cluster_id):
            raise InvalidArgument(
                f"It was set up for cluster {service.cluster_id}, but finds cluster {cluster_id}.",
                hint=f"To use this cluster from now on, run `{service.command}`.",
            )
    except ShardKVError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
