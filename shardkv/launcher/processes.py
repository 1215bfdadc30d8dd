"""Starts, identifies, monitors and signals the processes of a cluster.

Invariant: signals only reach processes that were identified as part of the cluster in this very folder, and are held by
a pidfd or start time since then. A process that has reused the pid, here or in another container, never gets one.
"""

import os
import signal
import subprocess
from collections.abc import Container, Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import IO

import psutil

from shardkv.base import system
from shardkv.base.data_directory import make_directory, open_private
from shardkv.base.interpreter import python_environment
from shardkv.errors import LaunchError
from shardkv.launcher.plan import ProcessSpec
from shardkv.launcher.state import ClusterPaths, ProcessRecord, as_text

LOG_END_BYTES = 4096
POLL_INTERVAL_S = 0.1
"""How often to check for ended processes if the kernel has no pidfds."""
_ROLE_OF_MODULE = {"shardkv": "meta", "shardkv_node": "node", "shardkv_router": "router"}


class RunningProcess:
    """A running process, started by this launcher or adopted.

    It is held by a pidfd, which becomes readable when the process ends. macOS and Linux before 5.3 have none:
    there a child keeps its pid until it is reaped, and the start time of other processes is compared before each
    signal.
    """

    def __init__(self, pid: int, birth: str, popen: subprocess.Popen[bytes] | None = None) -> None:
        """Raises OSError. With pidfds, that is ProcessLookupError if there is no such process."""
        self.pid = pid
        self.birth = birth
        self.reaped = False
        self._popen = popen
        self.fd = system.open_pidfd(pid)
        self._exit_code: int | None = None
        self._is_adopted_child = popen is None  # a launcher that has replaced itself is still the parent
        if self.fd is None:
            self._poll_child()

    def send(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        with suppress(ProcessLookupError):
            if self.fd is not None:
                system.signal_pidfd(self.fd, number)
            elif not self.ended():
                os.kill(self.pid, number)

    def ended(self) -> bool:
        if self.fd is not None:
            return system.wait_ready([self.fd], 0)
        if self._popen is not None:
            return self._popen.poll() is not None
        self._poll_child()
        if self._is_adopted_child:  # its start time disappears before its last thread has ended
            return self._exit_code is not None
        try:
            return system.birth_of(self.pid) != self.birth
        except OSError:
            return False  # it cannot be read now, for example without free file descriptors: assume that it runs

    def reap(self) -> int | None:
        """Release an ended process and return its exit code: negative for a signal, None if it is not a child."""
        self.release()
        if self._popen is not None:
            return self._popen.wait()
        self._poll_child()
        return self._exit_code

    def _poll_child(self) -> None:
        """Collect the exit code of an adopted child that has ended, or find that the process is not a child."""
        if self._is_adopted_child and self._exit_code is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self._exit_code = os.waitstatus_to_exitcode(status) if pid else None
            except ChildProcessError:
                self._is_adopted_child = False

    def release(self) -> None:
        """Release the pidfd. The process is not affected."""
        self.reaped = True
        if self.fd is not None:
            os.close(self.fd)


def start(spec: ProcessSpec, directory: Path) -> RunningProcess:
    """Start a process in its own session, so that it survives Ctrl-C and the end of the launcher.

    Its output goes to its log, or to /dev/null if the log cannot be opened. Raises LaunchError.
    """
    popen = None
    try:
        with _open_log(spec.log) as log:
            popen = subprocess.Popen(
                spec.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=directory,
                env=python_environment(),
                start_new_session=True,
            )
        return RunningProcess(popen.pid, system.birth_of(popen.pid) or "", popen)
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        if popen is not None:
            popen.kill()
            popen.wait()
        raise LaunchError(f"{spec.name} could not be started: {as_text(str(error))}.") from error


def _open_log(path: Path) -> IO[bytes]:
    try:
        make_directory(path.parent)
        return open(path, "ab", opener=open_private)
    except OSError:
        return open(os.devnull, "ab")


def recognize(pid: int, layout: ClusterPaths) -> ProcessRecord | None:
    """Return the record of process `pid` if it belongs to the cluster in `layout`, else None.

    It belongs to the cluster if it has a command line as launchers write them, and its working directory is the data
    directory: the same inode, not only the same path. Processes of other containers or copied directories do not match.
    """
    command = command_of(pid)
    name = _name_in(command)
    if name is None:
        return None
    try:
        birth = system.birth_of(pid)
        if birth is None or not system.works_in(pid, layout.directory):
            return None
    except OSError:
        return None
    role = "web" if command[3:5] == ["shardkv", "web"] else _ROLE_OF_MODULE[command[3]]
    return ProcessRecord(name=name, role=role, command=command, pid=pid, birth=birth, state="starting")


def is_running(record: ProcessRecord, layout: ClusterPaths) -> bool:
    """Whether the recorded process still runs; another one with the same pid does not count."""
    current = recognize(record.pid, layout) if record.pid > 0 else None
    return current is not None and (current.name, current.birth) == (record.name, record.birth)


def take_over(record: ProcessRecord, layout: ClusterPaths) -> RunningProcess | None:
    """Adopt the recorded process. Returns None if it does not run any more."""
    if not is_running(record, layout):
        return None
    try:
        running = RunningProcess(record.pid, record.birth)
    except OSError:
        return None
    if is_running(record, layout):
        return running
    running.release()
    return None


def find_running(layout: ClusterPaths) -> list[ProcessRecord]:
    """Return all running processes of the cluster in `layout`.

    The recorded list is not enough: it lacks a process that was started just before its launcher was killed, and that
    process would keep its data directory locked.
    """
    records = (recognize(pid, layout) for pid in psutil.pids())
    return [record for record in records if record is not None]


def cluster_at(port: int) -> tuple[Path, list[int]] | None:
    """Return the data directory of the launched cluster whose router uses `port`, or None.

    If that directory was deleted, the list has the pids of the cluster's processes.
    """
    launched: dict[int, str] = {}
    router = None
    for pid in psutil.pids():
        if _name_in(command := command_of(pid)):
            with suppress(OSError, psutil.Error):
                launched[pid] = psutil.Process(pid).cwd().removesuffix(" (deleted)")
                if command[3] == "shardkv_router" and dict(pairwise(command)).get("--port") == str(port):
                    router = pid
    if router is None:
        return None
    directory = launched[router]
    return Path(directory), [pid for pid, cwd in launched.items() if cwd == directory and not system.works_in(pid, cwd)]


def command_of(pid: int) -> list[str]:
    """Return the command line of a process, escaped like `as_text`. Empty if the process has ended."""
    try:
        return [as_text(argument) for argument in psutil.Process(pid).cmdline()]
    except OSError, psutil.Error:
        return []


def _name_in(command: list[str]) -> str | None:
    """Return the process name in a command line that a launcher wrote; None for other commands."""
    if len(command) < 4 or command[1:3] != ["-P", "-m"] or command[3] not in _ROLE_OF_MODULE:
        return None
    log = dict(pairwise(command)).get("--log-file")
    return Path(log).stem if log else None


def wait_for_end(processes: Iterable[RunningProcess], timeout_s: float, *more_fds: int) -> None:
    """Wait until a process has ended, one of `more_fds` is readable, or the timeout is over.

    Returns after POLL_INTERVAL_S at the latest if a process has no pidfd.
    """
    fds = [process.fd for process in processes]
    if None in fds:
        timeout_s = min(timeout_s, POLL_INTERVAL_S)
    system.wait_ready([*more_fds, *(fd for fd in fds if fd is not None)], timeout_s)


def reap_inherited(own: Container[int]) -> None:
    """Reap ended orphans, which process 1 of a container inherits.

    Stops at the first ended process in `own`, which its `RunningProcess` reaps; the next call continues.
    """
    while (pid := system.ended_child()) is not None and pid not in own:
        os.waitpid(pid, 0)


def last_log_line(log: Path) -> str:
    """Return the last non-empty line of a log, or an empty string."""
    try:
        with open(log, "rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(0, file.tell() - LOG_END_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    non_empty = [line.strip() for line in lines if line.strip()]
    return non_empty[-1].removeprefix("Error: ") if non_empty else ""
