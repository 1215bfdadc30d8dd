"""TLS over a blocking socket. `ssl.SSLSocket` would ignore the kernel's timeouts, and hang while a peer is frozen.

Invariants: `send` and `recv_into` wait at most once. Data counts as sent exactly when the kernel has its whole record,
so callers still know which requests may have arrived.
"""

import socket
import ssl
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from shardkv.transport.tls import RECORD_BYTES, TlsStream

SEND_BYTES_MAX = 16 * RECORD_BYTES
RECEIVE_BYTES_MAX = 7 * RECORD_BYTES
"""Below the size at which each allocation maps new memory."""
WANTED_CHECK_S = 0.25


class TlsSocket:
    """Sends and receives on a socket, which the caller still owns."""

    def __init__(self, sock: socket.socket, stream: TlsStream) -> None:
        self._sock = sock
        self._stream = stream
        self.unread = memoryview(b"")
        """Decrypted data that `recv_into` returns without waiting."""
        self._unsent = memoryview(b"")
        self._records: deque[tuple[int, int]] = deque()
        """For each record in `_unsent`: the number of bytes behind it, and the size of its plain text."""

    @property
    def fingerprint(self) -> bytes:
        return self._stream.fingerprint

    def shake(self, peer: str, deadline: float, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Complete the handshake before `deadline` (monotonic). Raises TlsError, OSError.

        It ends early once `is_wanted` returns false, so that a server with a long queue does not sign it for nothing.
        """
        data = b""
        while (remaining_s := deadline - time.monotonic()) > 0 and is_wanted():
            self._sock.settimeout(remaining_s)
            try:
                is_complete = self._stream.shake(data)
            except ssl.SSLError as error:
                raise self._stream.explain(error, peer) from error
            self._sock.sendall(self._stream.output())
            if is_complete:
                return
            data = b""
            self._sock.settimeout(min(remaining_s, WANTED_CHECK_S))
            with suppress(TimeoutError):
                if not (data := self._sock.recv(RECORD_BYTES)):
                    raise ConnectionResetError("it was closed during the TLS handshake")
        raise TimeoutError("timed out")

    def send(self, data: bytes | memoryview) -> int:
        """Return how many bytes were sent, possibly 0. The next call must start with the rest, also after a timeout."""
        records = self._records
        if not records and len(data) <= RECORD_BYTES:
            self._unsent = memoryview(self._stream.encrypt(data))
            records.append((0, len(data)))
        elif not records:
            self._encrypt(memoryview(data)[:SEND_BYTES_MAX])
        self._unsent = unsent = self._unsent[self._sock.send(self._unsent) :]
        sent = 0
        while records and records[0][0] >= len(unsent):
            sent += records.popleft()[1]
        return sent

    def _encrypt(self, data: memoryview) -> None:
        records = self._stream.records(data)
        self._unsent = memoryview(b"".join(records))
        behind = len(self._unsent)
        for number, record in enumerate(records):
            behind -= len(record)
            self._records.append((behind, min(RECORD_BYTES, len(data) - number * RECORD_BYTES)))

    def recv_into(self, room: memoryview) -> int:
        """Return how many bytes were received; 0: only a part of a record. Raises ConnectionResetError at the end."""
        plain = self.unread
        if not plain:
            if self._stream.ended or not (data := self._sock.recv(RECEIVE_BYTES_MAX)):
                raise ConnectionResetError("it was closed")
            plain = memoryview(self._stream.decrypt(data))
        count = min(len(plain), len(room))
        room[:count] = plain[:count]
        self.unread = plain[count:]
        return count
