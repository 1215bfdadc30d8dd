"""The system calls that differ between Linux, macOS and Windows.

Clients need only the parts that work on all three. Servers, the launcher and the engine need Linux or macOS. Features
are detected by name where possible, because sandboxes and libraries such as eventlet remove some of them.

Every process imports this module, so large imports are inside the functions.
"""

import errno
import os
import select
import signal
import struct
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
lazy import ctypes
lazy import fcntl
lazy import mmap
lazy import resource
lazy import socket

lazy import psutil

EPOCH_NS = time.time_ns() - time.monotonic_ns()
"""Turns the monotonic clock into time since 1970, by the system clock at the start of the process. Requests carry that
time, since a step of the system clock would look like a delay."""
EPOCH_MS = EPOCH_NS / 1e6

IS_UNIX = sys.platform != "win32"


def _unsupported(what: str) -> OSError:
    return OSError(errno.ENOTSUP, f"this system has no {what}")


_UPTIME_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def uptime_s() -> float:
    """Return the time on a clock that never steps. Unlike `time.monotonic`, it runs while the machine is suspended."""
    return time.monotonic() if _UPTIME_CLOCK is None else time.clock_gettime(_UPTIME_CLOCK)


# Files

O_NOFOLLOW: int = getattr(os, "O_NOFOLLOW", 0)
O_DIRECTORY: int = getattr(os, "O_DIRECTORY", 0)
NOT_SUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS})
"""Errors with which a file system says that it lacks an operation."""
_MACOS_OPEN_MAX = 10_240


def user_id() -> int:
    """Return the effective user id. It is 0 on Windows, like the owner of every file there."""
    user: int = os.geteuid() if hasattr(os, "geteuid") else 0
    return user


def is_open_to_others(mode: int) -> bool:
    """Return whether a file's mode gives other users access. On Windows, modes say nothing about that."""
    return IS_UNIX and bool(mode & 0o077)


def sync_file(descriptor: int) -> None:
    """Make a file survive a power loss. On macOS, `fsync` alone leaves it in the drive's cache. Raises OSError."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in NOT_SUPPORTED:  # after a real failure, a second sync would wrongly succeed
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but skip the file's times where that is possible."""
    if sys.platform != "darwin" and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def allocate(descriptor: int, offset: int, size: int) -> None:
    """Allocate disk space for a part of a file. Raises OSError, also if the system cannot do that."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, offset, size)
    else:
        raise _unsupported("posix_fallocate")


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a file without waiting. Returns False if it is locked already. Raises OSError."""
    if sys.platform == "win32":
        raise _unsupported("flock; stores and clusters need Linux or macOS")
    else:  # noqa: RET506 (for type checkers)
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def unlock(descriptor: int) -> None:
    """Release the lock of `try_lock`, also for forked children. Raises OSError."""
    if sys.platform != "win32":
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def has_spare_descriptors() -> bool:
    """Return whether the next descriptor of this process lies in the lower half of those that it may open.

    The system hands out the lowest free one. So callers that ask first leave the upper half to the rest of the process.
    """
    if sys.platform == "win32":
        return True
    else:
        try:
            lowest = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return False
        os.close(lowest)
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return limit == resource.RLIM_INFINITY or lowest < limit // 2


def raise_open_files_limit() -> int:
    """Raise the limit on open files and sockets as far as allowed, also for child processes, and return it."""
    if sys.platform == "win32":
        return sys.maxsize
    else:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in (hard, max(soft, _MACOS_OPEN_MAX)):  # macOS may reject its own hard limit
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                soft = wanted
                break
        return sys.maxsize if soft == resource.RLIM_INFINITY else soft


# Sockets and pipes

_UCRED = struct.Struct("@iII")
"""struct ucred of Linux: pid, uid, gid."""
_XUCRED = struct.Struct("@IIh16I")
"""struct xucred of macOS: version, uid, number of groups, groups."""
_SOL_LOCAL, _LOCAL_PEERCRED = 0, 1


