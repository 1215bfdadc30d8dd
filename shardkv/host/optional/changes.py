"""Sets up, restarts and removes optional services.

Invariants: a service changes only after its new settings have passed the probe. It stops before its files change, and
its record is written before its units and deleted last, so that the same command finishes the work after an
interruption.
"""

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from shardkv.errors import InvalidArgument, LaunchError, ShardKVError
from shardkv.host import layout, services
from shardkv.host.checks import listens
from shardkv.host.layout import HostRecord, unit_of
from shardkv.host.machine import Machine, other_unit_property, record_text
from shardkv.host.optional import record, units
from shardkv.host.optional.probe import SETUP, probe, with_ids
from shardkv.host.optional.record import ServiceRecord, read_service, read_services, record_file, variables_file
from shardkv.host.optional.request import ServiceRequest, wanted_service
from shardkv.host.optional.variables import variables_text
from shardkv.launcher.sockets import check_port

PAGE_TIMEOUT_S = 60.0


def check_system() -> None:
    """Raise InvalidArgument unless this process can change services."""
    if not os.path.isdir("/run/systemd/system"):
        hint = "Give the commands in docs/backup.md or docs/monitoring.md to your supervisor."
        raise InvalidArgument("systemd is not running.", hint=hint)
    if os.geteuid() != 0:
        raise InvalidArgument("Only root can change services.", hint="Run the command with sudo.")


def set_up(machine: Machine, request: ServiceRequest) -> ServiceRecord:
    """Create or change a service, and start it. Raises ShardKVError, OSError."""
    check_system()
    if foreign := units.operators_unit(request.name):
        raise InvalidArgument(
            f"Nothing was changed: {foreign} was not written by this command.",
            hint=f"To replace it, run `systemctl disable --now {Path(foreign).name}`, and delete it.",
        )
    host = layout.read_host()
    service, variables = wanted_service(request, host)
    service = _check(machine, service, host, variables)
    _install(machine, service, host, variables)
    if service.name == "monitoring" and not machine.dry_run:
        _wait_for_page(service, host)
    return service


def _check(
    machine: Machine, service: ServiceRecord, host: HostRecord | None, variables: Mapping[str, str]
) -> ServiceRecord:
    """Try the new settings, and return them with their ids. A directory that was created for that goes if they fail."""
    stored, is_created = read_service(service.name), False
    if service.name == "monitoring" and not (
        stored and stored.port == service.port and services.is_active(stored.name)
    ):
        check_port(units.page_address(service, host), service.port)
    if service.location.startswith("/") and not os.path.isdir(service.location):
        if service.name == "standby" or (stored is not None and stored.location == service.location):
            raise InvalidArgument(
                f"Nothing was changed: there is no directory {service.location}.",
                hint=f"Mount its disk, or create it for the user {service.user_name}.",
            )
        if is_created := machine.will(f"create {service.location} for {service.user_name}"):
            os.mkdir(service.location, 0o700)
            os.chown(service.location, service.user, service.group, follow_symlinks=False)
    try:
        setup = {SETUP: "read" if machine.dry_run else "write"}
        service, warnings = with_ids(
            service, probe(service, {**variables, **units.cluster_variables(service, host), **setup})
        )
    except InvalidArgument as error:
        if is_created:
            _remove_empty(Path(service.location))
        raise InvalidArgument(f"Nothing was changed. {error.message}", hint=error.hint) from None
    if any(name.endswith("AWS_SESSION_TOKEN") for name in variables):
        warnings.append("The service will fail once its AWS_SESSION_TOKEN expires. Give it permanent keys, or a role.")
    if stored is not None and (earlier := _other_cluster(stored, service)):
        warnings.append(
            f"The service {service.name} no longer serves {earlier}. A machine has one service of each name."
        )
    for warning in warnings:
        machine.report(f"Warning: {warning}")
    return service


def _other_cluster(stored: ServiceRecord, service: ServiceRecord) -> str:
    """Describe the cluster that a service had, if it gets another one. An adoption keeps the cluster."""
    if stored.cluster_id:
        return stored.cluster if stored.cluster_id != service.cluster_id else ""
    return stored.cluster if service.data_dir and stored.data_dir not in ("", service.data_dir) else ""


def _remove_empty(location: Path) -> None:
    with suppress(OSError):
        for directory in (*location.iterdir(), location):
            directory.rmdir()


