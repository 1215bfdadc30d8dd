"""`Supervisor`: keeps the processes of a cluster running, by its `RestartPolicy`, and stops them in order.

Signal handlers only wake the loop, which then acts. Routers stop first, then nodes, then the metadata process.

Invariants: no process runs twice at a time. A process that ends or cannot be started is reported with the reason and
restarted, without affecting the others, however often that happens. `processes.json` is written after every change, for
later commands and launchers; if it cannot be written, the cluster keeps running.
"""

import os
import signal
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec
from msgspec.structs import replace

from shardkv import __version__
from shardkv.base.backoff import backoff_s
from shardkv.base.interpreter import python_environment, python_executable
from shardkv.errors import InvalidArgument, LaunchError, StorageError
from shardkv.launcher.lost_data import check_metadata
from shardkv.launcher.plan import ClusterPlan, ProcessSpec, node_spec, process_specs, start_options
from shardkv.launcher.processes import (
    RunningProcess,
    find_running,
    last_log_line,
    reap_inherited,
    start,
    take_over,
    wait_for_end,
)
from shardkv.launcher.state import ProcessesFile, ProcessRecord, as_text, write_state
from shardkv.servers.config import LauncherSection
from shardkv.servers.startup import EXIT_NOT_STARTABLE, EXIT_OK, EXIT_USAGE
lazy from shardkv.launcher.readiness import Registered
lazy from shardkv.topology.documents import DesiredNodeDocument

PERMANENT_EXIT_CODES = (EXIT_USAGE, EXIT_NOT_STARTABLE)
SERVED_PAUSE_MAX_S = 1.0
"""Longest pause before the restart of a process that had served."""


class RestartDecision(msgspec.Struct, frozen=True):
    """The state to report, and when to restart the process, in seconds of the caller's clock."""

    restart_at: float
    state: Literal["restarting", "crash loop", "failed"]


class RestartPolicy:
    """The restart policy of one process. `count` is the number of its crashes.

    The pause doubles with each recent crash. It is short if the process had served before. After an exit code that
    means "a restart cannot help", the first pause is already the longest one, since the cause (a damaged file, a
    read-only disk, a wrong option) may be fixed while the cluster runs.
    """

    def __init__(self, section: LauncherSection) -> None:
        self._section = section
        self._crash_times: deque[float] = deque()
        self.count = 0

    def on_crash(self, now: float, exit_code: int | None, *, served: bool) -> RestartDecision:
        """Decide about the restart after a crash at `now`. `exit_code`: None if unknown, negative for a signal."""
        self.count += 1
        self._crash_times.append(now)
        while self._crash_times[0] < now - self._section.crash_loop_window_ms / 1000:
            self._crash_times.popleft()
        recent = len(self._crash_times)
        pause_max_s = self._section.restart_most_ms / 1000
        if exit_code in PERMANENT_EXIT_CODES:
            return RestartDecision(now + pause_max_s, "failed")
        if served:
            pause_max_s = min(pause_max_s, SERVED_PAUSE_MAX_S)
        pause_s = backoff_s(recent - 1, initial_s=self._section.restart_first_ms / 1000, max_s=pause_max_s)
        return RestartDecision(
            now + pause_s, "crash loop" if recent >= self._section.crash_loop_starts else "restarting"
        )

    def stable_at(self) -> float:
        """Return when the crash loop is over, if the process does not crash again before.

        That is after twice the mean time between its recent crashes. There must have been a crash.
        """
        first, last = self._crash_times[0], self._crash_times[-1]
        return last + 2 * (last - first) / max(1, len(self._crash_times) - 1)


def describe_exit(exit_code: int | None) -> str:
    """Describe how a process ended, as the predicate of a sentence."""
    if exit_code is None:
        return "ended"
    if exit_code < 0:
        return f"was killed by signal {-exit_code}"
    return f"exited with code {exit_code}"


REQUIRED_ROLES = ("router", "node", "meta")
STOP_ORDER = ("web", *REQUIRED_ROLES)
STICKY_STATES = ("crash loop", "failed")
"""States that stay across restarts, until the process serves; a crash loop, until it has served for a while."""
KILL_WAIT_S = 5.0

Report = Callable[[str], None]


