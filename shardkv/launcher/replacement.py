"""`cluster restart launcher`: replaces the launcher while its processes keep serving.

A launcher replaces itself (in_place.py). One that is older than 0.10.0 is killed instead, because it stops its cluster
on any other signal. Its successor gets its user, environment, limits and control group, as does that of a lost one.

Invariant: a launcher is replaced only if the new one would adopt every process, and is killed only if that stops none.
"""

import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil
from msgspec.structs import replace

from shardkv.errors import InvalidArgument, LaunchError
from shardkv.launcher.in_place import TRIAL_VARIABLE, ask_launcher
from shardkv.launcher.last_start import arguments_of, config_of, last_start
from shardkv.launcher.plan import ClusterPlan, make_plan, process_specs
from shardkv.launcher.processes import RunningProcess, find_running, wait_for_end
from shardkv.launcher.resource_limits import limits_of, restore_limits
from shardkv.launcher.running_cluster import POLL_INTERVAL_S, Restarted, cluster_files, launcher_pid, reachable_launcher
from shardkv.launcher.state import FLAGS, ClusterPaths, ProcessRecord, StartOptions, as_text
from shardkv.launcher.supervisor import KILL_WAIT_S, Report
from shardkv.launcher.up import PARENT_VARIABLE
from shardkv.platform.data_directory import holds_lock, is_locked
from shardkv.platform.system import birth_of

START_TIMEOUT_MAX_S = 86_400
RESTARTS_AFTER_KILL = ("always", "on-failure", "on-abnormal", "on-abort")
CGROUP_MOUNTS = {"": ("/sys/fs/cgroup", "/sys/fs/cgroup/unified"), "name=systemd": ("/sys/fs/cgroup/systemd",)}
UNKNOWN_LIMITS = (
    "The resource limits of the old launcher cannot be read. Processes that restart get the limits of this shell."
)
MACHINE_PID_NAMESPACE = 0xEFFFFFFC
"""The inode that Linux gives the pid namespace outside of all containers."""
INTERACTIVE_SHELL = re.compile(r"(\S*/|-)?(a|ba|da|k|z|fi|t?c)?sh( -[il]+| --login)*")
"""The command of a shell that has no script."""


def replace_launcher(layout: ClusterPaths, *, timeout_s: float, warn: Report) -> Restarted:
    """Replace the launcher, or start one for processes that have none. Raises ShardKVError."""
    if not timeout_s > 0:
        raise InvalidArgument(f"The timeout is {timeout_s:g} s.", hint="Pass more than 0.")
    started = time.monotonic()
    cluster, file = cluster_files(layout)
    old_pid, running = reachable_launcher(layout), find_running(layout)
    if not running:
        raise LaunchError(f"No process of the cluster in {layout.directory} runs.", hint="Run `shardkv cluster up`.")
    start, unit = last_start(file), ""
    is_in_place = file.start is not None and old_pid == file.launcher_pid
    try:
        model = psutil.Process(old_pid or running[0].pid)
        if not is_in_place:
            unit = _restarting_unit(model)
            if old_pid is not None:
                _check_parent(model)
                if unit:
                    start = _passed_to(model, start)
        shardkv = _Program(running[0].command[0], model, layout)
    except (psutil.Error, ProcessLookupError) as error:
        raise LaunchError(f"Cannot inspect the launcher: {error}.", hint="Repeat the command as its user.") from error
    plan = make_plan(config_of(start), layout, cluster, start.config_file, file, sockets=Path(cluster.sockets))
    _check_adoption(plan, running)
    # The installation of an older launcher may know no trial, and would start a cluster instead.
    if problem := shardkv.run(*arguments_of(layout, start), is_trial=True) if is_in_place else shardkv.run("--version"):
        raise LaunchError(f"Nothing was changed: a new launcher cannot start. {problem}")

    if is_in_place:
        ask_launcher(layout, model.pid, timeout_s)
        return Restarted("launcher", model.pid, time.monotonic() - started)
    limits = start.limits or limits_of(model.pid)
    member_lists = [] if unit else _member_lists(model.pid)
    if old_pid is not None:
        _kill(layout, old_pid)
    if unit:
        return Restarted("launcher", _wait_for_unit(layout, unit, old_pid, timeout_s), time.monotonic() - started)
    for warning in restore_limits(limits, may_lower=True) if limits else [UNKNOWN_LIMITS]:
        warn(warning)
    problem = shardkv.run(*arguments_of(layout, start), "--detach", f"--timeout={min(timeout_s, START_TIMEOUT_MAX_S)}")
    pid = launcher_pid(layout)
    if pid is None or pid == old_pid:  # the exit code also reports a process that does not serve
        raise LaunchError(
            f"The cluster keeps running, but its new launcher has not started. {problem}",
            hint="Correct that, and repeat the command.",
        )
    for members in member_lists:
        try:
            members.write_text(str(pid))
        except OSError as error:
            warn(f"The new launcher stays in the control group of this command. {members}: {error.strerror}.")
    return Restarted("launcher", pid, time.monotonic() - started)


