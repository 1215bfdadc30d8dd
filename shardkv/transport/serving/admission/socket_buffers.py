"""`SocketBuffers`: keeps the kernel's buffers for the clients of a server within a part of its memory.

Control groups of version 2 count these buffers against the limit of a process, and cannot reclaim them. Left alone, the
kernel takes 4 MiB for each peer that reads slowly, and 6 MiB for each one whose requests the server does not read yet.

So each client gets an equal share. For replies, that bounds only what is not sent yet, which costs a long link no
speed. A bound on received data does, since it ends the growth of the window. So that waits for a real shortage.
"""

import socket
import sys
from collections.abc import Collection
from contextlib import suppress
from math import inf

from shardkv.limits import KIB, MIB
from shardkv.transport.serving.admission.open_request import AdmittedConnection

SHARE_BYTES_MAX = 8 * MIB
"""With this share for each direction, the kernel's own limits are lower, and no option is set."""
UNSENT_BYTES_MIN = 4 * KIB
ALL_UNSENT_BYTES_MAX = 512 * MIB
"""The limit for all clients together. More gains no speed, and takes TCP memory from the whole machine."""
RECEIVED_BYTES_MIN = 128 * KIB
"""What Linux starts with. With less, it would drop data that it has already invited."""
SHORT_FOR_S = 60.0
"""How long a wait for memory counts as a shortage. A socket that was bounded then stays so until it is closed."""
TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25
"""Some builds of Python lack this name, such as conda-forge's."""


class SocketBuffers:
    """The shares of the clients of one server."""

    def __init__(self) -> None:
        self._unsent_bytes = self._received_bytes = SHARE_BYTES_MAX
        self._waits = 0
        self._short_until = -inf

    def fit(self, connections: Collection[AdmittedConnection], budget_bytes: int, waits: int, now: float) -> None:
        """Divide a budget again. `waits`: how many requests have waited for memory so far, and so in their sockets."""
        if waits > self._waits:
            self._waits, self._short_until = waits, now + SHORT_FOR_S
        share_bytes = budget_bytes // 2 >> len(connections).bit_length()  # it changes only when their number doubles
        share_bytes = min(max(share_bytes, UNSENT_BYTES_MIN), SHARE_BYTES_MAX)
        unsent_bytes = min(share_bytes, ALL_UNSENT_BYTES_MAX >> len(connections).bit_length())
        is_short = now < self._short_until or share_bytes < 2 * RECEIVED_BYTES_MIN
        received_bytes = max(share_bytes, RECEIVED_BYTES_MIN) if is_short else SHARE_BYTES_MAX
        has_shrunk = unsent_bytes < self._unsent_bytes or received_bytes < self._received_bytes
        self._unsent_bytes, self._received_bytes = unsent_bytes, received_bytes
        for connection in connections if has_shrunk else ():
            if connection.peer is not None and connection.peer.role == "client":
                self.limit(connection)

    def limit(self, connection: AdmittedConnection) -> None:
        """Give the connection of a client its share."""
        sock = connection.socket if self._unsent_bytes < SHARE_BYTES_MAX else None
        if sock is None:
            return
        with suppress(OSError, ValueError):  # it is closed, or the system lacks an option
            is_tcp = sock.family in (socket.AF_INET, socket.AF_INET6)
            # The kernel doubles these two sizes.
            if self._unsent_bytes < RECEIVED_BYTES_MIN and not is_tcp:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, self._unsent_bytes // 2)
            if self._received_bytes < SHARE_BYTES_MAX and is_tcp:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self._received_bytes // 2)
            if is_tcp:
                sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, self._unsent_bytes)
