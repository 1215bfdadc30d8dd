"""The names under which this program appears to operators: in the list of clients, and as the holder of a lock.

Invariant: `signature` ends in " pid N", and with a lock's mark has at most 300 bytes even as JSON. By that, nodes
never evict a lock.
"""

import os
import socket
import sys

NAME_BYTES_MAX = 64
"""The longest size of a `client_name`, and of the names of a program and a host."""


def process_name() -> str:
    """Return the host and pid. They are not cached, since a fork changes the pid."""
    return f"{_short(socket.gethostname())} pid {os.getpid()}"


def signature(client_name: str = "") -> str:
    """Return a name with the host and pid. Default: the name of the program."""
    return f"{client_name or _program()} on {process_name()}"


def _program() -> str:
    folder, name = os.path.split(sys.argv[0] if sys.argv else "")
    if name == "__main__.py":
        name = os.path.basename(folder)
    return _short(name) if name and not name.startswith("-") else "python"


def _short(name: str) -> str:
    return name.encode(errors="replace")[:NAME_BYTES_MAX].decode(errors="ignore")