def unix_socket() -> socket.socket:
    """Create a non-blocking Unix socket. Raises OSError, also if the system has none."""
    if hasattr(socket, "AF_UNIX"):
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(0)
        return sock
    raise _unsupported("Unix sockets")


def bind_private(sock: socket.socket, path: str) -> None:
    """Bind a Unix socket to a new file with mode 0600. Raises OSError."""
    if sys.platform == "linux":
        os.fchmod(sock.fileno(), 0o600)  # `bind` creates the file with this mode
        sock.bind(path)
    else:
        sock.bind(path)
        os.chmod(path, 0o600)  # in time, since the socket does not listen yet


def peer_user_id(sock: socket.socket, path: str) -> int:
    """Return the user of the process that listens on `path`, to which `sock` is connected. Raises OSError."""
    if hasattr(socket, "SO_PEERCRED"):
        return int(_UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[1])
    if sys.platform == "darwin":
        return int(_XUCRED.unpack(sock.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))[1])
    return os.lstat(path).st_uid


def peer_process(sock: socket.socket) -> tuple[int, str]:
    """Return the id and the name of the process at the other end of a Unix socket; (0, "") if they are unknown."""
    if hasattr(socket, "SO_PEERCRED"):
        try:
            pid = _UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[0]
            with open(f"/proc/{pid}/comm", encoding="utf-8", errors="replace") as file:
                return pid, file.read().strip()
        except OSError, ValueError:  # the latter if uvloop has closed it
            pass
    return 0, ""


def has_kernel_timeouts(sock: socket.socket) -> bool:
    """Return whether `set_kernel_timeouts` works for a blocking socket.

    Sockets of eventlet and gevent only seem to block. On Windows, such a timeout leaves the socket unusable.
    """
    return IS_UNIX and hasattr(os, "get_blocking") and bool(os.get_blocking(sock.fileno()))


def set_kernel_timeouts(sock: socket.socket, timeout_s: float) -> None:
    """Make each send and receive raise BlockingIOError after `timeout_s`, but at least a millisecond."""
    timeval = struct.pack("@ll", *divmod(max(1000, int(timeout_s * 1_000_000)), 1_000_000))
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        sock.setsockopt(socket.SOL_SOCKET, option, timeval)


