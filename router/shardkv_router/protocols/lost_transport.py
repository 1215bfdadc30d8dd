"""`LostTransport`: replaces the socket of a peer that has reset its connection, until its commands have run."""

import asyncio
from collections.abc import Callable


class LostTransport(asyncio.Transport):
    """Discards what is written. `on_closed` runs soon after the first `close` or `abort`."""

    def __init__(self, on_closed: Callable[[], None]) -> None:
        super().__init__()
        self._on_closed: Callable[[], None] | None = on_closed

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Do nothing."""

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._on_closed is None

    def close(self) -> None:
        if self._on_closed is not None:
            asyncio.get_running_loop().call_soon(self._on_closed)
            self._on_closed = None

    def abort(self) -> None:
        self.close()
