"""Writing frames and setting socket options, for servers and channels, and closing connections after an error."""

import asyncio
import socket
import sys
from contextlib import suppress
lazy from fcntl import ioctl
lazy from termios import TIOCOUTQ

from shardkv.wire.frames import HEADER_BYTES

COPIED_BYTES_MAX = 64 * 1024
"""Maximum size of a body that is copied behind its header. A longer one is written separately."""
LINGER_S = 2.0
LINGERING_MAX = 1000
"""Maximum number of lingering connections in a process. Further ones are closed immediately."""


def write_frame(transport: asyncio.Transport, body: bytes) -> None:
    """Send a frame with this body."""
    header = len(body).to_bytes(HEADER_BYTES, "big")
    if len(body) <= COPIED_BYTES_MAX:
        transport.write(header + body)
    else:
        transport.writelines((header, body))


def set_socket_options(transport: asyncio.BaseTransport, *, dead_peer_ms: int = 10_000) -> None:
    """Send small frames without delay, and detect a dead peer within about `dead_peer_ms`. Only for TCP."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_USER_TIMEOUT", dead_peer_ms), ("TCP_KEEPIDLE", 5), ("TCP_KEEPINTVL", 2)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def undelivered_bytes(transport: asyncio.BaseTransport) -> int:
    """Return how much the kernel still holds for the peer; 0 if that is unknown.

    It buffers megabytes, so on a slow link the transport alone shows no progress for seconds.
    """
    sock = transport.get_extra_info("socket")
    if sys.platform == "linux" and sock is not None:
        with suppress(OSError, ValueError):  # it is closed
            return int.from_bytes(ioctl(sock.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


class LingeringClose(asyncio.Protocol):
    """Closes the connection of a peer that violated the protocol, such that it can read the error sent to it.

    If the connection were closed immediately while data of the peer is unread, the kernel would discard the error. So
    only the writing side is closed first; received data is ignored until the peer closes too, or LINGER_S have passed.

    Takes over a transport from its protocol. Stays in the set `lingering` until the transport is closed.
    """

    def __init__(self, transport: asyncio.Transport, lingering: set[LingeringClose]) -> None:
        self._transport = transport
        self._lingering = lingering
        self._timer = asyncio.get_running_loop().call_later(LINGER_S, transport.abort)
        lingering.add(self)
        transport.set_protocol(self)
        transport.write_eof()

    def abort(self) -> None:
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Ignore received data."""

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._lingering.discard(self)