def _passed_to(launcher: psutil.Process, start: StartOptions) -> StartOptions:
    """Return the options that its unit will pass again. It takes the others from the configuration."""
    words = ["--secure", *launcher.cmdline()]  # the cluster remembers that one
    passed = {key: value for key, value in start.options.items() if any(word.startswith(FLAGS[key]) for word in words)}
    return replace(start, options=passed)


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
                hint="Run this command from a login shell once. After that, the launcher can replace itself.",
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


def _check_parent(launcher: psutil.Process) -> None:
    """Raise LaunchError if the cluster may live only as long as this launcher."""
    if launcher.pid == 1 or (_is_container() and "--detach" not in launcher.cmdline() and not _has_operator(launcher)):
        raise LaunchError(
            "Nothing was changed: the container may end with its launcher.", hint="Restart the container."
        )
    if PARENT_VARIABLE in launcher.environ():
        raise LaunchError("Nothing was changed: this cluster belongs to the program that has started it.")


def _is_container() -> bool:
    """Whether all processes here end with an entrypoint. In a container that boots systemd, they do not."""
    try:
        return os.stat("/proc/self/ns/pid").st_ino != MACHINE_PID_NAMESPACE and psutil.Process(1).name() != "systemd"
    except FileNotFoundError:  # not Linux
        return False


def _has_operator(launcher: psutil.Process) -> bool:
    """Whether a person has started it. A terminal alone does not show that: an entrypoint can have one too."""
    parents = launcher.parents()
    is_from_outside = all(parent.pid != 1 for parent in parents)  # as with `docker exec`
    has_shell = any(INTERACTIVE_SHELL.fullmatch(" ".join(parent.cmdline())) for parent in parents)
    return launcher.terminal() is not None and (is_from_outside or has_shell)


def _restarting_unit(launcher: psutil.Process) -> str:
    """Return the systemd unit that restarts the launcher, or "". Raises LaunchError if it would stop the cluster."""
    unit, properties = _unit_around(launcher.pid)
    is_main = properties.get("MainPID") == str(launcher.pid)
    wrappers = (str(launcher.ppid()), str(os.getsid(launcher.pid)))  # the main process of a unit leads a session
    is_wrapped = properties.get("MainPID") in wrappers and "--detach" not in launcher.cmdline()
    if not (is_main or is_wrapped or properties.get("SubState") == "auto-restart"):
        return ""
    if properties["KillMode"] not in ("process", "none") or properties["Restart"] not in RESTARTS_AFTER_KILL:
        raise LaunchError(
            f"Nothing was changed: {unit} would stop the cluster with its launcher, or would not restart that.",
            hint=f"Give it KillMode=process and Restart=always with `systemctl edit {unit}`, and repeat the command.",
        )
    return unit


