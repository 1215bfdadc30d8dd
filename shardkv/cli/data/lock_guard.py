"""The guard of `shardkv lock`: a process that runs the command, and ends all of it before the lock expires.

    shardkv lock (extends the lock) -> guard -> command -> its descendants

`shardkv lock` may be killed, or paused past the TTL. So it sends each new expiry to the guard, which needs nothing else
to act. The command stays in the process group of `shardkv lock`, and keeps its terminal. The guard leaves that group,
so that it survives a signal to all of it.

Invariant: the guard exits only after the command and all its descendants have ended. With `keep_daemons`, it spares
the descendants of a command that ends while the lock is held.
"""

import os
import signal
import socket
import struct
import subprocess
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

import psutil

from shardkv.base.system import inherit_orphans, wait_ready, wakeup_pipe

STOP_GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL, if the lock lasts that long."""
POLL_INTERVAL_S = 0.05
WAIT_MAX_S = 3600.0
EXIT_GUARD_FAILED, EXIT_CANNOT_RUN, EXIT_NO_COMMAND = 125, 126, 127
"""The exit codes that shells and timeout(1) use for these failures."""
_ORDER = struct.Struct("@di")
"""To the guard: the time (monotonic) by which all must have ended, and a signal for the command or 0."""
_OUT_OF_TIME = b"t"
"""From the guard: it stops the command because the lock is about to expire."""
KILL_INTERVAL_S = 0.01


class ProcessTree:
    """The descendants of this process, except for the children that it has now and their descendants.

    On Linux, this process inherits the descendants whose parent ends, so none escapes, not even a daemon. Elsewhere,
    the tree knows only the processes that it has seen while their parent lived.
    """

    def __init__(self) -> None:
        self._me = psutil.Process()
        self._earlier = set(self._me.children())
        self._known: set[psutil.Process] = set()
        self.inherits_orphans = inherit_orphans(enabled=True)
        """If False, call `running` often."""

    def close(self) -> None:
        inherit_orphans(enabled=False)

    def running(self) -> set[psutil.Process]:
        """Return the processes of the tree that have not ended."""
        found: set[psutil.Process] = set()
        for root in [*set(self._me.children()) - self._earlier, *self._known]:
            if root not in found:
                with suppress(psutil.Error):
                    found.update([root, *root.children(recursive=True)])
        self._known = set(filter(_is_alive, found))
        return self._known

    def terminate(self) -> None:
        """Send SIGTERM to all processes."""
        for process in self.running():
            with suppress(psutil.Error):
                process.terminate()

    def kill(self) -> None:
        """Kill all processes, and wait for their end, also for that of another user's, which cannot be killed."""
        while processes := self.running() or self.running():  # one may fork and end during the first search
            for process in processes:
                with suppress(psutil.Error):
                    process.kill()
            time.sleep(KILL_INTERVAL_S)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def reap_children() -> dict[int, int]:
    """Reap all ended children. Returns their exit codes by pid, negative for a signal."""
    codes = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


class GuardedCommand:
    """A running command, as `shardkv lock` sees it. Must be closed.

    It is killed at `deadline` (monotonic), and gets SIGTERM `notice_s` before.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        deadline: float,
        notice_s: float,
        *,
        keep_daemons: bool,
    ):
        self.out_of_time = False
        """Whether it was stopped because of the deadline."""
        self._deadline = deadline
        self._keeps_daemons = keep_daemons
        self._tree = ProcessTree()
        self._link, theirs = socket.socketpair()
        self._pid = os.fork()
        if not self._pid:
            self._link.close()
            _Guard(theirs, deadline, notice_s, keep_daemons=keep_daemons).run(command, environment)
        theirs.close()

    def set_deadline(self, deadline: float) -> None:
        self._deadline = deadline
        self.send_signal(0)

    def send_signal(self, number: int) -> None:
        """Send a signal to the command's first process."""
        with suppress(OSError):  # the guard has ended
            self._link.sendall(_ORDER.pack(self._deadline, number))

    def wait(self, timeout_s: float) -> bool:
        """Wait for the end of the guard. Returns False if it still runs."""
        while wait_ready([self._link.fileno()], min(timeout_s, WAIT_MAX_S)):
            if not _receive(self._link, 1):
                return True
            self.out_of_time = True
        return False

    def close(self) -> int:
        """Stop what still runs, wait for its end, and return the command's exit code, as a shell reports it."""
        with suppress(OSError):
            self._link.shutdown(socket.SHUT_WR)
        code = -1
        try:
            code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        finally:
            # Also after a second Ctrl-C. EXIT_GUARD_FAILED can be the command's own code, as that of `docker run`.
            if code < 0 or (code == EXIT_GUARD_FAILED and not self._keeps_daemons):
                self._tree.kill()
            self._tree.close()
            self._link.close()
        return _shell_code(code)