@dataclass(slots=True)
class Child:
    """One process of the cluster, running or not."""

    spec: ProcessSpec
    record: ProcessRecord
    restarts: RestartPolicy
    running: RunningProcess | None = None
    served: bool = False
    """Whether it has served since its last start."""
    restart_at: float | None = None
    stable_at: float | None = None
    """When its crash loop is over, if it does not crash before."""
    kill_at: float | None = None
    """When to kill it, if its node was removed and it is stopping; else None."""


class Supervisor:
    """The supervisor of one cluster. `report` receives messages for the user.

    Once `displaced()` is true, the data directory is no longer this cluster's: nothing is started or written there.
    """

    def __init__(self, plan: ClusterPlan, *, report: Report, displaced: Callable[[], bool] = lambda: False) -> None:
        self.displaced = displaced
        self._plan = plan
        self._report = report
        start = start_options(plan)
        self._start_options = replace(start, config_file=start.config_file and as_text(start.config_file))
        self._python = as_text(python_executable())
        self._python_path = as_text(python_environment().get("PYTHONPATH", ""))
        self._grace_s = plan.config.launcher.stop_grace_ms / 1000
        self._removed: set[str] = set(plan.removed)
        self._invalid_names: set[str] = set()
        """Nodes whose name is not valid any more, which were reported."""
        self._saved: bytes | None = b""
        """Contents of `processes.json`; None: the last attempt to write it failed."""
        self.children = {spec.name: self._new_child(spec) for spec in process_specs(plan)}

    # Starting

    def adopt(self, records: Iterable[ProcessRecord]) -> list[str]:
        """Adopt running processes whose command matches the plan, and stop the others. Return the adopted names.

        `records`: the processes as the last launcher recorded them.
        """
        recorded = {(record.pid, record.birth): record for record in records}
        outdated: list[tuple[ProcessRecord, RunningProcess]] = []
        for current in find_running(self._plan.layout):
            running = take_over(current, self._plan.layout)
            if running is None:
                continue
            child = self.children.get(current.name)
            if child is None or child.running or not _is_same_command(current.command, child.record.command):
                outdated.append((current, running))
                continue
            record = recorded.get((current.pid, current.birth), current)
            record.command, record.state = current.command, "running"
            child.running, child.served, child.record = running, True, record
        if outdated:
            names = ", ".join(record.name for record, _ in outdated)
            self._report(f"Stopping {names}: still running with other options.")
            stop_in_order(outdated, self._grace_s)
        return [child.spec.name for child in self.children.values() if child.running]

    def start_missing(self) -> None:
        """Start every process that does not run."""
        for child in list(self.children.values()):
            if child.running is None:
                self._start(child)
        self.save()

    def apply_desired_nodes(self, desired: Mapping[str, DesiredNodeDocument]) -> None:
        """Start nodes that were added for this launcher, and stop removed ones. Others are not affected."""
        for name, document in desired.items():
            child = self.children.get(name)
            if child is None:
                if document.state != "removed" and document.started_by == "launcher":
                    self._add(name)
            elif child.spec.role == "node" and document.state == "removed" and child.kill_at is None:
                self._remove(child)
            elif child.spec.role == "web" and document.state != "removed" and name not in self._invalid_names:
                self._invalid_names.add(name)
                self._report(f"Cannot start the added node {name}: the status page has that name. Use another one.")
        self.save()

    def _new_child(self, spec: ProcessSpec) -> Child:
        command = [as_text(argument) for argument in spec.command]
        record = ProcessRecord(name=spec.name, role=spec.role, command=command, pid=0, birth="", state="stopped")
        return Child(spec, record, RestartPolicy(self._plan.config.launcher))

    def _add(self, name: str) -> None:
        """Start a new node, unless its name in the metadata is invalid."""
        if os.path.exists(self._plan.layout.released):
            return
        try:
            spec = node_spec(self._plan, name)
        except InvalidArgument as error:
            if name not in self._invalid_names:
                self._invalid_names.add(name)
                hint = "If it has data, run `shardkv node run --name NAME --meta HOST:PORT --data-dir DIR`."
                self._report(f"Cannot start an added node: {error.message} {hint}")
            return
        child = self.children[name] = self._new_child(spec)
        self._removed.discard(name)
        self._report(f"{name} was added.")
        self._start(child)

    def _remove(self, child: Child) -> None:
        """Start to stop a removed node."""
        self._removed.add(child.spec.name)
        child.restart_at, child.kill_at = None, time.monotonic() + self._grace_s
        if child.running is None:
            self._forget(child)
        else:
            child.running.send(signal.SIGTERM)

    def _forget(self, child: Child) -> None:
        """Forget a removed node that has stopped."""
        del self.children[child.spec.name]
        self._report(f"{child.spec.name} was removed and has stopped. Its data directory is kept.")

    def _start(self, child: Child) -> None:
        """Start a process. A failed start is handled like a crash."""
        if self.displaced() or self._drop_if_released(child):
            return
        child.served, child.restart_at = False, None
        try:
            if child.spec.role == "meta":
                self._check_metadata()
            child.running = start(child.spec, self._plan.layout.directory)
        except LaunchError as error:
            self._on_crash(child, None, error.message.removeprefix(f"{child.spec.name} "))
            return
        child.record.pid, child.record.birth = child.running.pid, child.running.birth
        if child.record.state not in STICKY_STATES:
            child.record.state = "starting"

    def _drop_if_released(self, child: Child) -> bool:
        """Forget a process that does not run here any more, if an adoption has taken it."""
        is_released = os.path.exists(self._plan.layout.released / child.spec.name)
        if is_released:
            del self.children[child.spec.name]
            self._report(f"{child.spec.name} was adopted: systemd runs it now.")
        return is_released

    def _check_metadata(self) -> None:
        try:
            check_metadata(self._plan, [child.record for child in self.children.values()])
        except (LaunchError, OSError) as error:
            raise LaunchError(f"was not started. {error}") from error

    # Monitoring

    def watch(self, *fds: int, timeout_s: float) -> None:
        """Wait up to `timeout_s` until a process has ended, a restart is due or one of `fds` is readable, and act."""
        now = time.monotonic()
        times = ((child.restart_at, child.kill_at, child.stable_at) for child in self.children.values())
        due = [at for child_times in times for at in child_times if at is not None]
        running = [child.running for child in self.children.values() if child.running]
        wait_for_end(running, min([timeout_s, *(at - now for at in due)]), *fds)
        for child in list(self.children.values()):
            if child.running is not None and child.running.ended():
                self._on_end(child)
            elif child.restart_at is not None and child.restart_at <= time.monotonic():
                self._start(child)
            elif child.kill_at is not None and child.running is not None and child.kill_at <= time.monotonic():
                child.running.send(signal.SIGKILL)
                child.kill_at += KILL_WAIT_S
            elif child.stable_at is not None and child.stable_at <= time.monotonic():
                child.stable_at, child.record.state = None, "running"
        reap_inherited([child.running.pid for child in self.children.values() if child.running])
        self.save()

    def note_registered(self, registered: Mapping[str, Registered]) -> None:
        """Mark the processes that the metadata process has registered with their current pid: they serve."""
        for name, child in self.children.items():
            registration = registered.get(name)
            if child.running is None or registration is None or registration.pid != child.running.pid:
                continue
            child.record.address = registration.address
            if not child.served:
                child.served = True
                if child.record.state == "crash loop":
                    child.stable_at = child.restarts.stable_at()
                else:
                    child.record.state = "running"
        self.save()

    @property
    def any_starting(self) -> bool:
        """Whether a running process has not served yet."""
        return any(child.running and not child.served for child in self.children.values())

    @property
    def failed(self) -> list[Child]:
        """Processes that a restart alone does not help."""
        return [child for child in self.children.values() if child.record.state == "failed"]

    def is_cluster(self, names: Collection[str]) -> bool:
        """Whether these processes include one of each role, which is enough to serve."""
        return {child.spec.role for name, child in self.children.items() if name in names} >= set(REQUIRED_ROLES)

    def pids(self) -> dict[str, int]:
        """Return the pid of each process, or 0 if it does not run."""
        return {name: child.running.pid if child.running else 0 for name, child in self.children.items()}

    def _on_end(self, child: Child) -> None:
        assert child.running is not None
        exit_code = child.running.reap()
        child.running, child.stable_at = None, None
        if child.kill_at is not None:
            self._forget(child)
            return
        if self._drop_if_released(child):
            return
        if exit_code == EXIT_OK and child.served:
            child.record.state, child.restart_at = "restarting", time.monotonic()
            self._report(f"Restarting {child.spec.name}.")
            return
        self._on_crash(child, exit_code, f"{describe_exit(exit_code)}{_log_excerpt(child, exit_code)}")

    def _on_crash(self, child: Child, exit_code: int | None, reason: str) -> None:
        """Report why a process ended or did not start, and schedule its restart.

        `reason`: the predicate of a sentence, to follow "it".
        """
        decision = child.restarts.on_crash(time.monotonic(), exit_code, served=child.served)
        record = child.record
        record.problem, record.restarts, record.state = f"It {reason}", child.restarts.count, decision.state
        child.restart_at = decision.restart_at
        pause_s = decision.restart_at - time.monotonic()
        if decision.state == "failed":
            self._report(f"{record.name} cannot start; next attempt in {pause_s:.0f} s: it {reason}")
        elif decision.state == "crash loop":
            self._report(
                f"{record.name} keeps crashing ({record.restarts} restarts; log: {child.spec.log}; next start "
                f"in {pause_s:.1f} s): it {reason}"
            )
        else:
            self._report(f"Restarting {record.name}: it {reason}")

    # Stopping

    def stop(self, interrupted: Callable[[], bool] = lambda: False) -> None:
        """Stop all processes in order. Once `interrupted()` is true, kill the remaining ones immediately."""
        running = [(child.record, child.running) for child in self.children.values() if child.running]
        killed = stop_in_order(running, self._grace_s, interrupted)
        for name in killed:
            self._report(f"{name} did not stop in time and was killed.")
        for child in self.children.values():
            child.running, child.restart_at, child.stable_at = None, None, None
            child.record.pid = 0
            if child.record.state != "failed":
                child.record.state, child.record.problem = "stopped", ""
        self.save()

    def save(self) -> None:
        """Write `processes.json` if anything has changed. If that fails, report it once and continue."""
        records = [child.record for child in self.children.values()]
        file = ProcessesFile(
            bind=self._plan.bind,
            processes=records,
            removed=sorted(self._removed),
            web_port=self._plan.web_port,
            launcher_version=__version__,
            launcher_pid=os.getpid(),
            start=self._start_options,
            python=self._python,
            python_path=self._python_path,
        )
        contents = msgspec.json.encode(file)
        if contents == self._saved or self.displaced():
            return
        try:
            write_state(self._plan.layout.processes_file, file)
        except StorageError as error:
            if self._saved is not None:
                self._report(f"{error} The cluster keeps running.")
            self._saved = None
        else:
            self._saved = contents


