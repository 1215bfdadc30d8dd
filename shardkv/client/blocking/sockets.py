"""The socket of a blocking connection: opening it, with or without TLS, and its receive buffer."""

import socket
import struct
import time
from collections.abc import Callable

from shardkv.limits import KIB, MIB
from shardkv.transport.address import (
    Address,
    check_not_itself,
    connected_socket,
    format_address,
    is_socket,
    is_tcp,
    resolvable,
)
from shardkv.wire.frames import HEADER_BYTES, frame_too_large
lazy from shardkv.client.blocking.tls_socket import TlsSocket
lazy from shardkv.transport.tls import TlsStream


def open_socket(
    address: Address, tls: TlsStream | None, deadline: float, is_wanted: Callable[[], bool] = lambda: True
) -> tuple[socket.socket, TlsSocket | None]:
    """Connect before `deadline` (monotonic). Returns the socket and its TLS layer. Raises OSError, TlsError."""
    sock, layer = _connected(address, deadline), None
    try:
        if is_tcp(sock):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if tls is not None:
            layer = TlsSocket(sock, tls)
            layer.shake(format_address(*address), deadline, is_wanted)
    except BaseException:
        sock.close()
        raise
    return sock, layer


def _connected(address: Address, deadline: float) -> socket.socket:
    """Connect to the first address of the host that answers. Each gets an equal share of the remaining time."""
    if is_socket(address[0]):
        return connected_socket(address[0])
    found = socket.getaddrinfo(resolvable(address[0]), address[1], type=socket.SOCK_STREAM)
    failure = OSError(f"{address[0]} has no address")
    for number, (family, kind, protocol, _, where) in enumerate(found):
        left = deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("timed out")
        sock = socket.socket(family, kind, protocol)
        try:
            sock.settimeout(left / (len(found) - number))
            sock.connect(where)
            check_not_itself(sock)
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise failure


BUFFER_BYTES_INITIAL = 64 * KIB
KEPT_BYTES_MAX = 4 * MIB


_length_at = struct.Struct(">I").unpack_from
"""Twice as fast as `int.from_bytes` of a slice."""


class ReceiveBuffer:
    """The receive buffer of one connection. Receive into `room()`, then call `add` for the complete frames.

    A page of a scan is a megabyte. Allocating memory for each piece received, and copying the page to decode it, would
    cost more than the decoding. Here the kernel writes directly to the memory that the page is decoded from.

    Invariants: a returned body is valid only until the next call of `room`; a frame over the size limit is refused
    before its body is read; the buffer is at most twice as long as the most it ever held, and is replaced when it is
    empty and longer than KEPT_BYTES_MAX.
    """

    __slots__ = ("_end", "_large_bytes", "_partial_frame_bytes", "_start", "_view", "body_bytes_max")

    def __init__(self, body_bytes_max: int) -> None:
        self.body_bytes_max = body_bytes_max
        self._view = memoryview(bytearray(BUFFER_BYTES_INITIAL))
        self._start = self._end = 0
        """Bounds of the bytes that are not part of a returned body yet."""
        self._partial_frame_bytes = 0
        """Length of the incomplete frame at the end, with its header; 0: there is none, or its length is unknown."""
        self._large_bytes = 0
        """Length of the last buffer that was replaced. The next large frame probably needs as much."""

    def room(self) -> memoryview:
        """Return the memory for the next bytes; never empty."""
        held = self._end - self._start
        if not held:
            self._start = self._end = 0
            if len(self._view) > KEPT_BYTES_MAX:
                self._large_bytes = len(self._view)
                self._view = memoryview(bytearray(BUFFER_BYTES_INITIAL))
        elif self._end == len(self._view) or (
            self._start and self._start + self._partial_frame_bytes > len(self._view)
        ):
            self._compact(held)
        return self._view[self._end :] if self._end else self._view

    def _compact(self, held: int) -> None:
        """Move the held bytes to the front, of a longer buffer if this one is full."""
        view = self._view
        if held == len(view):
            view = memoryview(bytearray(min(max(2 * held, self._large_bytes), self._partial_frame_bytes)))
        view[:held] = self._view[self._start : self._end]
        self._view, self._start, self._end = view, 0, held

    def whole(self, count: int) -> memoryview | None:
        """Return the body if `count` received bytes are exactly one frame, and nothing is held. Else call `add`."""
        view = self._view
        if not self._end and _length_at(view)[0] == count - HEADER_BYTES <= self.body_bytes_max:
            return view[HEADER_BYTES:count]
        return None

    def add(self, count: int) -> list[memoryview]:
        """Add `count` received bytes and return the bodies of all complete frames.

        Raises FrameTooLarge; the stream is unusable afterwards.
        """
        view, start = self._view, self._start
        if not self._end and _length_at(view)[0] == count - HEADER_BYTES <= self.body_bytes_max:
            return [view[HEADER_BYTES:count]]  # the common case: exactly one frame
        self._end = end = self._end + count
        bodies = []
        self._partial_frame_bytes = 0
        while end - start >= HEADER_BYTES:
            length = int.from_bytes(view[start : start + HEADER_BYTES], "big")
            if length > self.body_bytes_max:
                raise frame_too_large(length, self.body_bytes_max)
            stop = start + HEADER_BYTES + length
            if stop > end:
                self._partial_frame_bytes = HEADER_BYTES + length
                break
            bodies.append(view[start + HEADER_BYTES : stop])
            start = stop
        self._start = start
        return bodies
