"""Processes under test, forked from one that has imported their programs: a start costs a tenth of the CPU.

While `FORKS.enabled`, `subprocess.Popen` starts `python [-P] -m PROGRAM` in this way, and so do the launchers and nodes
that it has started. A forked process is a child of its caller, with its own command line, environment, directory,
session, limits, signals and streams. It skips the imports and the interpreter's teardown; a test of those is
marked `new_interpreters`. Any start that a fork cannot imitate gets a new interpreter too.

    python -P -m tests.worlds.forked      serves the requests that arrive on its standard input, a socket
"""

import atexit
import ctypes
import gc
import importlib
import inspect
import io
import os
import pickle
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

PROGRAMS = ("shardkv", "shardkv_node", "shardkv_router", "shardkv_node.engine.compaction.worker")
TEST_PROGRAMS = ("tests.worlds.", "tests.node.engine.")
"""Prefixes."""
PRELOADED = (
    "shardkv.admin.admin",
    "shardkv.cli.admin.admin_commands",
    "shardkv.cli.admin.cluster",
    "shardkv.cli.data.importing.command",
    "shardkv.cli.data.key_commands",
    "shardkv.cli.main",
    "shardkv.cli.admin.meta",
    "shardkv.client.blocking.client",
    "shardkv.launcher.readiness",
    "shardkv.launcher.up",
    "shardkv.locks.lock",
    "shardkv.queues.blocking.queue",
    "shardkv.client.blocking.table_client",
    "shardkv.servers.logs",
    "shardkv.servers.metadata.service",
    "shardkv.servers.server_command",
    "shardkv_node.process",
    "shardkv_node.offline.store_command",
    "shardkv_router.process",
    "tomllib",
    "uvloop",
)
READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "MALLOC_", "TZ", "SHARDKV_PURE_PYTHON")
"""Prefixes of the environment variables that take effect before a fork."""
ONLY_WITH_EXEC = ("executable", "preexec_fn", "pass_fds", "shell", "gid", "gids", "uid")
PIPE_ENDS = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS)
HANDLERS = {signal.SIGINT: signal.default_int_handler, signal.SIGHUP: signal.SIG_DFL, signal.SIGTERM: signal.SIG_DFL}
"""What a new interpreter has, unless its caller ignores the signal."""
REQUEST_BYTES_MAX = 1 << 20
PR_SET_MM, PR_SET_MM_MAP, PR_SET_CHILD_SUBREAPER = 35, 14, 36
"""See prctl(2). Orphans become children of a subreaper."""
FIELDS = ((26, 27), (45, 46, 47), (28,), (50, 51))
"""Where /proc/PID/stat has the addresses of the code, the data and heap, the stack, and the environment."""

_libc = ctypes.CDLL(None)
_execute_child = subprocess.Popen._execute_child
_SIGNATURE = inspect.signature(_execute_child)


class Request(NamedTuple):
    """It travels with five descriptors: the standard streams, the directory, and a pipe for the pid."""

    command: list[str]
    environment: dict[str, str]
    new_session: bool
    umask: int
    limits: list[tuple[int, int]]
    ignored: list[int]

    @property
    def argv(self) -> list[str]:
        return self.command[self.command.index("-m") + 1 :]


class Forks:
    """The caller's side. Its server is started when it is first needed, and ends when the caller does."""

    def __init__(self) -> None:
        self.enabled = False
        self.own(None)
        self.adopt_environment()

    def adopt_environment(self) -> None:
        """Give the server, which has not started yet, the current environment variables."""
        self._fixed = _fixed(os.environ)
        self._environment = dict(os.environ)

    def own(self, channel: socket.socket | None) -> None:
        """Only this process can use the server, not its forks: it must be an ancestor to adopt what is started."""
        self._owner, self._channel, self._lock = os.getpid(), channel, threading.Lock()

    def start(self, given: dict[str, Any]) -> int:
        """Return the pid of a process with the arguments of `Popen._execute_child`; 0 if it needs a new interpreter."""
        if not self.enabled or self._owner != os.getpid() or any(given[name] for name in ONLY_WITH_EXEC):
            return 0
        if not isinstance(given["args"], list | tuple) or given["process_group"] != -1 or given["umask"] != -1:
            return 0
        command = [os.fsdecode(word) for word in given["args"]]
        variables = os.environ if given["env"] is None else given["env"]
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        if not _is_program(command) or _fixed(environment) != self._fixed:
            return 0
        umask = int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)
        limits = [resource.getrlimit(limit) for limit in LIMITS]
        ignored = [number for number in HANDLERS if signal.getsignal(number) == signal.SIG_IGN]
        request = Request(command, environment, given["start_new_session"], umask, limits, ignored)
        ends = (given[name] for name in ("p2cread", "c2pwrite", "errwrite"))
        streams = [number if end == -1 else end for number, end in enumerate(ends)]
        with self._lock, suppress(OSError):
            return self._fork(request, streams, given["cwd"] or ".")
        return 0

    def _fork(self, request: Request, streams: list[int], directory: str | Path) -> int:
        channel = self._channel = self._channel or self._start_server()
        folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        reading, writing = os.pipe()
        with open(reading, "rb") as reply:
            _prctl(PR_SET_CHILD_SUBREAPER, 1)
            try:
                try:
                    socket.send_fds(channel, [pickle.dumps(tuple(request))], [*streams, folder, writing])
                finally:
                    os.close(folder)
                    os.close(writing)
                return int.from_bytes(reply.read(8))
            finally:
                _prctl(PR_SET_CHILD_SUBREAPER, 0)

    def _start_server(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command = [sys.executable, "-P", "-m", __name__]
        with theirs:
            server = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, cwd="/", env=self._environment)
        atexit.register(server.wait)
        atexit.register(server.kill)
        atexit.register(ours.close)
        return ours


