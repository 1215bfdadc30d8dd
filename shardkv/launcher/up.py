"""`cluster up`: runs a launcher, from locking the data directory until the last process has stopped.

    lock -> plan -> adopt running processes -> check the port -> start the others -> wait until ready -> watch -> stop

Invariants: a data directory has at most one launcher. A start succeeds if one process of each role serves, or if any
process was adopted; the launcher reports and restarts the others. A failed start stops all processes and says why. Once
the cluster is up, only a stop request or the loss of its data directory stops it: if the launcher itself crashes, the
processes keep running.
"""

import os
import shlex
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from shardkv.base.data_directory import DirectoryLock, make_secret, write_private
from shardkv.base.interpreter import python_executable
from shardkv.base.system import wakeup_pipe
from shardkv.base.units import counted, table
from shardkv.errors import LaunchError, StorageError, StoreLocked, UnsupportedFormat
from shardkv.launcher import in_place
from shardkv.launcher.in_place import STOP_SIGNALS
from shardkv.launcher.installation import check_supported
from shardkv.launcher.lost_data import check_metadata, displaced_error
from shardkv.launcher.plan import WEB, WEB_HOST, ClusterPlan, make_plan, start_options
from shardkv.launcher.processes import cluster_at, find_running
from shardkv.launcher.secure import (
    check_adopted,
    check_last_config,
    ensure_certificates,
    how_to_connect,
    with_last_security,
)
from shardkv.launcher.sockets import check_port, remove_folder, restore_folder, socket_folder
from shardkv.launcher.start_deadline import StartDeadline
from shardkv.launcher.state import (
    ClusterFile,
    ClusterPaths,
    ProcessesFile,
    is_adopted,
    read_state,
    write_state,
)
from shardkv.launcher.supervisor import Report, Supervisor
from shardkv.servers.config import Config
from shardkv.servers.startup import check_bind, open_files_max
from shardkv.transport.address import SOCKET
lazy from shardkv.launcher.readiness import DesiredNodesWatcher, HealthReport, check_health, forget, routing_problem

DEFAULT_PORT = 7400


class Started(msgspec.Struct, frozen=True):
    """A cluster that is ready. `problems`: processes that do not serve yet, by name, and why."""

    plan: ClusterPlan
    addresses: dict[str, str]
    pids: dict[str, int]
    adopted: list[str]
    seconds: float
    problems: Mapping[str, str] = {}
    keyspaces: Mapping[str, Any] = {}
    """Partition and numbers of shards and replicas, by keyspace, as the metadata process reports them."""


def summary(started: Started) -> str:
    """Return the summary: address, data directory, processes, and a command to try."""
    plan = started.plan
    layout, file = plan.layout, plan.file
    rows = [
        (name, str(pid), started.addresses.get(name, ""), os.path.relpath(layout.log_of(name), layout.directory))
        for name, pid in started.pids.items()
    ]
    header = ("process", "pid", "own address", "log (in the data directory)")
    command = command_name() + ("" if plan.address == f"127.0.0.1:{DEFAULT_PORT}" else f" --router {plan.address}")
    adopted = f" Already running: {', '.join(started.adopted)}." if started.adopted else ""
    page = f"http://{WEB_HOST}:{plan.web_port}" if plan.web_port else "off; --web turns it on, with Prometheus metrics"
    shape = started.keyspaces.get("default", {"partition": file.partition, "shards": file.shards})
    shards = counted(shape["shards"], "shard")
    problems = [f"  {name}: {problem}" for name, problem in started.problems.items()]
    state = "is only partly ready" if problems else "is ready"
    if problems:
        intro = "Some processes do not serve yet. The launcher keeps trying; check with `shardkv cluster status`:"
        problems = [intro, *problems, ""]
    return "\n".join(
        [
            f"shardkv {state} after {started.seconds:.1f} s: {shape['partition']}, {shards}.{adopted}",
            f"  address         {plan.address}{' (same port as last time)' if plan.port_kept else ''}",
            f"  data directory  {layout.directory}",
            f"  status page     {page}",
            f"  copies          {_copies_text(started)}",
            "",
            table(header, rows),
            "",
            *problems,
            *(how_to_connect(plan, command) if file.secure else ()),
            f"Try this: {command} put hello world && {command} get hello",
        ]
    )


def _copies_text(started: Started) -> str:
    counts = sorted({each.get("replicas", 1) for each in started.keyspaces.values()} or {started.plan.file.replicas})
    text = f"{' or '.join(map(str, counts))} of each shard"
    if counts == [1]:
        return f"{text}: losing a node's directory loses its data"
    durability = started.plan.config.engine.durability
    note = f"; replicated writes are always synced, even with durability {durability}"
    return f"{text}, all on this machine{note if durability != 'always' else ''}"