def _install(machine: Machine, service: ServiceRecord, host: HostRecord | None, variables: Mapping[str, str]) -> None:
    files = {}
    if service.location:  # first, since a repeated command looks for variables only until the record has the location
        files[Path(variables_file(service.name))] = variables_text(service, variables), 0o600
    files[Path(record_file(service.name))] = record_text(service), 0o644
    files |= {path: (text, 0o644) for path, text in units.unit_texts(service, host).items()}
    unit = units.enabled_unit(service.name)
    is_changed = any(not path.exists() or path.read_text(errors="replace") != text for path, (text, _) in files.items())
    if is_changed and units.unit_paths(service.name)[-1].exists():
        _stop(machine, unit)  # a backup that is running finishes with its old settings
    for directory in (layout.ETC, record.directory()):
        if not os.path.isdir(directory):
            machine.make_directory(directory, 0o755)
    for path, (text, mode) in files.items():
        machine.write(path, text, mode)
    if other_unit_property(unit, "ActiveState") != "active" or is_changed:
        machine.run("systemctl", "daemon-reload")
        machine.run("systemctl", "restart", unit)  # unlike `start`, it does not wait out RestartSec
    if other_unit_property(unit, "UnitFileState") != "enabled":
        machine.run("systemctl", "enable", unit)


def _stop(machine: Machine, unit: str) -> None:
    # systemctl fails for a stopped unit that it cannot load.
    if not units.is_rejected(unit) or other_unit_property(unit, "ActiveState") != "inactive":
        machine.run("systemctl", "stop", unit)


def _wait_for_page(service: ServiceRecord, host: HostRecord | None) -> None:
    address = "127.0.0.1" if service.data_dir or host is None else host.address
    end = time.monotonic() + PAGE_TIMEOUT_S
    while not listens(address, service.port):
        services.check_running([service.name])
        if time.monotonic() > end:
            raise LaunchError(f"{unit_of(service.name)} does not listen yet.", hint="See its journal.")
        time.sleep(services.POLL_INTERVAL_S)


def refresh(machine: Machine, host: HostRecord | None, *, restarts_all: bool) -> None:
    """Write the units of the installed release, and restart the enabled services that need it, or all.

    A service that fails is added to `machine.failures`. The other steps continue, since the cluster works without it.
    """
    for name in record.SETTINGS:
        try:
            service = read_service(name)
            if service is not None and (restarts_all or not service.data_dir) and not units.operators_unit(name):
                _refresh(machine, service, host, restarts=restarts_all)
        except ShardKVError as error:
            machine.failures.append(str(error))


def _refresh(machine: Machine, service: ServiceRecord, host: HostRecord | None, *, restarts: bool) -> None:
    unit = units.enabled_unit(service.name)
    written = [machine.write(path, text) for path, text in units.unit_texts(service, host).items()]
    is_outdated = any(written) or other_unit_property(unit_of(service.name), "NeedDaemonReload") == "yes"
    if is_outdated:
        machine.run("systemctl", "daemon-reload")
    if other_unit_property(unit, "UnitFileState") != "enabled":  # the operator has paused it
        return
    if service.name == "backup" and restarts:  # a running backup cannot load the rest of its release
        machine.run("systemctl", "try-restart", "--no-block", unit_of(service.name))
    if restarts or is_outdated or other_unit_property(unit, "ActiveState") != "active":
        machine.run("systemctl", "restart", unit)


def remove(machine: Machine, names: Iterable[str]) -> None:
    """Stop services, and delete their files, except the units that an operator has written."""
    for name in names:
        own = [path for path in units.unit_paths(name) if units.is_written_here(path)]
        if units.unit_paths(name)[-1] in own:
            machine.run("systemctl", "disable", units.enabled_unit(name))
        if own:
            for path in reversed(own):  # the timer first
                _stop(machine, path.name)
            if failed := [path.name for path in own if other_unit_property(path.name, "ActiveState") == "failed"]:
                machine.run("systemctl", "reset-failed", *failed)  # or systemd would keep listing it
            machine.run("rm", *map(str, own))
            machine.run("systemctl", "daemon-reload")
        if stored := [path for path in (variables_file(name), record_file(name)) if os.path.exists(path)]:
            machine.run("rm", *stored)
    if not machine.dry_run:
        with suppress(OSError):  # other services remain
            os.rmdir(record.directory())


def remove_with_cluster(machine: Machine, host: HostRecord | None) -> list[str]:
    """Remove the services of a cluster that leaves this machine, and return their names.

    Those of a cluster of `cluster up` stay, unless the machine has adopted it, or has no other.
    """
    adopted = record.adopted_directory(host)
    names = [service.name for service in read_services() if host is None or service.data_dir in ("", adopted)]
    remove(machine, names)
    return names


def moving_advice(names: list[str]) -> str:
    return f"If the cluster continues, set up these services on another machine: {', '.join(names)}."