def _unit_around(pid: int) -> tuple[str, dict[str, str]]:
    """Return the service whose control group has this process, and its properties. Both are empty if there is none."""
    with suppress(OSError):
        found = re.search(r"(?m)^.*/([^/\n]+\.service)$", Path(f"/proc/{pid}/cgroup").read_text())
        if found is not None:
            user = re.search(r"/user@(\d+)\.service/", found[0])
            manager = [] if user is None else ["--user"]
            if user is not None and int(user[1]) != os.geteuid():
                manager.append(f"--machine={user[1]}@")
            command = ["systemctl", *manager, "show", "--property=MainPID,SubState,KillMode,Restart", "--", found[1]]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode and os.path.isdir("/run/systemd/system"):
                raise LaunchError(f"Nothing was changed: cannot inspect {found[1]}. {done.stderr.strip()}")
            return found[1], dict(re.findall(r"(?m)^(\w+)=(.*)$", done.stdout))
    return "", {}


class _Program:
    """`shardkv`, with the user, environment and working directory of a process. Raises psutil.Error."""

    def __init__(self, python: str, model: psutil.Process, layout: ClusterPaths) -> None:
        self._python = python
        self._environment = model.environ()
        self._user, self._group = model.uids().real, model.gids().real
        self._groups: list[int] = []
        with suppress(OSError):
            status = Path(f"/proc/{model.pid}/status").read_text(errors="replace")
            self._groups = [int(group) for line in re.findall(r"(?m)^Groups:(.*)", status) for group in line.split()]
        directory = model.cwd()
        self._directory = directory if os.access(directory, os.X_OK) else layout.directory

    def run(self, *arguments: str, is_trial: bool = False) -> str:
        """Run a command, and return its errors if it fails; otherwise an empty string."""
        is_other = self._user != os.geteuid()
        try:
            process = subprocess.Popen(  # `subprocess.run` would kill it at Ctrl-C
                [self._python, "-P", "-m", "shardkv", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
                errors="replace",
                cwd=self._directory,
                env=self._environment | ({TRIAL_VARIABLE: "1"} if is_trial else {}),
                user=self._user if is_other else None,
                group=self._group if is_other else None,
                extra_groups=self._groups if is_other else None,
                start_new_session=True,  # Ctrl-C must not leave the cluster without a launcher
            )
        except OSError as error:
            return f"{self._python}: {error.strerror}."
        _, errors = process.communicate()
        if not process.returncode:
            return ""
        return errors.strip().removeprefix("Error: ") or f"It has exited with code {process.returncode}."


def _kill(layout: ClusterPaths, pid: int) -> None:
    """Kill the launcher, and wait until its lock is free."""
    with suppress(ProcessLookupError):
        launcher = RunningProcess(pid, birth_of(pid) or "")
        if holds_lock(pid, layout.lock):
            launcher.send(signal.SIGKILL)
        end = time.monotonic() + KILL_WAIT_S
        while not launcher.ended() and time.monotonic() < end:
            wait_for_end([launcher], end - time.monotonic())
        launcher.release()
        # A child between fork and exec may still have the lock.
        while is_locked(layout.lock) and launcher_pid(layout) is None and time.monotonic() < end:
            time.sleep(POLL_INTERVAL_S)


def _wait_for_unit(layout: ClusterPaths, unit: str, old_pid: int | None, timeout_s: float) -> int:
    """Wait until systemd has started a launcher, and that has recorded the processes. Return its pid."""
    end = time.monotonic() + timeout_s
    while time.monotonic() < end:
        pid = launcher_pid(layout)
        # A launcher writes its pid into the lock first, and beside the processes once it has adopted them.
        if pid is not None and pid != old_pid and pid == cluster_files(layout)[1].launcher_pid:
            return pid
        time.sleep(POLL_INTERVAL_S)
    raise LaunchError(
        f"The cluster keeps running, but {unit} has not started a new launcher within {timeout_s:g} s.",
        hint=f"See `journalctl -u {unit}`.",
    )