def _is_same_command(one: list[str], other: list[str]) -> bool:
    """`python` and `python3` of one environment are the same: an upgrade may change which of them runs the launcher."""
    pythons = {(os.path.dirname(command[0]), os.path.realpath(command[0])) for command in (one, other)}
    return len(pythons) == 1 and one[1:] == other[1:]


def stop_in_order(
    running: Iterable[tuple[ProcessRecord, RunningProcess]],
    grace_s: float,
    interrupted: Callable[[], bool] = lambda: False,
) -> list[str]:
    """Send SIGTERM to one role after the other, and SIGKILL after `grace_s`. Return the names of killed processes."""
    processes = list(running)
    killed: list[str] = []
    for role in STOP_ORDER:
        group = [(record, process) for record, process in processes if record.role == role]
        for _, process in group:
            process.send(signal.SIGTERM)
        group = _await_end(group, time.monotonic() + grace_s, interrupted)
        for record, process in group:
            process.send(signal.SIGKILL)
            killed.append(record.name)
        _await_end(group, time.monotonic() + KILL_WAIT_S, lambda: False)
    return killed


def _await_end(
    group: list[tuple[ProcessRecord, RunningProcess]], end: float, interrupted: Callable[[], bool]
) -> list[tuple[ProcessRecord, RunningProcess]]:
    """Wait until all have ended, `end` (monotonic) or an interruption. Return those that still run."""
    while group and time.monotonic() < end and not interrupted():
        wait_for_end((process for _, process in group), min(0.2, end - time.monotonic()))
        for _, process in group:
            if process.ended():
                process.reap()
        group = [(record, process) for record, process in group if not process.reaped]
    return group


def _log_excerpt(child: Child, exit_code: int | None) -> str:
    """Return the last log line, to complete the sentence that reports a crash. Empty after a kill from outside."""
    killed = exit_code is None or -exit_code in (signal.SIGKILL, signal.SIGTERM)
    line = "" if killed else last_log_line(child.spec.log)
    return f". Last log line: {line}" if line else "."
