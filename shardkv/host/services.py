"""Installs, starts and removes the units of a machine, and watches them while a command waits."""

import os
import shutil
import time
from collections.abc import Callable, Collection, Iterable

from shardkv.errors import DeadlineExceeded, LaunchError
from shardkv.host import files
from shardkv.host.checks import bind_address
from shardkv.host.layout import HostRecord, OldCluster, unit_file, unit_of
from shardkv.host.machine import Machine, other_unit_property, output_of, unit_property

PROGRESS_INTERVAL_S = 3.0
POLL_INTERVAL_S = 0.2


def install_units(machine: Machine, host: HostRecord, services: Iterable[str]) -> list[str]:
    """Write the units of these services, and return those that have changed."""
    bind, etcd = bind_address(host), shutil.which("etcd") or "etcd"
    changed = []
    for service in services:
        is_written = machine.write(unit_file(service), files.unit(host, service, bind, etcd))
        if is_written or unit_property(service, "NeedDaemonReload") == "yes":
            changed.append(service)
    return changed


def enable(machine: Machine, services: Iterable[str]) -> None:
    if disabled := [each for each in services if unit_property(each, "UnitFileState") != "enabled"]:
        machine.run("systemctl", "enable", *map(unit_of, disabled))


def start(machine: Machine, host: HostRecord, services: list[str]) -> None:
    """Make these services run as `host` describes them. Those that already do are left alone."""
    changed = install_units(machine, host, services)
    # A router that does not share its port must end before another starts.
    if "router" in changed and host.routers > 1 and is_active("router"):
        stop(machine, [each for each in changed if each in host.router_services])
    if changed:
        machine.run("systemctl", "daemon-reload")
    enable(machine, services)
    restart(machine, [each for each in services if each in changed or not is_active(each)])


def restart(machine: Machine, services: list[str], verb: str = "restart") -> None:
    """Restart these services together. Raises LaunchError."""
    if services:
        try:
            machine.run("systemctl", verb, *map(unit_of, services))
        finally:
            if not machine.dry_run:
                check_running(services)


def stop(machine: Machine, services: Iterable[str]) -> None:
    if present := installed(services):
        machine.run("systemctl", "stop", *map(unit_of, present))


def uninstall(machine: Machine, services: Iterable[str]) -> None:
    if present := installed(services):
        machine.run("systemctl", "disable", "--now", *map(unit_of, present))
        machine.run("rm", *map(unit_file, present))
        machine.run("systemctl", "daemon-reload")


def change_launcher(machine: Machine, old: OldCluster, *verb: str) -> None:
    """Run systemctl on the unit of the old launcher, unless there is none, or the operator has removed it."""
    if old.launcher_unit and other_unit_property(old.launcher_unit, "LoadState") == "loaded":
        machine.run("systemctl", *verb, old.launcher_unit)


def wait_until_ready(machine: Machine, services: Collection[str], timeout_s: float) -> None:
    """Wait for services that count as started although they still wait for others. Raises ShardKVError."""
    end, on_wait = time.monotonic() + timeout_s, progress(machine.report, services)
    for service in services:
        while reason := unit_property(service, "StatusText"):
            if time.monotonic() > end:
                raise DeadlineExceeded(f"{unit_of(service)} is not ready. {reason}", hint="See its journal.")
            on_wait(reason)
            time.sleep(POLL_INTERVAL_S)


def is_active(service: str) -> bool:
    return unit_property(service, "ActiveState") == "active"


def check_running(services: Iterable[str]) -> None:
    """Raise LaunchError, with the end of its log, if a service has exited."""
    for service in services:
        if unit_property(service, "SubState") in ("failed", "auto-restart"):
            log = output_of("journalctl", "--unit", unit_of(service), "--lines=8", "--output=cat")
            raise LaunchError(f"{unit_of(service)} has failed:\n{log}\n", hint="Correct that, and repeat the command.")


def progress(report: Callable[[str], object], services: Iterable[str] = ()) -> Callable[[str], None]:
    """Return an `on_wait` that reports new reasons, and raises LaunchError once one of `services` has exited."""
    next_at, shown = time.monotonic() + PROGRESS_INTERVAL_S, ""

    def on_wait(reason: str) -> None:
        nonlocal next_at, shown
        if time.monotonic() >= next_at:
            check_running(services)
            if reason != shown:
                report(f"Waiting: {reason}")
            next_at, shown = time.monotonic() + PROGRESS_INTERVAL_S, reason

    return on_wait


def installed(services: Iterable[str]) -> list[str]:
    return [each for each in services if os.path.exists(unit_file(each))]