def reset_on_close(sock: socket.socket) -> None:
    """Make `close` free the port of a TCP socket immediately, without the state TIME_WAIT."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("@ii" if IS_UNIX else "@HH", 1, 0))


def has_interval_timers() -> bool:
    """Return whether a timer of this process sends signals repeatedly, as those of profilers do."""
    if sys.platform != "win32" and hasattr(signal, "getitimer"):
        timers = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
        return any(signal.getitimer(timer)[1] for timer in timers)
    return False


def wait_ready(descriptors: Sequence[int], timeout_s: float, *, writing: bool = False) -> bool:
    """Wait until a descriptor is readable, or writable. Returns False after the timeout.

    Unlike `select`, `poll` takes descriptors above 1023. Unlike `epoll`, it needs no free one.
    """
    timeout_s = max(0.0, timeout_s)
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        for descriptor in descriptors:
            poll.register(descriptor, select.POLLOUT if writing else select.POLLIN)
        return bool(poll.poll(timeout_s * 1000))
    return any(select.select([] if writing else descriptors, descriptors if writing else [], [], timeout_s))


def wakeup_pipe() -> tuple[int, int]:
    """Create a pipe whose ends never block. Returns the reading and the writing end."""
    ends = os.pipe()
    if sys.platform != "win32":
        for end in ends:
            os.set_blocking(end, False)
    return ends


def first_ephemeral_port() -> int:
    """Return the lowest port that the system may give to outgoing connections."""
    try:
        return int(_read_proc("sys/net/ipv4/ip_local_port_range").split()[0])
    except OSError, ValueError, IndexError:
        return 32_768


# Processes
#
# psutil finds and describes processes. On Linux, /proc adds two things: a start time that does not move with the wall
# clock, and links to the very files of a process, whose paths may mean other files here (containers, deleted files).

HAS_PROC = sys.platform == "linux"
_MADV_WIPEONFORK = 18
_PR_SET_CHILD_SUBREAPER = 36
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_IOPRIO_CALLS = {"x86_64": (251, 252), "aarch64": (30, 31), "riscv64": (30, 31)}
"""The numbers of `ioprio_set` and `ioprio_get`."""
_IOPRIO_WHO_PROCESS, _IOPRIO_CLASS_SHIFT, _IOPRIO_CLASS_BE, _IOPRIO_LEVEL = 1, 13, 2, 5


def _read_proc(name: str) -> str:
    with open(f"/proc/{name}", errors="replace") as file:
        return file.read()


def birth_of(pid: int) -> str | None:
    """Return a string that tells process `pid` from all others with that pid, or None if it does not run.

    On Linux it is `boot id/clock ticks since boot`: field 22 of /proc/PID/stat, see proc(5). The fields are counted
    from the end of the command name, which may contain any character. Raises OSError.
    """
    if HAS_PROC:
        try:
            fields = _read_proc(f"{pid}/stat").rpartition(")")[2].split()
            return None if fields[0] in "ZXx" else f"{_read_proc('sys/kernel/random/boot_id').strip()}/{fields[19]}"
        except FileNotFoundError, ProcessLookupError:
            return None
    try:
        process = psutil.Process(pid)
        return None if process.status() == psutil.STATUS_ZOMBIE else repr(process.create_time())
    except psutil.Error:
        return None


def works_in(pid: int, directory: str | os.PathLike[str]) -> bool:
    """Return whether this very directory is the working directory of a process. False if that cannot be read."""
    try:
        return os.path.samefile(f"/proc/{pid}/cwd" if HAS_PROC else psutil.Process(pid).cwd(), directory)
    except OSError, psutil.Error:
        return False


def has_open(pid: int, path: str | os.PathLike[str]) -> bool:
    """Return whether a process has this very file open. False if its open files cannot be read."""
    with suppress(OSError, psutil.Error):
        if HAS_PROC:
            files = [f"/proc/{pid}/fd/{number}" for number in os.listdir(f"/proc/{pid}/fd")]
        else:
            files = [file.path for file in psutil.Process(pid).open_files()]
        for file in files:
            with suppress(OSError):  # it was closed in the meantime
                if os.path.samefile(file, path):
                    return True
    return False


def memory_of(process: psutil.Process) -> int:
    """Return the memory of a process in bytes. On Linux, shared pages count only in part. Raises psutil.Error."""
    if sys.platform == "linux" and HAS_PROC:
        return int(process.memory_full_info().pss)
    return int(process.memory_info().rss)


def pin_to_cores(cores: Sequence[int]) -> None:
    """Run this process only on these cores. Does nothing on systems other than Linux."""
    if sys.platform == "linux":
        os.sched_setaffinity(0, cores)


def core_use(pid: int) -> tuple[float, bool]:
    """Return the CPU seconds of a process, and whether one of its threads has or awaits a core. Raises OSError."""
    if not HAS_PROC:
        raise _unsupported("/proc")
    threads = [_read_proc(f"{pid}/task/{each}/stat").rpartition(")")[2].split() for each in _threads_of(pid)]
    ticks = sum(int(fields[11]) + int(fields[12]) for fields in threads)
    return ticks / os.sysconf("SC_CLK_TCK"), any(fields[0] == "R" for fields in threads)


def enter_idle_policy(pid: int) -> None:
    """Give a new child only idle cores. It keeps its turn at the disk, which that policy would also take away.

    Raises OSError, also if this process has a special policy itself.
    """
    if sys.platform == "linux" and sys.maxsize > 1 << 32 and os.uname().machine in _IOPRIO_CALLS:
        if os.sched_getscheduler(pid) != os.SCHED_OTHER:
            raise _unsupported("policy below that of this process")
        set_priority, get_priority = _IOPRIO_CALLS[os.uname().machine]
        if not _system_call(get_priority, _IOPRIO_WHO_PROCESS, pid) >> _IOPRIO_CLASS_SHIFT:
            priority = _IOPRIO_CLASS_BE << _IOPRIO_CLASS_SHIFT | _IOPRIO_LEVEL
            _system_call(set_priority, _IOPRIO_WHO_PROCESS, pid, priority)
        os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
    else:
        raise _unsupported("SCHED_IDLE")


def leave_idle_policy(pid: int) -> bool:
    """Undo `enter_idle_policy`. Returns False if that fails: it needs CAP_SYS_NICE, or a raised RLIMIT_NICE."""
    if sys.platform == "linux":
        try:
            for thread in _threads_of(pid):
                os.sched_setscheduler(thread, os.SCHED_OTHER, os.sched_param(0))
        except OSError:
            return False
    return True


def _threads_of(pid: int) -> list[int]:
    return list(map(int, os.listdir(f"/proc/{pid}/task")))


def open_pidfd(pid: int) -> int | None:
    """Open a pidfd; None if the system or the sandbox does not support it. Raises OSError."""
    if sys.platform == "linux":
        try:
            return _system_call(_PIDFD_OPEN, pid, 0)
        except OSError as error:
            if error.errno not in (errno.ENOSYS, errno.EPERM):
                raise
    return None


def signal_pidfd(descriptor: int, number: int) -> None:
    """Send a signal through a descriptor from `open_pidfd`. Raises OSError."""
    _system_call(_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def _system_call(number: int, *arguments: int) -> int:
    """Call Linux directly: a Python that was built against old headers, such as conda-forge's, lacks newer calls."""
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (number, *arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def ended_child() -> int | None:
    """Return the pid of an ended child, without reaping it. Always None where processes inherit no orphans."""
    if sys.platform == "linux" and hasattr(os, "waitid"):
        with suppress(ChildProcessError):
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return None if ended is None else ended.si_pid
    return None


def inherit_orphans(*, enabled: bool) -> bool:
    """Make descendants whose parent ends children of this process. Returns False if the system cannot do that."""
    if not HAS_PROC:
        return False
    return bool(ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (enabled, 0, 0, 0))) == 0)


