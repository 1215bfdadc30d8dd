"""A launcher replaces its own program with the installed one. So it keeps its pid, parent, control group and limits.

    run/replace     empty: a command asks for the replacement. The new launcher deletes it once it has adopted the
                    processes. If the old one cannot execute the new one, it writes the reason there

Invariants: the lock of the data directory is held throughout. A stop signal that arrives during the replacement waits
for the new launcher.

Later releases must accept the command line, LOCK_VARIABLE and TRIAL_VARIABLE that this one passes to them.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from shardkv.base.data_directory import holds_lock, write_private
from shardkv.base.interpreter import python_environment, python_executable
from shardkv.errors import LaunchError, StorageError
from shardkv.launcher.last_start import arguments_of
from shardkv.launcher.state import ClusterPaths, StartOptions

LOCK_VARIABLE = "_SHARDKV_LAUNCHER_LOCK"
"""`PID:DESCRIPTOR` of the lock, for the new program. The pid keeps a copy of the environment from having an effect."""
TRIAL_VARIABLE = "_SHARDKV_LAUNCHER_TRIAL"
"""Makes `cluster up` end after its checks. After the replacement, a failed check would leave no launcher."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
POLL_INTERVAL_S = 0.05


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Start threads inside this block. They inherit the mask, and a signal that one took in a replacement is lost."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def ask_launcher(layout: ClusterPaths, pid: int, timeout_s: float) -> None:
    """Have a launcher replace itself, and wait until the new one has adopted the processes. Raises ShardKVError."""
    end, request = time.monotonic() + timeout_s, layout.replacement_request
    write_private(request, b"")
    try:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)  # in case it was suspended
            os.kill(pid, signal.SIGCHLD)  # only wakes it
        while holds_lock(pid, layout.lock):
            try:
                problem = request.read_text(errors="replace")
            except FileNotFoundError:
                return
            if problem:
                raise LaunchError(f"Nothing was changed: a new launcher cannot start. {problem}")
            if time.monotonic() > end:
                raise LaunchError(
                    f"The cluster keeps running, but its launcher was not replaced within {timeout_s:g} s.",
                    hint=f"Repeat the command. If the launcher hangs, first run `kill -9 {pid}`, unless a container or "
                    "a service would end with it.",
                )
            time.sleep(POLL_INTERVAL_S)
        raise LaunchError(
            "The launcher has exited during its replacement.",
            hint=f"See its output or {layout.log_of('launcher')}, and `shardkv cluster status`.",
        )
    finally:
        forget_request(layout)


def is_requested(layout: ClusterPaths) -> bool:
    try:
        return layout.replacement_request.stat().st_size == 0
    except OSError:
        return False


def forget_request(layout: ClusterPaths) -> None:
    with suppress(OSError):
        layout.replacement_request.unlink()


def execute_new_launcher(
    layout: ClusterPaths, start: StartOptions, lock: int, *, is_detached: bool, must_stop: Callable[[], bool]
) -> None:
    """Become a new launcher. Returns only if that has failed, or it must stop. `lock`: the descriptor of the lock."""
    arguments = [*arguments_of(layout, start), *(["--detach"] if is_detached else [])]
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    os.set_inheritable(lock, True)  # noqa: FBT003
    try:
        if must_stop():  # the new program would not learn of a signal that this one has received
            return
        python = python_executable()
        environment = python_environment() | {LOCK_VARIABLE: f"{os.getpid()}:{lock}"}
        os.execve(python, [python, "-P", "-m", "shardkv", *arguments], environment)
    except OSError as error:
        with suppress(StorageError):
            write_private(layout.replacement_request, f"{error}.".encode(errors="replace"))
    finally:
        os.set_inheritable(lock, False)  # noqa: FBT003
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def is_replacing() -> bool:
    """Return whether this process was a launcher before it executed this program."""
    return os.environ.get(LOCK_VARIABLE, "").startswith(f"{os.getpid()}:")


def inherited_lock() -> int | None:
    """Return the descriptor of the lock that the last program of this process held, once. None: there was none."""
    if not is_replacing():
        return None
    descriptor = int(os.environ.pop(LOCK_VARIABLE).partition(":")[2])
    os.set_inheritable(descriptor, False)  # noqa: FBT003
    return descriptor
