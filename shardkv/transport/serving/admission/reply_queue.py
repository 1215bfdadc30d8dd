"""`ReplyQueue`: passes large replies to a transport piece by piece, so that the rest can still be moved to a file.

A transport never gives data back. So on a server that is short of memory, a queue stands between it and its connection
from a large reply until all is sent.

Invariant: the peer gets all data in order, or loses its connection.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from shardkv.base.spill import PIECE_BYTES, SpillSpace
from shardkv.errors import StorageError

log = logging.getLogger(__name__)


class ReplyQueue(asyncio.Transport, asyncio.Protocol):
    """Takes over a transport with the high-water mark `high_bytes`. `on_ended` gets it back."""

    def __init__(
        self,
        below: asyncio.Transport,
        protocol: asyncio.Protocol,
        on_ended: Callable[[asyncio.Transport], None],
        *,
        high_bytes: int,
        is_paused: bool,
    ) -> None:
        super().__init__()
        self.spilled_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._below = below
        self._protocol = protocol
        self._on_ended: Callable[[asyncio.Transport], None] | None = on_ended
        self._high_bytes = high_bytes
        self._is_paused = is_paused
        self._spilled: deque[Iterator[bytes]] = deque()
        self._queued: deque[memoryview] = deque()
        """The data in memory, which follows the spilled data."""
        self._queued_bytes = 0
        self._ending: Callable[[], None] | None = None
        """The `close` or `write_eof` that waits for the data."""
        self._is_scheduled = False
        below.set_protocol(self)
        below.set_write_buffer_limits(high=0)

    def spill(self, space: SpillSpace) -> bool:
        """Move the data out of memory. Returns False if there is no room."""
        if self._queued:
            if (spill := space.store(*self._queued)) is None:
                return False
            self._spilled.append(spill.pieces())
            self.spilled_bytes += len(spill)
            self._queued.clear()
            self._queued_bytes = 0
        return True

    def _next_piece(self) -> bytes:
        while self._spilled:
            if piece := next(self._spilled[0], b""):
                self.spilled_bytes -= len(piece)
                return piece
            self._spilled.popleft()
        parts, room_bytes = [], PIECE_BYTES
        while self._queued and room_bytes:
            data = self._queued.popleft()
            if len(data) > room_bytes:
                self._queued.appendleft(data[room_bytes:])
            parts.append(data[:room_bytes])
            room_bytes -= len(parts[-1])
        self._queued_bytes -= PIECE_BYTES - room_bytes
        return b"".join(parts)  # a copy: a view would keep the whole reply

    def _send(self) -> None:
        below = self._below
        try:
            while not below.is_closing() and not below.get_write_buffer_size() and (piece := self._next_piece()):
                below.write(piece)
        except StorageError as error:
            log.warning("spill_failed reason=%r", error.message)
            below.abort()

    def _continue_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        self._is_scheduled = False
        self._send()
        if self._below.is_closing():
            return
        unsent_bytes = self.get_write_buffer_size()
        if not unsent_bytes and self._ending is not None:
            self._ending()
        elif not unsent_bytes and self._on_ended is not None:
            self._below.set_write_buffer_limits(high=self._high_bytes)
            self._below.set_protocol(self._protocol)
            self._on_ended(self._below)
            self._on_ended = None
        if self._is_paused and unsent_bytes <= self._high_bytes // 4:
            self._is_paused = False
            self._protocol.resume_writing()

    # asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def eof_received(self) -> bool:
        if not self._protocol.eof_received():
            self.close()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._spilled.clear()
        self._queued.clear()
        self._protocol.connection_lost(exc)

    def resume_writing(self) -> None:
        self._continue_soon()

    # asyncio.Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writelines((data,))

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        for data in filter(None, list_of_data) if self._ending is None else ():
            self._queued.append(memoryview(data))
            self._queued_bytes += len(data)
        self._send()
        self._continue_soon()
        if not self._is_paused and self.get_write_buffer_size() > self._high_bytes:
            self._is_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        self._ending = self._below.write_eof
        self._continue_soon()

    def close(self) -> None:
        if not self.is_closing():
            self._below.pause_reading()
            self._ending = self._below.close
            self._continue_soon()

    def is_closing(self) -> bool:
        return self._ending == self._below.close or self._below.is_closing()

    def abort(self) -> None:
        self._below.abort()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)
        self._on_ended = None

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._below.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._below.get_write_buffer_size() + self.spilled_bytes + self._queued_bytes
