"""`cluster status`, `restart` and `down`: inspect, restart and stop a cluster that another process launched.

Invariant: this works without a running launcher, and does not trust recorded process ids. processes.py identifies the
processes, a process serves if it answers a ping, and the launcher is the process that holds the lock.
"""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any

lazy import psutil

from shardkv.base.data_directory import holds_lock, is_locked, lock_holder
from shardkv.base.system import birth_of, memory_of
from shardkv.base.this_machine import start_hint
from shardkv.client.core.arguments import local_address
from shardkv.errors import InvalidArgument, LaunchError, ShardKVError, StorageError
from shardkv.launcher.installation import check_release, check_restart
from shardkv.launcher.plan import META, address_of
from shardkv.launcher.processes import RunningProcess, find_running, is_running, take_over, wait_for_end
from shardkv.launcher.sockets import remove_folder
from shardkv.launcher.start_deadline import StartDeadline
from shardkv.launcher.state import (
    ClusterFile,
    ClusterPaths,
    ProcessesFile,
    ProcessRecord,
    is_adopted,
    read_state,
    write_state,
)
from shardkv.launcher.supervisor import KILL_WAIT_S, stop_in_order
lazy from shardkv.admin import Admin
lazy from shardkv.launcher.readiness import HealthReport, Registered, check_health, release_at, routing_problem

RESTART_ORDER = ("node", "router", "meta")
"""A cluster needs at least one process of each of these roles to serve."""
POLL_INTERVAL_S = 0.05
REPLICAS_TIMEOUT_S = 5.0
HUNG_GRACE_S = 2.0
SERVING, DEGRADED, ENDED, STOPPED = "serving", "degraded", "ended", "stopped"


def cluster_status(layout: ClusterPaths, *, memory: bool = True) -> dict[str, Any]:
    """Return the status of the cluster in `layout` as plain data. `state` is "serving", "degraded" or "stopped".

    `memory`: include the memory use of each process, which takes a while to measure. Raises LaunchError if there is no
    cluster in `layout`, and VersionMismatch if it runs a release that is too old.
    """
    cluster, file = cluster_files(layout)
    launcher = launcher_pid(layout)
    launched = is_locked(layout.lock)
    elsewhere = launched and launcher is None
    running = {record.name: record.pid if elsewhere or is_running(record, layout) else 0 for record in file.processes}
    remembered = {record.name: Registered(record.pid, record.address) for record in file.processes if record.address}
    health = HealthReport()
    if any(running.values()):
        health = check_health(address_of(cluster, META), running, remembered=remembered, web_port=file.web_port)
    if health.mismatch is not None:
        raise health.mismatch
    processes = []
    for record in file.processes:
        pid = running[record.name]
        processes.append(
            {
                "name": record.name,
                "role": record.role,
                "state": _state(record, pid, health.problems.get(record.name), launched=launched),
                "pid": pid or None,
                "address": health.addresses.get(record.name),
                "restarts": record.restarts,
                "memory_bytes": memory_bytes(pid) if memory and pid and not elsewhere else None,
                "resident_bytes": _resident_bytes(pid) if memory and pid and not elsewhere else None,
                "problem": record.problem or None,
                "log": str(layout.log_of(record.name)),
            }
        )
    serving = all(process["state"] == SERVING for process in processes) and {
        record.role for record in file.processes
    } >= {*RESTART_ORDER}
    return {
        "state": SERVING if serving else DEGRADED if any(running.values()) else STOPPED,
        "address": local_address(file.bind, cluster.port),
        "meta_address": address_of(cluster, META),
        "data_dir": str(layout.directory),
        "launcher_pid": launcher,
        "launcher_version": file.launcher_version if launched else None,
        "launched_elsewhere": elsewhere,
        "cluster_id": health.cluster_id,
        "nodes": sum(record.role == "node" for record in file.processes),
        "partition": health.keyspaces.get("default", {}).get("partition", cluster.partition),
        "shards": cluster.shards,
        "keyspaces": health.keyspaces,
        "processes": processes,
    }


