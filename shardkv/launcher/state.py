"""The launcher's files in the data directory of a cluster. `status`, `logs`, `down` and later starts read them.

    DIR/run/launcher.lock    locked while a launcher runs (data_directory.py)
    DIR/run/cluster.json     shape and ports of the cluster, written by the first start and kept by later ones
    DIR/run/processes.json   the processes as the launcher last saw them, and the options of its start
    DIR/run/config.toml      a configuration from standard input, for nodes and routers
    DIR/run/replace          asks the launcher to replace itself (in_place.py)
    DIR/run/secret           shared secret that authorizes administration commands from other machines
    DIR/run/<process>.sock   Unix socket of each process, if the path is short enough (sockets.py)
    DIR/run/released/<name>  marks a process that systemd runs now (handover.py)
    DIR/run/adopted.json     processes.json as it was before that, in case the adoption is undone
    DIR/meta  DIR/node-<n>   data of the processes
    DIR/logs/<process>.log   their logs

Invariant: both JSON files are replaced atomically. The pids in them are not trusted: processes.py identifies the
processes of the cluster, so an outdated or copied file does no harm.
"""

import errno
import os
from itertools import pairwise
from pathlib import Path

import msgspec

from shardkv.base.data_directory import (
    LAUNCHER_LOCK,
    close_to_others,
    decode_state,
    make_directory,
    write_private,
)
from shardkv.base.git_ignore import ignore_in_git
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.version import is_supported

FORMAT = 1
FORMAT_ADOPTED = 2
"""The format of `cluster.json`, once `host up --adopt` has begun. No launcher starts then."""


class ClusterPaths:
    """The paths in the data directory of a cluster."""

    def __init__(self, directory: str | Path) -> None:
        try:
            self.directory = Path(directory).resolve()
        except FileNotFoundError as error:
            message = f"Cannot find {directory}: the working directory was deleted."
            raise StorageError(message, hint="Change to another directory.") from error
        self.run = self.directory / "run"
        self.lock = self.directory / LAUNCHER_LOCK
        self.cluster_file = self.run / "cluster.json"
        self.processes_file = self.run / "processes.json"
        self.config_file = self.run / "config.toml"
        self.replacement_request = self.run / "replace"
        self.secret = self.run / "secret"
        self.released = self.run / "released"
        self.adopted_processes = self.run / "adopted.json"
        self.logs = self.directory / "logs"

    def create_directories(self) -> None:
        """Create the directories that the launcher writes to. Raises StorageError."""
        try:
            make_directory(self.directory)
            for directory in (self.run, self.logs):
                make_directory(directory)
                close_to_others(directory)
            writable = os.access(self.run, os.W_OK | os.X_OK) and os.access(self.logs, os.W_OK | os.X_OK)
            reason = None if writable else os.strerror(errno.EACCES)
        except OSError as error:
            reason = error.strerror
        if reason:
            raise StorageError(
                f"{self.directory} cannot be used as a data directory: {reason.lower()}.",
                hint="Pass a writable directory with --data-dir.",
            )
        # Each part also covers itself, since the data directory may hold other files.
        ignore_in_git(self.directory, ("run", "logs", "tls", "meta", "meta.before-*", "node-[0-9]*"))
        ignore_in_git(self.run, ("*.json", "*.new", "*.sock", "launcher.lock", "config.toml", "secret*"))
        ignore_in_git(self.logs, ("*.log", "*.log.*"))

    def from_inside(self, path: Path) -> str:
        """Return `path` relative to the data directory, which is the working directory of all processes.

        So the length and characters of its path do not matter to them.
        """
        return str(path.relative_to(self.directory))

    def data_of(self, process: str) -> Path:
        return self.directory / process

    def log_of(self, process: str) -> Path:
        return self.logs / f"{process}.log"


class ClusterFile(msgspec.Struct, frozen=True, kw_only=True):
    """`cluster.json`. The metadata store decides about the shape; the launcher needs this copy to start the store."""

    format: int = FORMAT
    nodes: int
    partition: str
    shards: int
    split_at: list[str]
    port: int
    meta_port: int = 0
    """Unused. The files of 0.1.0 have the TCP port of the metadata process here."""
    sockets: str = ""
    """Folder of the Unix sockets."""
    replicas: int = 1
    secure: bool = False
    """Whether it last ran with --secure. Forgetting that option must not open the cluster."""


class ProcessRecord(msgspec.Struct, kw_only=True):
    """One process of the cluster. `state`: starting, running, restarting, crash loop, failed or stopped."""

    name: str
    role: str
    command: list[str]
    pid: int
    birth: str
    """When it was started, as returned by `birth_of`."""
    state: str
    address: str = ""
    """The last known address of the process."""
    restarts: int = 0
    problem: str = ""
    """Why it last ended, with the last line of its log."""