def command_name() -> str:
    """Return the shortest way to run this installation's `shardkv` from the current directory."""
    installed = Path(python := python_executable()).parent / "shardkv"
    if not installed.exists():
        return f"{shlex.quote(python)} -m shardkv"
    on_path = (path for folder in os.get_exec_path() if os.access(path := os.path.join(folder, "shardkv"), os.X_OK))
    if Path(next(on_path, "/")).resolve() == installed.resolve():
        return "shardkv"
    relative = str(installed)
    with suppress(FileNotFoundError):  # the working directory was deleted
        relative = os.path.relpath(installed)
    return shlex.quote(relative if len(relative) < len(str(installed)) else str(installed))


READY_POLL_INTERVAL_S = 0.03
RESTART_POLL_INTERVAL_S = 0.15
IDLE_TIMEOUT_S = 1.0
"""Interval at which the launcher checks its data directory, its socket folder and its parent."""
DELETED_CLUSTER_WAIT_S = 10.0
PARENT_VARIABLE = "SHARDKV_STOP_WITH_PARENT"
"""Environment variable with the pid of the launcher's parent, if the cluster must stop when that process ends."""


def run_cluster(
    config: Config,
    *,
    config_file: str | None,
    report: Report,
    on_ready: Callable[[Started], None],
    is_detached: bool = False,
) -> None:
    """Start the cluster, call `on_ready`, keep it running until a stop signal, and stop it.

    `report` receives messages for the user. Raises LaunchError, StorageError, InvalidArgument.
    """
    start_time = time.monotonic()
    config = _checked(config)
    layout, is_replacing = ClusterPaths(config.cluster.data_dir), in_place.is_replacing()
    lock = _lock(layout)
    try:
        with _signals() as signals:
            before = _read_processes(layout, report)
            plan = _prepare(config, config_file, layout, before)
            supervisor = Supervisor(plan, report=report, displaced=lock.is_displaced)
            adopted = _start(plan, supervisor, before, is_replacing=is_replacing)
            in_place.forget_request(layout)
            try:
                ready = _wait_until_ready(plan, supervisor, signals, start_time, adopted=bool(adopted))
            except BaseException:
                if not adopted:
                    _stop(plan, supervisor, signals, report)
                raise
            if ready is not None:
                _forget_old_routers(plan, supervisor)
                seconds = time.monotonic() - start_time
                pids = supervisor.pids()
                on_ready(Started(plan, ready.addresses, pids, adopted, seconds, ready.problems, ready.keyspaces))
                while _watch(plan, supervisor, signals):
                    report("Replacing the launcher.")
                    start, must_stop = start_options(plan), signals.stop_requested
                    in_place.execute_new_launcher(
                        layout, start, lock.fileno(), is_detached=is_detached, must_stop=must_stop
                    )
            _stop(plan, supervisor, signals, report)
            if lock.is_displaced():
                raise displaced_error(layout)
    finally:
        lock.release()


def try_start(config: Config, config_file: str | None) -> None:
    """Raise the error that would end a new launcher before it has adopted the processes. Starts nothing."""
    layout = ClusterPaths(config.cluster.data_dir)
    _prepare(_checked(config), config_file, layout, read_state(layout.processes_file, ProcessesFile))


def _checked(config: Config) -> Config:
    config = with_last_security(config)
    check_bind(config.cluster.bind, insecure=config.cluster.insecure or config.is_secure)
    open_files_max()
    return config


def _prepare(
    config: Config, config_file: str | None, layout: ClusterPaths, before: ProcessesFile | None
) -> ClusterPlan:
    """Return the plan, once it is checked against the last start and has its certificates."""
    if before is not None and not before.is_supported and find_running(layout):
        check_supported(layout, before)
    check_last_config(config, before)
    known = read_state(layout.cluster_file, ClusterFile)
    sockets = socket_folder(layout, known.sockets if known is not None else "")
    if config.standard_input:
        config_file = str(layout.config_file)
        write_private(layout.config_file, config.standard_input)
    plan = make_plan(config, layout, known, config_file, before, sockets=sockets)
    records = before.processes if before is not None else []
    check_metadata(plan, records)
    check_adopted(plan, records)
    if plan.file.secure and not plan.config.tls.cert_file:
        ensure_certificates(layout.directory, plan.config)
    return plan