def memory_bytes(pid: int) -> int | None:
    """Return the memory use of a process and its workers, or None if it has ended."""
    try:
        process = psutil.Process(pid)
        total = memory_of(process)
        for worker in process.children(recursive=True):
            with suppress(psutil.NoSuchProcess):  # an idle worker exits
                total += memory_of(worker)
        return total
    except psutil.Error:
        return None


def _resident_bytes(pid: int) -> int | None:
    """Return the figure that the status page, the metrics and `top` show, or None if the process has ended."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return None


def _state(record: ProcessRecord, pid: int, problem: str | None, *, launched: bool) -> str:
    """Return "serving", "starting", "not answering", "restarting", "crash loop", "failed", "ended" or "stopped".

    "ended": it was not stopped, and no launcher restarts it. A process in a crash loop may answer between two crashes.
    """
    if not pid:
        if record.state in ("starting", "running") or (not launched and record.state in ("restarting", "crash loop")):
            return ENDED
        return record.state if record.state in ("restarting", "crash loop", "failed") else STOPPED
    if launched and record.state == "crash loop":
        return record.state
    if problem is None:
        return SERVING
    return record.state if record.state in ("starting", "failed") else "not answering"


def cluster_files(layout: ClusterPaths) -> tuple[ClusterFile, ProcessesFile]:
    cluster = read_state(layout.cluster_file, ClusterFile)
    processes = read_state(layout.processes_file, ProcessesFile)
    if cluster is None or processes is None:
        raise LaunchError(
            f"There is no cluster in {layout.directory}.",
            hint=start_hint("Pass --data-dir, or start one with `shardkv cluster up`."),
        )
    return cluster, processes


def launcher_pid(layout: ClusterPaths) -> int | None:
    """Return the pid of the launcher of this directory, or None if none runs or it is not visible from here."""
    pid = lock_holder(layout.lock) if is_locked(layout.lock) else None
    return pid if pid is not None and holds_lock(pid, layout.lock) else None


def reachable_launcher(layout: ClusterPaths) -> int | None:
    """Return the pid of the launcher of this directory, to signal it, or None if none runs.

    Raises LaunchError if one runs that is not visible from here.
    """
    pid = launcher_pid(layout)
    if pid is None and is_locked(layout.lock):
        raise LaunchError(
            f"The launcher of the cluster in {layout.directory} is not visible from here: it runs in another "
            f"container, on another machine or as another user, as process {lock_holder(layout.lock)} there.",
            hint="Nothing was changed. Run this command there.",
        )
    return pid


# Restarting


@dataclass(frozen=True, slots=True)
class Restarted:
    """A restarted process, and how long its restart took."""

    name: str
    pid: int
    seconds: float


def restart_rolling(layout: ClusterPaths, *, timeout_s: float, patient: bool = False) -> Iterator[Restarted]:
    """Restart all processes, one after the other, while the cluster serves. Yields each when it is done.

    Each process gets SIGTERM, answers its open requests and exits; the launcher restarts it. In the meantime, routers
    park requests for the node, and clients that lose their router retry within their timeout.

    `patient`: the timeout starts again whenever a node makes progress with opening its store.
    Raises LaunchError if a process does not serve in time; the rest is then not restarted.
    """
    _check_launcher(layout)
    _wait_serving(layout, StartDeadline(timeout_s), "Nothing was restarted, because the cluster is not healthy")
    for role in (*RESTART_ORDER, "web"):
        for record in [record for record in _records(layout) if record.role == role and record.state != "stopped"]:
            started = time.monotonic()
            _end(record, layout, grace_s=0)
            pid = _wait_restarted(layout, record, started + timeout_s, timeout_s)
            deadline = StartDeadline(timeout_s, [layout.log_of(record.name)] if patient else [], started=started)
            _wait_serving(layout, deadline, f"{record.name} was restarted, but the cluster is not healthy")
            _check_restarted(layout, record, timeout_s)
            yield Restarted(record.name, pid, time.monotonic() - started)


def restart_one(
    layout: ClusterPaths, name: str, *, timeout_s: float, grace_s: float, patient: bool = False
) -> Restarted:
    """Restart one process, whatever state it and the others are in, and wait until it serves.

    It is killed if it does not stop within `grace_s`, or within HUNG_GRACE_S if it does not answer. Raises LaunchError.
    `patient`: as for `restart_rolling`.
    """
    cluster_files(layout)
    _check_launcher(layout)
    started, records = time.monotonic(), {record.name: record for record in _records(layout)}
    if name not in records:
        raise InvalidArgument(
            f"The cluster in {layout.directory} has no process {name!r}. Valid: {', '.join(records)}.",
            hint="Restart a process of another machine there.",
        )
    is_serving = _status_of(layout, name)["state"] == SERVING
    _end(records[name], layout, grace_s=max(grace_s if is_serving else min(grace_s, HUNG_GRACE_S), POLL_INTERVAL_S))
    deadline = StartDeadline(timeout_s, [layout.log_of(name)] if patient else [])
    _wait_restarted(layout, records[name], time.monotonic() + timeout_s, timeout_s)
    while (status := _status_of(layout, name))["state"] != SERVING:
        if deadline.has_passed() or (status["state"] == "failed" and not status["pid"]):
            raise LaunchError(
                f"{name} was restarted, but its state is {status['state']!r}. {status['problem'] or ''}".rstrip(),
                hint=f"See `shardkv cluster logs {name}`.",
            )
        time.sleep(POLL_INTERVAL_S)
    _check_restarted(layout, records[name], timeout_s)
    return Restarted(name, status["pid"], time.monotonic() - started)


def _check_restarted(layout: ClusterPaths, record: ProcessRecord, timeout_s: float) -> None:
    """Raise ShardKVError unless a process that serves again runs this release."""
    cluster, file = cluster_files(layout)
    if record.role != "web" and record.name not in file.removed:  # the page has no hello
        check_release(record.name, release_at(address_of(cluster, record.name), timeout_s))


def _status_of(layout: ClusterPaths, name: str) -> dict[str, Any]:
    for process in cluster_status(layout, memory=False)["processes"]:
        if process["name"] == name:
            return dict(process)
    raise LaunchError(f"{name} was removed from the cluster.")


def _check_launcher(layout: ClusterPaths) -> None:
    if (pid := reachable_launcher(layout)) is None:
        raise LaunchError(
            f"The cluster in {layout.directory} has no running launcher to restart its processes.",
            hint="Start one with `shardkv cluster restart launcher`, or with `shardkv cluster up` if no process runs.",
        )
    check_restart(layout, cluster_files(layout)[1], pid)


def _end(record: ProcessRecord, layout: ClusterPaths, *, grace_s: float) -> None:
    """Send SIGTERM to a process, if it runs. With `grace_s`, kill it if it still runs after that time."""
    process = take_over(record, layout)
    if process is None:
        return
    if grace_s:
        stop_in_order([(record, process)], grace_s)
    else:
        process.send(signal.SIGTERM)
        process.release()


def _wait_restarted(layout: ClusterPaths, record: ProcessRecord, end: float, timeout_s: float) -> int:
    """Wait until the launcher has started a process again, and return its pid."""
    while True:
        current = next((other for other in _records(layout) if other.name == record.name), None)
        if current is None or (current.pid and (current.pid, current.birth) != (record.pid, record.birth)):
            return current.pid if current is not None else 0
        if time.monotonic() > end:
            raise LaunchError(
                f"{record.name} was stopped, but not restarted within {timeout_s:g} s. {current.problem}",
                hint="See `shardkv cluster status`, and the logs.",
            )
        time.sleep(POLL_INTERVAL_S)


def _wait_serving(layout: ClusterPaths, deadline: StartDeadline, complaint: str) -> None:
    """Wait until all processes and shards serve, and are in sync. Raises LaunchError after the deadline."""
    while True:
        status = cluster_status(layout, memory=False)
        problem = _problem(status)
        if not problem:
            return
        if deadline.has_passed():
            raise LaunchError(f"{complaint}: {problem}", hint="See `shardkv cluster status`, and the logs.")
        time.sleep(POLL_INTERVAL_S)


def _problem(status: dict[str, Any]) -> str:
    for process in status["processes"]:
        if process["state"] != SERVING:
            return f"{process['name']} is {process['state']}."
    routers = [process["address"] for process in status["processes"] if process["role"] == "router"]
    return routing_problem(routers, status["cluster_id"], status["keyspaces"]) or _replica_problem(status)


def _replica_problem(status: dict[str, Any]) -> str:
    if all(keyspace.get("replicas", 1) == 1 for keyspace in status["keyspaces"].values()):
        return ""
    try:
        with Admin(status["meta_address"], timeout=REPLICAS_TIMEOUT_S) as admin:
            behind = {each.node for keyspace in admin.keyspaces() for each in keyspace.behind}
    except ShardKVError as error:
        return error.message
    return f"The replicas on {', '.join(sorted(behind))} are not in sync." if behind else ""


def _records(layout: ClusterPaths) -> list[ProcessRecord]:
    file = read_state(layout.processes_file, ProcessesFile)
    return file.processes if file is not None else []


# Stopping


def stop_cluster(layout: ClusterPaths, *, grace_s: float, time_left_s: Callable[[], float] = lambda: inf) -> list[str]:
    """Stop all processes, through the launcher if one runs. Return the names of those that ran.

    `grace_s`: time for the processes of each role to stop before they are killed. `time_left_s`: the limit of the
    caller, which raises its own error to end the wait. Raises LaunchError.
    """
    if is_adopted(layout.cluster_file):
        cluster_files(layout)  # which says so
    names = {record.name for record in find_running(layout)}
    if reachable_launcher(layout) is None and not names:
        cluster_files(layout)
    remaining = stop_processes(layout, grace_s, time_left_s)
    with suppress(StorageError):
        _record_stopped(layout)
    return sorted(names | {record.name for record in remaining})


def stop_processes(
    layout: ClusterPaths, grace_s: float, time_left_s: Callable[[], float] = lambda: inf
) -> list[ProcessRecord]:
    """Stop the launcher, and then the processes that it has left. Return those. Raises LaunchError."""
    if (pid := reachable_launcher(layout)) is not None:
        _stop_launcher(layout, pid, grace_s, time_left_s)
    remaining = find_running(layout)
    adopted = [(record, process) for record in remaining if (process := take_over(record, layout)) is not None]
    stop_in_order(adopted, grace_s, interrupted=lambda: time_left_s() <= 0)
    return remaining


def _record_stopped(layout: ClusterPaths) -> None:
    """Mark all processes as stopped in `processes.json`, and remove the sockets. Raises StorageError."""
    file = read_state(layout.processes_file, ProcessesFile)
    if file is None:
        return
    for record in file.processes:
        if record.state != "failed":
            record.pid, record.state, record.problem = 0, "stopped", ""
    with suppress(StorageError):  # the disk may be full or read-only; all processes have stopped anyway
        write_state(layout.processes_file, file)
    cluster = read_state(layout.cluster_file, ClusterFile)
    if cluster is not None:
        remove_folder(layout, cluster.sockets)


def _stop_launcher(layout: ClusterPaths, pid: int, grace_s: float, time_left_s: Callable[[], float]) -> None:
    """Send SIGTERM to the launcher, which then stops its cluster; SIGKILL if it does not end in time."""
    try:
        launcher = RunningProcess(pid, birth_of(pid) or "")
    except ProcessLookupError:
        return
    if not holds_lock(pid, layout.lock):
        launcher.release()
        return
    launcher.send(signal.SIGTERM)
    end = time.monotonic() + 3 * (grace_s + KILL_WAIT_S)
    while not launcher.ended() and time.monotonic() < end:
        wait_for_end([launcher], min(end - time.monotonic(), time_left_s()))
    launcher.send(signal.SIGKILL)
    launcher.reap()