_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
"""Parameter numbers of glibc's `mallopt`."""


def set_malloc_thresholds(*, mmap_bytes: int, trim_bytes: int) -> None:
    """Keep freed buffers smaller than `mmap_bytes`, and up to `trim_bytes` of free memory at the end of the heap."""
    _tune_malloc(_M_MMAP_THRESHOLD, mmap_bytes)
    _tune_malloc(_M_TRIM_THRESHOLD, trim_bytes)


def return_freed_memory(buffer_bytes: int) -> None:
    """Return freed buffers of this size or more to the system at once, here and in the processes started from now on.

    That costs page faults, but each process could otherwise keep 64 MiB that it does not use.
    """
    set_malloc_thresholds(mmap_bytes=buffer_bytes, trim_bytes=2 * buffer_bytes)
    os.environ.setdefault("MALLOC_MMAP_THRESHOLD_", str(buffer_bytes))
    os.environ.setdefault("MALLOC_TRIM_THRESHOLD_", str(2 * buffer_bytes))
    share_heaps_among_threads()


def share_heaps_among_threads() -> None:
    """Make threads share one heap, unless the environment sets the number. Call it before the first thread starts.

    glibc would give each thread a heap, which keeps its freed memory: up to twice the largest buffer so far.
    """
    if "MALLOC_ARENA_MAX" not in os.environ and "arena_max" not in os.getenv("GLIBC_TUNABLES", ""):
        _tune_malloc(_M_ARENA_MAX, 1)


def _tune_malloc(parameter: int, value: int) -> None:
    """Call `mallopt`, where that is possible. Programs work without it."""
    if sys.platform != "linux":
        return
    with suppress(ImportError, OSError, AttributeError):  # a Python without ctypes, a static one, or another C library
        ctypes.CDLL(None).mallopt(parameter, value)


def memory_wiped_on_fork() -> mmap.mmap | None:
    """Return a page that the kernel fills with zeros in each forked child, or None if it cannot do that."""
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            try:
                page.madvise(-1)  # some emulators accept any advice, and ignore it
            except OSError:
                page.madvise(_MADV_WIPEONFORK)
                return page
    return None