def _lock(layout: ClusterPaths) -> DirectoryLock:
    layout.create_directories()
    try:
        return DirectoryLock(layout.lock, in_place.inherited_lock())
    except StoreLocked as error:
        pid = error.detail.get("pid")
        raise LaunchError(
            f"The cluster in {layout.directory} is already up: its launcher is process {pid or '(unknown)'}.",
            hint="See `shardkv cluster status`; `shardkv cluster down` stops it.",
        ) from error


def _read_processes(layout: ClusterPaths, report: Report) -> ProcessesFile | None:
    """Read the processes of the last launcher. Reports a damaged file, and returns None."""
    try:
        return read_state(layout.processes_file, ProcessesFile)
    except UnsupportedFormat:
        raise
    except StorageError as error:
        report(f"{error.message} It will be recreated.")
        return None


def _start(plan: ClusterPlan, supervisor: Supervisor, before: ProcessesFile | None, *, is_replacing: bool) -> list[str]:
    """Adopt running processes, and start the others. Return the names of adopted ones.

    `is_replacing`: a port that is taken must not end the launcher. Its process keeps failing, as it did before.
    """
    layout = plan.layout
    adopted = supervisor.adopt(before.processes if before is not None else [])
    if not is_replacing and not any(supervisor.children[name].spec.role == "router" for name in adopted):
        _check_routers_port(plan)
    if not is_replacing and plan.web_port is not None and WEB not in adopted:
        check_port(WEB_HOST, plan.web_port, "--web-port")
    if read_state(layout.cluster_file, ClusterFile) != plan.file:
        write_state(layout.cluster_file, plan.file)
    make_secret(Path(plan.config.cluster.secret_file or layout.secret))
    supervisor.start_missing()
    return adopted


def _check_routers_port(plan: ClusterPlan) -> None:
    """Raise LaunchError if the port of the routers is taken, and name the shardkv cluster that uses it, if any."""
    try:
        check_port(plan.bind, plan.file.port)
    except LaunchError as error:
        deadline = time.monotonic() + DELETED_CLUSTER_WAIT_S
        while (found := cluster_at(plan.file.port)) and found[1] and time.monotonic() < deadline:
            time.sleep(RESTART_POLL_INTERVAL_S)  # its launcher, if it has one, is about to stop it
        if found is None:
            check_port(plan.bind, plan.file.port)
            return
        directory, pids = found
        if pids:
            raise LaunchError(
                f"Port {plan.file.port} is taken by a shardkv cluster whose data directory {directory} was deleted.",
                hint=f"`kill {' '.join(map(str, pids))}` stops it.",
            ) from error
        raise LaunchError(
            f"Port {plan.file.port} is taken by another shardkv cluster, the one in {directory}.",
            hint=f"`shardkv cluster down --data-dir {shlex.quote(str(directory))}` stops it; "
            "or choose another port with --port.",
        ) from error


def _must_stop(supervisor: Supervisor, signals: _Signals) -> bool:
    orphaned = os.environ.get(PARENT_VARIABLE) not in (None, str(os.getppid()))
    return signals.stop_requested() or supervisor.displaced() or orphaned or not supervisor.children


def _wait_until_ready(
    plan: ClusterPlan, supervisor: Supervisor, signals: _Signals, start_time: float, *, adopted: bool
) -> HealthReport | None:
    """Wait until all processes serve, or no further one has for `ready_timeout_ms`. Returns None after a stop signal.

    Unless that timeout is set, the wait also continues while nodes open their stores or register.
    Raises LaunchError if the processes that serve are not enough for a cluster and none was `adopted`.
    """
    is_fixed = "launcher.ready_timeout_ms" in plan.config.given
    logs = [] if is_fixed else map(plan.layout.log_of, plan.nodes)
    deadline = StartDeadline(plan.config.launcher.ready_timeout_ms / 1000, logs, started=start_time)
    answered: set[str] = set()
    while not _must_stop(supervisor, signals):
        restore_folder(plan.layout, plan.file.sockets)
        supervisor.watch(signals.fd, timeout_s=READY_POLL_INTERVAL_S)
        health = check_health(plan.meta_address, supervisor.pids(), web_port=plan.web_port)
        supervisor.note_registered(health.registered)
        problems = health.problems or _routing_problems(plan, supervisor, health)
        if not problems:
            return health
        if health.addresses.keys() - answered:  # only the first answer counts, or a crash loop would never end the wait
            answered.update(health.addresses)
            deadline.renew()
        failed = {child.spec.name: child.record.problem for child in supervisor.failed}
        can_succeed = supervisor.is_cluster(supervisor.children.keys() - failed.keys())
        if can_succeed and problems.keys() - failed.keys() and not deadline.has_passed():
            continue
        if adopted or supervisor.is_cluster(health.addresses.keys()):
            crashes = _crash_reasons(supervisor)
            health.problems = {name: crashes.get(name, problem) for name, problem in problems.items()}
            return health
        if not can_succeed:
            name, problem = next(iter(failed.items()))
            raise LaunchError(f"{name} cannot start. {problem}", hint=f"Its directory is {plan.layout.directory}.")
        reasons = " ".join(f"{name}: {problem}" for name, problem in (problems | _crash_reasons(supervisor)).items())
        raise LaunchError(
            f"The cluster is not ready after {time.monotonic() - start_time:.0f} s. {reasons}",
            hint=f"See the logs in {plan.layout.logs}. On a slow machine, wait longer with --timeout.",
        )
    return None


