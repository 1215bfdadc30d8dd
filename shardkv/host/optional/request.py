"""Combines the options of `host service` with the stored settings, and refuses what no service could run with."""

import os
import pwd
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from shardkv.backup.following.follow import FollowOptions
from shardkv.backup.location.key_file import KEY_VARIABLE, with_key
from shardkv.backup.location.new_location import check_outside_data, refusal_if_remote
from shardkv.backup.location.s3_address import S3Address
from shardkv.client.core.arguments import DATA_DIR
from shardkv.errors import InvalidArgument
from shardkv.host import layout
from shardkv.host.layout import HostRecord
from shardkv.host.machine import output_of
from shardkv.host.optional.record import SETTINGS, ServiceRecord, adopted_directory, read_service, read_services
from shardkv.host.optional.variables import own_s3_variables, stored_variables, with_key_of
from shardkv.launcher.state import ClusterPaths

FOLLOW_KEEP_S = 86_400
"""The default of `backup follow --keep`."""


@dataclass(frozen=True, slots=True)
class ServiceRequest:
    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `ServiceRecord` that were passed."""
    data_dir: str | None = None
    variables: Mapping[str, str] | None = field(default=None, repr=False)
    """The contents of --env-file."""


def wanted_service(request: ServiceRequest, host: HostRecord | None) -> tuple[ServiceRecord, dict[str, str]]:
    """Return the record and the variables that the service is to have. Raises ShardKVError, OSError."""
    stored = read_service(request.name)
    data_dir = _data_dir(request, stored, host)
    user, group = _owner(data_dir)
    service = stored or ServiceRecord(name=request.name, user=user, group=group)
    service = replace(service, **request.settings, data_dir=data_dir, user=user, group=group)
    if "location" not in SETTINGS[service.name]:
        return service, {}
    if not service.location:
        raise InvalidArgument(
            f"The service {service.name} needs a location.",
            hint=f"Run `shardkv host service {service.name} LOCATION`, with a directory or s3://BUCKET/PREFIX.",
        )
    service = replace(service, location=_checked_location(service.location, stored))
    if stored is None or stored.location != service.location:
        service = replace(service, location_id="")
        _check_meant_cluster(request, service)
    if not service.location_id and (sibling := _sibling(service)) is not None:  # its share may be unmounted now
        service = replace(service, location_id=sibling.location_id)
    key_file, variables = _access(request, service, stored)
    if key_file is not None:
        with_key(service.location, key_file)  # before a message or a file gets a key that was passed as its path
    service = replace(service, key_file="" if key_file is None else os.path.abspath(os.path.expanduser(key_file)))
    _check_settings(service)
    return service, with_key_of(service, variables)


def _data_dir(request: ServiceRequest, stored: ServiceRecord | None, host: HostRecord | None) -> str:
    serves_another = stored is not None and stored.data_dir not in ("", adopted_directory(host))
    if host is not None and not host.is_adopting and not serves_another:
        if request.data_dir is not None:
            raise InvalidArgument(
                "The services of this machine serve its cluster of `host up`.", hint="Omit --data-dir."
            )
        return ""
    candidates = [request.data_dir]
    if request.data_dir is None:
        known = [stored] if stored is not None and stored.data_dir else read_services()
        remembered = [service.data_dir for service in known if service.data_dir]
        candidates = [*remembered[:1]] or [DATA_DIR, f"{layout.DATA}/{DATA_DIR}"]
    for candidate in candidates:
        paths = ClusterPaths(os.path.expanduser(candidate or "."))
        if paths.cluster_file.exists():
            return str(paths.directory)
    raise InvalidArgument(
        f"There is no cluster in {' or '.join(map(str, candidates))}, and `host up` has not set up this machine.",
        hint="Pass the directory of your cluster with --data-dir.",
    )


def _check_meant_cluster(request: ServiceRequest, service: ServiceRecord) -> None:
    """Refuse a new location if other commands would take it for that of the cluster in this folder."""
    here = ClusterPaths(DATA_DIR)
    if request.data_dir is not None or not service.data_dir or not os.path.exists(here.cluster_file):
        return
    if os.path.realpath(here.directory) != os.path.realpath(service.data_dir):
        raise InvalidArgument(
            f"Nothing was changed: the services of this machine serve the cluster in {service.data_dir}, but this "
            f"folder has another one, in {here.directory}.",
            hint="Choose one with --data-dir. A machine has one service of each name, so run the commands for the "
            "other cluster from cron, or from a unit of your own.",
        )


def _owner(data_dir: str) -> tuple[int, int]:
    """Return the user and group of the cluster, whose commands need no login."""
    if not data_dir:
        user = pwd.getpwnam(layout.USER)
        return user.pw_uid, user.pw_gid
    found = ClusterPaths(data_dir).cluster_file.stat()
    return found.st_uid, found.st_gid


def _checked_location(location: str, stored: ServiceRecord | None) -> str:
    """Return the absolute form of a location. A new one is refused if it was probably mistyped."""
    if address := S3Address.parse(location):
        return str(address)
    if re.match(r"\w\w+:/", location):  # it is not repeated, since it may have a password
        raise InvalidArgument("The location is not valid.", hint="Use a directory or s3://BUCKET/PREFIX.")
    path = os.path.abspath(os.path.expanduser(location))
    if stored is None or stored.location != path:
        if not os.path.isdir(parent := os.path.dirname(path)):
            raise InvalidArgument(f"There is no directory {parent}.", hint="Mount its disk, or create it.")
        if refusal := refusal_if_remote(location):
            raise refusal
        check_outside_data(location)
    return path


def _access(
    request: ServiceRequest, service: ServiceRecord, stored: ServiceRecord | None
) -> tuple[str | None, Mapping[str, str]]:
    """Return the key file and the variables. A location that is new to the service gets those of another service with
    that location; failing that, what the service has or this process would use."""
    is_new = stored is None or stored.location != service.location
    sibling = _sibling(service) if is_new else None
    model = sibling or stored
    key_file = (model.key_file or None) if model is not None else None
    variables = request.variables
    if variables is None:
        variables = stored_variables(model.name) if model is not None else {}
        variables.pop(KEY_VARIABLE, None)
        if is_new and not variables and service.location.startswith("s3://"):
            variables = own_s3_variables()
    if is_new and sibling is None and key_file is None:
        key_file = os.environ.get(KEY_VARIABLE) or None
    return request.settings.get("key_file", variables.get(KEY_VARIABLE, key_file)), variables


def _sibling(service: ServiceRecord) -> ServiceRecord | None:
    return next(
        (each for each in read_services() if each.name != service.name and each.location == service.location), None
    )


def _check_settings(service: ServiceRecord) -> None:
    for path in (service.location, service.key_file, service.data_dir):
        if not path.isprintable():
            raise InvalidArgument(f"A unit cannot name {path!a}.", hint="Choose a path without control characters.")
    sibling = _sibling(service)
    if sibling is not None and bool(sibling.key_file) != bool(service.key_file):  # the first to write would win
        raise InvalidArgument(
            f"The service {sibling.name} uses {service.location} {'with' if sibling.key_file else 'without'} a key.",
            hint="A location is encrypted from its first backup on, or never. Choose another one.",
        )
    if service.name == "follow":
        FollowOptions.checked(service.every_s, FOLLOW_KEEP_S, None)
    if service.name == "backup":
        described = service.schedule.isprintable() and output_of("systemd-analyze", "calendar", "--", service.schedule)
        if not described or "never" in described:
            raise InvalidArgument(
                f"--schedule {service.schedule!r} is not a future time of systemd's calendar.",
                hint="Pass one like 03:00, hourly or 'Sun 02:30'.",
            )
