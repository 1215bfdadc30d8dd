"""Startup of the node, router and metadata programs: exit codes, listening addresses, and errors.

Invariant: a program that cannot start writes the reason as one sentence to standard error, which logs.py redirects to
its log file, if any. Its exit code tells a supervisor whether a restart could help.
"""

import errno
import os
import socket
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple
lazy import asyncio
lazy import logging

import msgspec

from shardkv.base.data_directory import PRIVATE_UMASK
from shardkv.base.sizing import open_tables
from shardkv.base.system import raise_open_files_limit
from shardkv.errors import (
    ClusterMismatch,
    ConfigError,
    DiskFull,
    InvalidArgument,
    LaunchError,
    RequestError,
    ShardKVError,
    StorageError,
    StorePoisoned,
    VersionMismatch,
)
from shardkv.limits import Limits, reserved_connections
from shardkv.transport.address import format_address, is_loopback, is_socket, parse_address, problem_of
lazy from shardkv.base.secret_file import SecretFile
lazy from shardkv.transport.serving.server import Server
lazy from shardkv.transport.tls import Tls

EXIT_OK = 0
EXIT_FAILED = 1
"""The program failed; a restart may help."""
EXIT_USAGE = 2
"""Invalid arguments or configuration."""
EXIT_NOT_STARTABLE = 4
"""A restart cannot help: the directory is locked, damaged, too new, an old copy, or belongs to another cluster."""
PASSING_ERRORS = ("EIO", "ENFILE", "EMFILE", "ENOMEM", "ENOSPC", "EDQUOT", "EAGAIN", "ENOLCK", "ESTALE", "ETIMEDOUT")

OPEN_FILES_MIN = 128
OPEN_FILES_ENOUGH = 4096
OPEN_FILES_KEPT = 64
"""Files reserved for everything but connections and tables: logs, pipes, channels, and files being written."""

ADDRESS_CHECK_S = 0.3
"""Interval at which a program checks whether its machine has the address that it listens on."""

HANDOVER_VARIABLE = "SHARDKV_NODE_HANDOVER_SECONDS"
"""How long a stopping node may try to hand over its shards."""
HANDOVER_S = 3.0
"""The default time for handovers at a stop, for a supervisor that may kill the node after ten seconds."""


class ServerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of every program, from its command line and the configuration."""

    name: str
    bind: str
    port: int
    advertise: str | None = None
    socket: str | None = None
    """Listen on this Unix socket for the other processes. Only a router then also opens its port."""
    secret: "bytes | SecretFile | None" = None  # noqa: UP037
    """Secret of the cluster, for connections between machines."""
    tls: "Tls | None" = None  # noqa: UP037
    requires_users: bool = False
    allows_anonymous: bool = True
    serves_all_accounts: bool = False
    old_socket: str | None = None
    """A Unix socket beside the port, which a node or router has kept in an adoption."""
    zone: str = ""
    limits: Limits
    reserved_connections: int | None = None
    """Connections beyond the limit, for the cluster's own processes. None: open files do not restrict them."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.name!r}>"  # without the secret


def _may_pass(error: BaseException | None) -> bool:
    """Return whether an error was caused by a state of the system that may be over at the next start."""
    while error is not None:
        if isinstance(error, OSError) and errno.errorcode.get(error.errno or 0) in PASSING_ERRORS:
            return True
        if getattr(error, "sqlite_errorname", "").startswith(("SQLITE_IOERR", "SQLITE_NOMEM", "SQLITE_BUSY")):
            return True
        error = error.__cause__
    return False


def exit_code_of(error: ShardKVError) -> int:
    """Return the exit code of a program that fails with `error`."""
    if _may_pass(error):
        return EXIT_FAILED
    if isinstance(error, ConfigError | RequestError):
        return EXIT_USAGE
    if isinstance(error, StorePoisoned | DiskFull):
        return EXIT_FAILED
    if isinstance(error, StorageError | ClusterMismatch | VersionMismatch):
        return EXIT_NOT_STARTABLE
    return EXIT_FAILED


def check_bind(host: str, *, insecure: bool) -> None:
    """Raise InvalidArgument if other machines could connect and `insecure` is false."""
    if not insecure and not is_loopback(host):
        raise InvalidArgument(
            f"Binding {host} lets other machines read and write everything: TLS and users are not both required.",
            hint="Use `cluster up --secure` (docs/security.md), or pass --insecure if you trust the network.",
        )