def _crash_reasons(supervisor: Supervisor) -> dict[str, str]:
    """Return why processes crashed since the start, by name."""
    return {name: child.record.problem for name, child in supervisor.children.items() if child.record.restarts}


def _forget_old_routers(plan: ClusterPlan, supervisor: Supervisor) -> None:
    """Remove routers of earlier starts from the metadata store.

    Killed routers stay registered, and the status of the cluster would report them as missing.
    """
    registered = check_health(plan.meta_address, {}).registered
    for name in registered.keys() - supervisor.children.keys():
        if name.startswith("router-") and registered[name].address.startswith(SOCKET):
            forget(plan.meta_address, name)


def _routing_problems(plan: ClusterPlan, supervisor: Supervisor, health: HealthReport) -> dict[str, str]:
    """Check that the routers reach every shard. Return the problem, or an empty dict."""
    routers = [health.addresses[name] for name, child in supervisor.children.items() if child.spec.role == "router"]
    problem = routing_problem([*routers, plan.address], health.cluster_id, health.keyspaces)
    return {"the routers": problem} if problem else {}


def _watch(plan: ClusterPlan, supervisor: Supervisor, signals: _Signals) -> bool:
    """Restart ended processes, start added nodes and stop removed ones, until a stop signal.

    Returns True if it ends earlier, because the launcher is to replace itself.
    """
    watcher = DesiredNodesWatcher(plan.meta_address)
    try:
        while not _must_stop(supervisor, signals):
            if in_place.is_requested(plan.layout):
                break
            restore_folder(plan.layout, plan.file.sockets)
            any_starting = supervisor.any_starting
            timeout_s = RESTART_POLL_INTERVAL_S if any_starting else IDLE_TIMEOUT_S
            supervisor.watch(signals.fd, watcher.fd, timeout_s=timeout_s)
            supervisor.apply_desired_nodes(watcher.desired_nodes())
            if any_starting:
                supervisor.note_registered(check_health(plan.meta_address, {}, web_port=plan.web_port).registered)
    finally:
        watcher.close()
    return not _must_stop(supervisor, signals)


def _stop(plan: ClusterPlan, supervisor: Supervisor, signals: _Signals, report: Report) -> None:
    signals.reset()  # before the report, since the user may press Ctrl-C again as soon as it appears
    if any(supervisor.pids().values()):
        report("Stopping: routers first, then nodes, then the metadata process.")
    supervisor.stop(interrupted=signals.stop_requested)
    if not is_adopted(plan.layout.cluster_file):  # its sockets are still in use
        remove_folder(plan.layout, plan.file.sockets)


class _Signals:
    """Received stop signals. `fd` has the numbers of new signals: also SIGCHLD, when a child process ends."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._stop_requested = False

    def stop_requested(self) -> bool:
        """Whether a stop signal was received since the last `reset`."""
        with suppress(BlockingIOError):
            self._stop_requested |= not {*os.read(self.fd, 1024)}.isdisjoint(STOP_SIGNALS)
        return self._stop_requested

    def reset(self) -> None:
        """Ignore the stop signals received so far."""
        self.stop_requested()
        self._stop_requested = False


@contextmanager
def _signals() -> Iterator[_Signals]:
    """Redirect stop signals to a pipe. Signals that were ignored before, as with nohup, stay ignored."""
    reader, writer = wakeup_pipe()
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    ignored = {number for number in (signal.SIGHUP, signal.SIGINT) if signal.getsignal(number) == signal.SIG_IGN}
    before = {number: signal.signal(number, _do_nothing) for number in {*STOP_SIGNALS, signal.SIGCHLD} - ignored}
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # a replacement has blocked them
        yield _Signals(reader)
    finally:
        signal.set_wakeup_fd(-1)
        for number, handler in before.items():
            signal.signal(number, handler)
        os.close(reader)
        os.close(writer)


def _do_nothing(number: int, frame: object) -> None:
    """Signal handler: Python itself writes the number of the signal to the wakeup descriptor."""
