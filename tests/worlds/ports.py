"""Ports for tests: free now, on loopback; and raw connections to processes."""

import atexit
import itertools
import os
import socket

from shardkv.launcher import sockets
from shardkv.transport.address import Address, connected_socket, is_socket

HOST = "127.0.0.1"
KEPT_FROM, KEPT, TEST_PROCESSES_MAX = 1_500, 200, 40
"""Ports for each test process. All are below those that clusters search, and those that the system assigns."""


def _reserve_slot() -> tuple[int, socket.socket | None]:
    """Take a number that no other test process of this machine has, also one of another test run.

    An abstract Unix socket holds it, which the system releases with the process. Where there are none, xdist's number
    of the worker must do.
    """
    for slot in range(TEST_PROCESSES_MAX):
        holder = socket.socket(socket.AF_UNIX)
        try:
            holder.bind(f"\0shardkv-test-ports-{slot}")
        except FileNotFoundError:
            break
        except OSError:
            holder.close()
        else:
            atexit.register(holder.close)
            return slot, holder
    return int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]) % TEST_PROCESSES_MAX, None


_slot, _slot_holder = _reserve_slot()
_kept = itertools.cycle(range(KEPT_FROM + _slot * KEPT, KEPT_FROM + (_slot + 1) * KEPT))


def connect(address: Address, timeout_s: float) -> socket.socket:
    """A connection to whatever listens at an address, without a hello. Raises OSError."""
    if is_socket(address[0]):
        sock = connected_socket(address[0])
        sock.settimeout(timeout_s)
    else:
        sock = socket.create_connection(address, timeout=timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def free_port() -> int:
    """A TCP port nobody listens on now."""
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        port: int = probe.getsockname()[1]
        return port


def kept_port() -> int:
    """A port that nobody else takes while a process that listened on it is away."""
    return next(port for port in _kept if sockets.free_port(HOST, near=port) == port)
