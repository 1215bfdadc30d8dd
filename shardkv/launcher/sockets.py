"""The sockets of a launched cluster: the folder of the Unix sockets of its processes, and the TCP port of its routers.

The folder is `run` in the data directory. If that path is too long for a socket, or its file system has no sockets, it
is a separate folder under the temporary directory. `cluster.json` names it, so that other commands find it.

Invariant: the folder belongs to the owner of the cluster, and no other user can enter it.
"""

import errno
import itertools
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
lazy import tempfile

from xxhash import xxh3_128_hexdigest

from shardkv.base.data_directory import close_to_others, make_directory
from shardkv.base.names import NAME_BYTES_MAX
from shardkv.base.paths import SOCKET_FOLDER_PREFIX, socket_folder_name
from shardkv.base.system import first_ephemeral_port
from shardkv.errors import LaunchError
from shardkv.launcher.state import ClusterPaths
from shardkv.transport.address import listening_socket, remove_socket, resolvable

SUFFIX = ".sock"
_PROBE = "p" * NAME_BYTES_MAX


def socket_folder(layout: ClusterPaths, known: str = "") -> Path:
    """Return the folder for the sockets of the cluster in `layout`, and create it if necessary. Raises LaunchError.

    `known`: the folder of the last start.
    """
    ours = known == str(layout.run) or _is_fallback(known, layout)  # else this directory is a copy of another one
    with suppress(OSError):
        if ours and close_to_others(Path(known)):
            return Path(known)  # running processes use it, and it needs no check that writes to the disk
    for folder in _candidates(layout):
        problem = _problem(folder)
        if not problem:
            return folder
    raise LaunchError(
        f"No usable folder for the Unix sockets of this cluster: {problem}",
        hint="Choose a shorter --data-dir, or set TMPDIR to a temporary directory that belongs to you.",
    )


def _candidates(layout: ClusterPaths) -> Iterator[Path]:
    """Generate the folders to try, best first."""
    yield layout.run
    name = socket_folder_name(layout.directory)
    yield Path(tempfile.gettempdir(), name)
    yield Path("/tmp", name)


def socket_of(folder: str | Path, process: str) -> str:
    """Return the path of the socket of a process."""
    if len(process.encode()) > NAME_BYTES_MAX:
        process = f"@{xxh3_128_hexdigest(process.encode())}"
    return os.path.join(folder, f"{process}{SUFFIX}")


def restore_folder(layout: ClusterPaths, folder: str) -> None:
    """Create the folder outside of the data directory again if it was deleted. The processes restore their sockets."""
    if not os.path.lexists(folder) and _is_fallback(folder, layout):
        with suppress(OSError):
            make_directory(Path(folder))


def remove_folder(layout: ClusterPaths, folder: str) -> None:
    """Remove the socket folder if it is outside of the data directory. Call this once all processes have ended.

    A folder that belongs to another data directory, of which this one is a copy, is not removed.
    """
    if _is_fallback(folder, layout):
        with suppress(OSError):
            for entry in os.listdir(folder):
                remove_socket(os.path.join(folder, entry))
            os.rmdir(folder)


def _is_fallback(folder: str, layout: ClusterPaths) -> bool:
    """Return whether `folder` is the one outside of the data directory that belongs to `layout`."""
    name = os.path.basename(folder)
    return name.startswith(SOCKET_FOLDER_PREFIX) and name == socket_folder_name(layout.directory)


def _problem(folder: Path) -> str:
    """Return why sockets cannot be created in `folder`, or an empty string."""
    path = socket_of(folder, _PROBE)
    try:
        path.encode()
        if "," in path:  # a comma separates the addresses of a list
            return f"{folder} has a comma in its name."
        make_directory(folder)
        if not close_to_others(folder):
            return f"{folder} is open to other users."
        listening_socket(path).close()
        remove_socket(path)
    except UnicodeEncodeError:
        return f"{os.fsencode(folder)!r} is not valid UTF-8."
    except OSError as error:
        return f"{folder}: {error.strerror or error}."
    return ""


# TCP ports
#
# A port is checked by binding it without SO_REUSEPORT, so that routers, which share one, never share it with another
# program. Ports that are kept across restarts are below the ephemeral range of the system: a client that retries an
# unused port in that range can end up connected to itself, and so occupy the port.

_PORT_MIN = 1024


def check_port(host: str, port: int, option: str = "--port") -> None:
    """Raise LaunchError if this machine cannot listen on `port`, which the user sets with `option`."""
    problem = _bind_errno(host, port)
    if problem == errno.EADDRINUSE:
        raise LaunchError(
            f"Port {port} on {host} is taken by another program.",
            hint=f"Stop that program, or choose another port with {option}.",
        )
    if problem:
        raise LaunchError(
            f"Cannot listen on port {port} on {host}: {os.strerror(problem).lower()}.",
            hint=f"Check --bind and {option}.",
        )


def free_port(host: str, *, near: int) -> int:
    """Return the first free port at or after `near`, continuing from the lowest. Raises LaunchError."""
    lowest, highest = _PORT_MIN, max(first_ephemeral_port(), _PORT_MIN + 1000) - 1
    first = min(max(near, lowest), highest)
    for port in itertools.chain(range(first, highest + 1), range(lowest, first)):
        if not _bind_errno(host, port):
            return port
    raise LaunchError(f"There is no free port from {lowest} to {highest} on {host}.")


def _bind_errno(host: str, port: int) -> int:
    """Return the errno with which binding the port fails, or 0."""
    try:
        addresses = socket.getaddrinfo(resolvable(host), port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        raise LaunchError(f"{host!r} is not an address of this machine: {error.strerror}.") from error
    family, kind, protocol, _, address = addresses[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
            probe.listen(1)
        except OSError as error:
            code: int | None = error.errno
            return code or errno.EINVAL
    return 0