FLAGS = {
    "cluster.bind": "--bind",
    "cluster.port": "--port",
    "cluster.routers": "--routers",
    "cluster.secure": "--secure",
    "cluster.insecure": "--insecure",
    "cluster.web": "--web",
    "cluster.web_port": "--web-port",
    "engine.memtable_bytes_max": "--memtable-bytes",
    "engine.durability": "--durability",
    "router.lua": "--lua",
}
"""The options of `cluster up` that the commands of its processes depend on. Others, such as --read-leases, are not
repeated: that would undo what was changed since."""


class StartOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What another launcher needs to adopt the processes as they are."""

    config_file: str | None = None
    options: dict[str, str | int | bool] = {}
    """The keys of the configuration that the commands of the processes depend on, wherever they were set."""
    limits: dict[str, tuple[int, int]] = {}
    """The launcher's soft and hard resource limits."""
    passed: dict[str, str | int | bool] | None = None
    """The options that came from a command line instead of the file. None in files of 0.10.0 and older."""


class ProcessesFile(msgspec.Struct, kw_only=True):
    """`processes.json`. `read_state` completes the files of older launchers."""

    format: int = FORMAT
    bind: str
    processes: list[ProcessRecord]
    removed: list[str] = []
    """Nodes that were removed from the cluster, and are not started again."""
    web_port: int | None = None
    launcher_version: str = "0.1.0"
    """0.1.0 does not record it."""
    launcher_pid: int = 0
    """The launcher that has written this file; 0 in files before 0.9.0."""
    start: StartOptions = StartOptions()
    python: str = ""
    """The interpreter with which the launcher starts processes. Those that it has adopted may have another."""
    python_path: str | None = None
    """The PYTHONPATH that it gives them. None in files of 0.10.0 and older."""

    @property
    def is_supported(self) -> bool:
        """Whether the launcher that has written this file can be upgraded while its cluster serves."""
        return is_supported(self.launcher_version)


def _migrate_processes(file: ProcessesFile) -> None:
    """Take from the commands what a file lacks: `start` before 0.10.0, and `python` in 0.10.0 too."""
    commands = [record.command for record in file.processes if record.role in ("node", "router")]
    if commands and not file.python:
        file.python = commands[0][0]
    if file.start.options:  # a launcher that records them always has the port
        return
    words = [word for command in commands for word in command]
    values = dict(pairwise(words))
    options: dict[str, str | int | bool] = {"cluster.bind": file.bind}
    if "--port" in values:
        options["cluster.port"] = int(values["--port"])
    if routers := sum(record.role == "router" for record in file.processes):
        options["cluster.routers"] = routers
    if file.web_port:
        options |= {"cluster.web": True, "cluster.web_port": file.web_port}
    options |= {key: True for key in ("cluster.secure", "cluster.insecure", "router.lua") if FLAGS[key] in words}
    for key in ("engine.memtable_bytes_max", "engine.durability"):
        if (text := values.get(FLAGS[key])) is not None:
            options[key] = int(text) if text.isdigit() else text
    file.start = StartOptions(config_file=values.get("--config"), options=options)


def is_adopted(cluster_file: Path) -> bool:
    try:
        return msgspec.json.decode(cluster_file.read_bytes(), type=ClusterFile).format == FORMAT_ADOPTED
    except OSError, ValueError:
        return False


def read_state[State: ("ClusterFile", "ProcessesFile")](path: Path, kind: type[State]) -> State | None:
    """Read a state file. Returns None if it does not exist. Raises UnsupportedFormat or StorageError."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"Cannot read {path}: {error.strerror}.") from error
    if kind is ClusterFile and is_adopted(path):
        raise UnsupportedFormat(
            f"The cluster in {path.parents[1]} was adopted by `host up`, and runs under systemd.",
            hint="If that is unfinished, `shardkv host uninstall` gives it back, or names the way forward. For a new "
            "cluster, choose another --data-dir.",
        )
    hint = "Restore it from a backup, or move it away; it will be recreated."
    # `cluster down` of 0.10.0 stores a null as the `start` of an older launcher.
    state = decode_state(data, path, kind, format_max=FORMAT, hint=hint, absent_if_null=("start",))
    if isinstance(state, ProcessesFile):
        _migrate_processes(state)
    return state


def write_state(path: Path, state: ClusterFile | ProcessesFile) -> None:
    """Replace a state file atomically and durably. Raises StorageError."""
    write_private(path, msgspec.json.format(msgspec.json.encode(state)) + b"\n")


def as_text(path: str) -> str:
    """Return a path or argument as valid UTF-8 that can be stored and printed. Other bytes are escaped as `\\xe9`."""
    return os.fsencode(path).decode(errors="backslashreplace")