class _Guard:
    """The forked process."""

    def __init__(self, link: socket.socket, deadline: float, notice_s: float, *, keep_daemons: bool) -> None:
        self._link = link
        self._keeps_daemons = keep_daemons
        self._linked = True
        self._deadline = deadline
        self._notice_s = notice_s
        self._code: int | None = None

    def run(self, command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
        code = EXIT_GUARD_FAILED
        try:
            code = self._run(command, environment)
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(code)

    def _run(self, command: Sequence[str], environment: Mapping[str, str]) -> int:
        self._signals, writer = wakeup_pipe()
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as with nohup: the command inherits that
                signal.signal(number, lambda *_: None)
        tree = ProcessTree()
        try:
            self._process = subprocess.Popen(command, env=environment)
        except OSError as error:
            os.write(2, os.fsencode(f"Error: Cannot run {command[0]}: {error.strerror}.\n"))
            return EXIT_NO_COMMAND if isinstance(error, FileNotFoundError) else EXIT_CANNOT_RUN
        try:
            # Another group is not enough. The command's end would then count as orphaning the caller's group, and the
            # kernel would hang up its paused processes.
            os.setsid()
            self._watch(tree)
            if self._keeps_daemons and self._code is not None:
                os._exit(_shell_code(self._code))
            tree.terminate()
            kill_at = time.monotonic() + STOP_GRACE_S
            while tree.running() and (left_s := min(kill_at, self._deadline) - time.monotonic()) > 0:
                self._wait(min(left_s, POLL_INTERVAL_S))
        finally:
            tree.kill()
        self._wait(0)
        return _shell_code(self._process.wait() if self._code is None else self._code)

    def _watch(self, tree: ProcessTree) -> None:
        """Wait until the command or `shardkv lock` ends, or the deadline is near."""
        self._wait(0)
        while self._code is None and self._linked:
            left_s = self._deadline - self._notice_s - time.monotonic()
            if left_s <= 0:
                with suppress(OSError):
                    self._link.send(_OUT_OF_TIME)
                return
            if not tree.inherits_orphans:
                tree.running()
            self._wait(min(left_s, WAIT_MAX_S if tree.inherits_orphans else POLL_INTERVAL_S))

    def _wait(self, timeout_s: float) -> None:
        """Wait for orders and ended children, and handle them."""
        link = [self._link.fileno()] if self._linked else []
        wait_ready([self._signals, *link], timeout_s)
        with suppress(BlockingIOError):
            os.read(self._signals, 1024)
        codes = reap_children()
        if self._code is None:
            self._code = codes.get(self._process.pid)
        while self._linked and wait_ready(link, 0):
            order = _receive(self._link, _ORDER.size)
            self._linked = bool(order)
            if order:
                self._deadline, number = _ORDER.unpack(order)
                if number and self._code is None:
                    with suppress(OSError):
                        os.kill(self._process.pid, number)


def _receive(link: socket.socket, size: int) -> bytes:
    """Receive one message. Empty: the other side has ended."""
    try:
        return link.recv(size, socket.MSG_WAITALL)
    except ConnectionError:
        return b""


def _shell_code(code: int) -> int:
    return code if code >= 0 else 128 - code