def advertised(bind: str, port: int, advertise: str | None) -> str:
    """Return the address that other processes should use.

    `advertise`: HOST, or HOST:PORT if another port is forwarded to this one. Default: `bind`. Raises InvalidArgument if
    `advertise` is missing and `bind` means all addresses, or if it is invalid.
    """
    if advertise is None and bind in ("0.0.0.0", "::", ""):
        raise InvalidArgument(
            f"Other processes cannot connect to {bind or 'an empty address'}.",
            hint="Pass --advertise with the address they should use.",
        )
    if advertise is not None and (advertise.startswith("[") or advertise.count(":") == 1):
        return format_address(*parse_address(advertise))
    return format_address(advertise or bind, port)


def handover_seconds() -> float:
    """Return the value of HANDOVER_VARIABLE. Raises ConfigError."""
    text = os.environ.get(HANDOVER_VARIABLE)
    if text and not text.isdecimal():
        raise ConfigError(
            [f"{HANDOVER_VARIABLE} = {text!r}: expected an integer, such as 45."], where="the environment"
        )
    return float(text or HANDOVER_S)


def open_files_max() -> int:
    """Return the maximum number of open files. Raises LaunchError if it is too low."""
    files_max = raise_open_files_limit()
    if files_max < OPEN_FILES_MIN:
        raise LaunchError(
            f"This process may open {files_max} files, but shardkv needs {OPEN_FILES_MIN}.",
            hint=f"Raise the limit: `ulimit -n {OPEN_FILES_ENOUGH}`, or LimitNOFILE={OPEN_FILES_ENOUGH} with systemd.",
        )
    return files_max


class FileShares(NamedTuple):
    limits: Limits
    tables: int
    reserved_connections: int


def share_open_files(limits: Limits, tables: int = 0, *, growing: bool = False) -> FileShares:
    """Divide the open files among connections and `tables`, and reduce both if necessary.

    `growing`: tables also get the files that connections leave. Raises LaunchError if the limit is too low.
    """
    available = open_files_max() - OPEN_FILES_KEPT
    tables = min(tables, available // 2)
    connections = min(limits.connections_max, available - tables)
    unused = available - tables - connections
    # The reserve never costs a client its place: a closed table only makes a read slower. A process without tables
    # writes none either, so it can spare some of the files that are kept for that.
    spare = (tables or OPEN_FILES_KEPT) // 4
    reserved = min(reserved_connections(connections), unused + spare)
    tables = min(tables, max(0, available - connections - reserved))
    if growing:
        tables = open_tables(tables, unused - reserved)
    return FileShares(replace(limits, connections_max=connections), tables, reserved)


async def listen_inside(server: Server, bind: str, port: int, advertise: str | None, path: str | None) -> str:
    """Start listening for the other processes of the cluster, and return the address they use.

    With the `path` of a Unix socket, no port is opened. Raises ShardKVError.
    """
    if path is not None:
        await listen_on_socket(server, path)
        return format_address(path, 0)
    return advertised(bind, await listen_on_port(server, bind, port), advertise)


async def listen_on_port(server: Server, host: str, port: int, *, reuse_port: bool = False) -> int:
    """`Server.listen`, once this machine has the address: at boot it may come later than its programs.

    Raises ShardKVError.
    """
    waiting = False
    while True:
        try:
            return await server.listen(host, port, reuse_port=reuse_port)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL and not isinstance(error, socket.gaierror):
                raise port_problem(error, host, port) from error
            if not waiting:
                logging.getLogger(__name__).warning(
                    "address_unavailable host=%s reason=%r next='wait for it'", host, problem_of(error)
                )
                waiting = True
        await asyncio.sleep(ADDRESS_CHECK_S)


async def listen_on_socket(server: Server, path: str) -> None:
    """Call `Server.listen_on_socket`, and convert its errors. Raises ShardKVError."""
    try:
        await server.listen_on_socket(path)
    except OSError as error:
        raise port_problem(error, path, 0) from error


def port_problem(error: OSError, host: str, port: int) -> ShardKVError:
    """Return the error for an address that cannot be listened on."""
    address_text = format_address(host, port)
    if error.errno == errno.EADDRINUSE and not is_socket(host):
        return ShardKVError(
            f"Port {port} on {host} is taken by another program.", hint="Choose another port with --port."
        )
    return ShardKVError(f"Cannot listen on {address_text}: {problem_of(error)}.")


def guarded(start: Callable[[], int]) -> int:
    """Run `start` and return its result, or print its ShardKVError and return the exit code for that.

    New files of this process are private to its user.
    """
    os.umask(PRIVATE_UMASK)
    try:
        return start()
    except ShardKVError as error:
        print(f"Error: {error}", file=sys.stderr, flush=True)
        return exit_code_of(error)
