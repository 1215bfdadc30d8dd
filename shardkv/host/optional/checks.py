"""The states of the optional services, and their part of `host check`."""

import os
from collections.abc import Iterator

from shardkv.errors import InvalidArgument
from shardkv.host.findings import HostFinding
from shardkv.host.layout import HostRecord, unit_of
from shardkv.host.machine import other_unit_property, unit_property
from shardkv.host.optional import units
from shardkv.host.optional.probe import probe
from shardkv.host.optional.record import ServiceRecord, adopted_directory, read_services, variables_file
from shardkv.host.optional.variables import stored_variables

CHECK = "services"


def state_of(service: ServiceRecord) -> str:
    """Return "running", "scheduled", "failed", "stopped", "disabled", "missing" or "replaced"."""
    if units.operators_unit(service.name):
        return "replaced"
    if not all(path.exists() for path in units.unit_paths(service.name)):
        return "missing"
    unit, own_state = units.enabled_unit(service.name), unit_property(service.name, "SubState")
    if other_unit_property(unit, "UnitFileState") != "enabled":
        return "disabled"
    if own_state in ("failed", "auto-restart") or units.is_rejected(unit_of(service.name)):
        return "failed"
    if other_unit_property(unit, "ActiveState") != "active":
        return "stopped"
    return "scheduled" if own_state == "dead" else "running"


def service_findings(host: HostRecord | None) -> Iterator[HostFinding]:
    """Raises StorageError, OSError."""
    for service in read_services():
        if os.geteuid() != 0:
            yield HostFinding(CHECK, "Only root can check the services. Run the command with sudo.")
            return
        state = state_of(service)
        if state == "replaced":
            text = f"{units.operators_unit(service.name)} is your own, and is left alone."
            yield HostFinding(CHECK, f"{text} Run `{service.command} --remove`, which keeps it.", stops=False)
            continue
        yield from _state_findings(service, state)
        yield from _access_findings(service, host)
    for service in on_old_access(host):
        text = f"The service {service.name} still uses the old access of the adopted cluster. Run `{service.command}`."
        yield HostFinding(CHECK, text, stops=False)


def _state_findings(service: ServiceRecord, state: str) -> Iterator[HostFinding]:
    unit = unit_of(service.name)
    if state == "failed":
        again = f" Then run `systemctl start {unit}`." if service.name == "backup" else ""
        yield HostFinding(CHECK, f"{unit} has failed. Correct what `journalctl -u {unit}` shows.{again}")
    elif state not in ("running", "scheduled"):
        text = f"The service {service.name} is {state}. Run `{service.command}`, or add --remove."
        yield HostFinding(CHECK, text, stops=state != "disabled")


def _access_findings(service: ServiceRecord, host: HostRecord | None) -> Iterator[HostFinding]:
    if service.location and not os.path.exists(path := variables_file(service.name)):
        yield HostFinding(CHECK, f"{path} is missing. Run `{service.command}`, for S3 with --env-file FILE.")
    elif service.location.startswith("/") and not os.path.isdir(service.location):
        text = f"{service.location}, the location of the service {service.name}, is missing. Mount its disk."
        yield HostFinding(CHECK, text)
    else:
        try:
            warnings = probe(service, stored_variables(service.name) | units.cluster_variables(service, host))
        except InvalidArgument as error:
            yield HostFinding(CHECK, str(error))
        else:
            yield from (HostFinding(CHECK, warning, stops=False) for warning in warnings)


def on_old_access(host: HostRecord | None) -> list[ServiceRecord]:
    """Return the services that were set up for the cluster that this machine has adopted since."""
    if not (adopted := adopted_directory(host)):
        return []
    return [each for each in read_services() if each.data_dir == adopted and not units.operators_unit(each.name)]
