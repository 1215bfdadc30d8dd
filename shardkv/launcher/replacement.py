"""`cluster restart launcher`: replaces the launcher while its processes keep serving.

A launcher replaces itself (in_place.py). The successor of a lost one gets the user, environment, limits and control
group of the processes.

Invariant: a launcher is replaced only if the new one would adopt every process.
"""

import os
import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from shardkv.errors import InvalidArgument, LaunchError
from shardkv.launcher.in_place import TRIAL_VARIABLE, ask_launcher
from shardkv.launcher.installation import Installation, check_release, check_restart
from shardkv.launcher.last_start import arguments_of, config_of
from shardkv.launcher.plan import ClusterPlan, make_plan, process_specs
from shardkv.launcher.processes import find_running
from shardkv.launcher.resource_limits import limits_of, restore_limits
from shardkv.launcher.running_cluster import POLL_INTERVAL_S, Restarted, cluster_files, launcher_pid, reachable_launcher
from shardkv.launcher.state import ClusterPaths, ProcessRecord, as_text
from shardkv.launcher.supervisor import Report

START_TIMEOUT_MAX_S = 86_400
CGROUP_MOUNTS = {"": ("/sys/fs/cgroup", "/sys/fs/cgroup/unified"), "name=systemd": ("/sys/fs/cgroup/systemd",)}
UNKNOWN_LIMITS = (
    "The resource limits of the old launcher cannot be read. Processes that restart get the limits of this shell."
)


def replace_launcher(layout: ClusterPaths, *, timeout_s: float, warn: Report) -> Restarted:
    """Replace the launcher, or start one for processes that have none. Raises ShardKVError."""
    if not timeout_s > 0:
        raise InvalidArgument(f"The timeout is {timeout_s:g} s.", hint="Pass more than 0.")
    started = time.monotonic()
    cluster, file = cluster_files(layout)
    old_pid, running = reachable_launcher(layout), find_running(layout)
    if not running:
        raise LaunchError(f"No process of the cluster in {layout.directory} runs.", hint="Run `shardkv cluster up`.")
    check_restart(layout, file, old_pid)
    start, model = file.start, old_pid or running[0].pid
    plan = make_plan(config_of(start), layout, cluster, start.config_file, file, sockets=Path(cluster.sockets))
    _check_adoption(plan, running)
    installation, command = Installation(layout, file, model), ["-m", "shardkv", *arguments_of(layout, start)]

    if old_pid is not None:
        if problem := installation.run(*command, **{TRIAL_VARIABLE: "1"})[1]:
            raise LaunchError(f"Nothing was changed: a new launcher cannot start. {problem}")
        ask_launcher(layout, old_pid, timeout_s)
        return _checked(layout, old_pid, started)
    unit, properties = _unit_around(model)
    if properties.get("SubState") == "auto-restart":
        return _checked(layout, _wait_for_unit(layout, unit, timeout_s), started)
    limits, member_lists = start.limits or limits_of(model), _member_lists(model)
    for warning in restore_limits(limits, may_lower=True) if limits else [UNKNOWN_LIMITS]:
        warn(warning)
    _, problem = installation.run(*command, "--detach", f"--timeout={min(timeout_s, START_TIMEOUT_MAX_S)}")
    pid = launcher_pid(layout)
    if pid is None:  # the exit code also reports a process that does not serve
        raise LaunchError(
            f"The cluster keeps running, but its new launcher has not started. {problem}",
            hint="Correct that, and repeat the command.",
        )
    for members in member_lists:
        try:
            members.write_text(str(pid))
        except OSError as error:
            warn(f"The new launcher stays in the control group of this command. {members}: {error.strerror}.")
    return _checked(layout, pid, started)


def _checked(layout: ClusterPaths, pid: int, started: float) -> Restarted:
    """Return the result of the replacement. Raises LaunchError if the new launcher runs another release."""
    check_release("The new launcher", cluster_files(layout)[1].launcher_version)
    return Restarted("launcher", pid, time.monotonic() - started)


def _control_groups(pid: int) -> dict[str, str]:
    """Return the groups by which systemd tracks a process, for each hierarchy. Empty on other systems than Linux."""
    with suppress(OSError):
        return dict(re.findall(r"(?m)^\d+:(|name=systemd):(.*)$", Path(f"/proc/{pid}/cgroup").read_text()))
    return {}


def _member_lists(pid: int) -> list[Path]:
    """Return the files that move a process from the caller's control groups into those of `pid`, if it may write them.

    Raises LaunchError if it may not, and the end of the caller's service would therefore stop the new launcher.
    """
    own, wanted = _control_groups(os.getpid()), _control_groups(pid)
    others = [hierarchy for hierarchy in wanted if wanted[hierarchy] != own.get(hierarchy)]
    paths = [Path(f"{mount}{wanted[each]}/cgroup.procs") for each in others for mount in CGROUP_MOUNTS[each]]
    lists = [path for path in paths if ".." not in path.parts and os.access(path, os.W_OK)]
    if others and not lists:
        unit, properties = _unit_around(os.getpid())
        if properties.get("KillMode") in ("control-group", "mixed"):
            raise LaunchError(
                f"Nothing was changed: a new launcher would belong to {unit}, whose end would stop the cluster.",
                hint="Run this command from a login shell.",
            )
    return lists


def _check_adoption(plan: ClusterPlan, running: list[ProcessRecord]) -> None:
    """Raise LaunchError if a launcher with this plan would stop some of the processes."""
    planned = {spec.name: [*map(as_text, spec.command[1:])] for spec in process_specs(plan)}
    if stopped := sorted(record.name for record in running if record.command[1:] != planned.get(record.name)):
        raise LaunchError(
            f"Nothing was changed: a new launcher would stop {', '.join(stopped)}, to start them with other options.",
            hint=f"If you have edited {plan.config_file or 'the configuration'}, undo that. Or run "
            "`shardkv cluster down`, then `up`.",
        )


def _unit_around(pid: int) -> tuple[str, dict[str, str]]:
    """Return the service whose control group has this process, and its properties. Both are empty if there is none."""
    with suppress(OSError):
        found = re.search(r"(?m)^.*/([^/\n]+\.service)$", Path(f"/proc/{pid}/cgroup").read_text())
        if found is not None:
            user = re.search(r"/user@(\d+)\.service/", found[0])
            manager = [] if user is None else ["--user"]
            if user is not None and int(user[1]) != os.geteuid():
                manager.append(f"--machine={user[1]}@")
            command = ["systemctl", *manager, "show", "--property=SubState,KillMode", "--", found[1]]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode and os.path.isdir("/run/systemd/system"):
                raise LaunchError(f"Nothing was changed: cannot inspect {found[1]}. {done.stderr.strip()}")
            return found[1], dict(re.findall(r"(?m)^(\w+)=(.*)$", done.stdout))
    return "", {}


def _wait_for_unit(layout: ClusterPaths, unit: str, timeout_s: float) -> int:
    """Wait until systemd has started a launcher, and that has recorded the processes. Return its pid."""
    end = time.monotonic() + timeout_s
    while time.monotonic() < end:
        pid = launcher_pid(layout)
        # A launcher writes its pid into the lock first, and beside the processes once it has adopted them.
        if pid is not None and pid == cluster_files(layout)[1].launcher_pid:
            return pid
        time.sleep(POLL_INTERVAL_S)
    raise LaunchError(
        f"The cluster keeps running, but {unit} has not started a new launcher within {timeout_s:g} s.",
        hint=f"See `journalctl -u {unit}`.",
    )