def _fixed(environment: Mapping[str, str]) -> object:
    """What a fork has from its server, and not from its caller: some variables, the user and the network."""
    variables = {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}
    return variables, os.geteuid(), os.path.realpath("/proc/thread-self/ns/net").rpartition("/")[2]


def _is_program(command: list[str]) -> bool:
    words = [word for word in command[:4] if word != "-P"]
    if words[:2] != [sys.executable, "-m"] or len(words) < 3 or words[2] == __name__:
        return False
    return words[2] in PROGRAMS or words[2].startswith(TEST_PROGRAMS)


def _prctl(*arguments: int) -> int:
    return _libc.prctl(*map(ctypes.c_ulong, (*arguments, 0, 0, 0)[:5]))


def _fork_or_execute(self: subprocess.Popen[Any], *arguments: Any) -> None:
    given = _SIGNATURE.bind(self, *arguments).arguments
    if pid := FORKS.start(given):
        self.pid, self._child_created = pid, True
        self._close_pipe_fds(*(given[name] for name in PIPE_ENDS))
    else:
        _execute_child(self, *arguments)


FORKS = Forks()
if sys.platform == "linux":
    subprocess.Popen._execute_child = _fork_or_execute


@contextmanager
def forking() -> Iterator[None]:
    """Use forks in any test."""
    before, FORKS.enabled = FORKS.enabled, True
    try:
        yield
    finally:
        FORKS.enabled = before


def start_module(
    module: str, arguments: Sequence[str], *, output: Path, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Start `python -P -m module arguments`, as a fork in any test; what it prints is appended to `output`.

    It leads a session, as under a launcher. Linux may share the cores by sessions, and would starve a cluster in one.
    """
    command = [sys.executable, "-P", "-m", module, *arguments]
    with forking(), output.open("ab") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        return subprocess.Popen(command, env=environment, start_new_session=True, **streams)


# The server's process


def _serve(channel: socket.socket) -> tuple[Request, list[int]]:
    """Fork for every request. Returns in the forked processes only, once their caller has adopted them."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 5)
        if not message:
            os._exit(0)
        if (between := os.fork()) == 0:
            between = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == between:
                time.sleep(0.001)
            channel.close()
            return Request(*pickle.loads(message)), descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(between, 0)


def _serve_descendants(channel: socket.socket) -> tuple[Request, list[int]]:
    """`_serve`; a process that may start others first forks a server of its own."""
    while True:
        request, descriptors = _serve(channel)
        if request.new_session:
            os.setsid()
            if os.sched_getscheduler(0) == os.SCHED_IDLE:  # in the search; a new session has a normal share
                importlib.import_module("tests.worlds.cpu").become_idle()
        module, *arguments = request.argv
        FORKS.enabled = module == "shardkv_node" or module.startswith(TEST_PROGRAMS) or "up" in arguments
        if not FORKS.enabled:
            return request, descriptors
        ours, channel = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            channel.close()
            FORKS.own(ours)
            return request, descriptors
        for descriptor in (ours.detach(), *descriptors):
            os.close(descriptor)


def _show_command(command: list[str]) -> bool:
    """Have /proc show this command line, by which launchers recognize their processes. False: the kernel cannot."""
    line = b"".join(os.fsencode(word) + b"\0" for word in command)
    _libc.malloc.restype = _libc.sbrk.restype = ctypes.c_void_p
    start = ctypes.memmove(_libc.malloc(len(line)), line, len(line))
    field = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))  # see proc(5)
    code, data_and_heap, stack, environment = ([int(field[at]) for at in part] for part in FIELDS)
    no_vector, same_file = 0, 0xFFFF_FFFF << 32
    words = [*code, *data_and_heap, _libc.sbrk(ctypes.c_long(0)), *stack, start, start + len(line), *environment]
    layout = (ctypes.c_uint64 * 13)(*words, no_vector, same_file)  # struct prctl_mm_map
    return _prctl(PR_SET_MM, PR_SET_MM_MAP, ctypes.addressof(layout), ctypes.sizeof(layout)) == 0


def _become(request: Request, descriptors: list[int]) -> None:
    """Take on what the request describes, and tell the caller."""
    *streams, folder, reply = descriptors
    _show_command(request.command)
    os.environ.clear()
    os.environ.update(request.environment)
    os.fchdir(folder)
    os.umask(request.umask)
    for limit, values in zip(LIMITS, request.limits, strict=True):
        resource.setrlimit(limit, values)
    for number, handler in HANDLERS.items():
        signal.signal(number, signal.SIG_IGN if number in request.ignored else handler)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(streams[number], number)
        old = getattr(sys, name)
        file = open(number, old.mode + "b", buffering=0 if number and old.write_through else -1, closefd=False)  # noqa: SIM115
        file_name, by_line = f"<{name}>", number == 2 or file.isatty()
        getattr(file, "raw", file).name = file_name
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, old.write_through)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    sys.argv, sys.orig_argv = request.argv, request.command
    os.write(reply, os.getpid().to_bytes(8))
    for descriptor in descriptors:
        os.close(descriptor)


def _run(module: str) -> NoReturn:
    """Run a program, and end as the interpreter does, but without freeing every object."""
    code = 0
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if not isinstance(end.code, int | None):
            raise
        code = end.code or 0
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    if not _show_command(sys.orig_argv):
        sys.exit(0)  # its callers start new interpreters
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    requests = socket.socket(fileno=os.dup(0))
    os.dup2(1, 0)
    _become(*_serve_descendants(requests))
    _run(sys.argv[0])
