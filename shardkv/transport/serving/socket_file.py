"""The file of a listening Unix socket, which a cleaner of temporary files may delete at any time.

Invariant: after the start, a file of another process at the same path is neither replaced nor removed.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress

from shardkv.transport.address import listening_socket, remove_socket

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0


class SocketFile:
    """Listens on `path`, and creates the file again whenever it is missing."""

    def __init__(self, path: str, protocol: Callable[[], asyncio.BaseProtocol], *, backlog: int) -> None:
        self._path = path
        self._protocol = protocol
        self._backlog = backlog

    async def open(self) -> None:
        """Start to listen. Raises OSError."""
        await self._listen()
        self._keeper = asyncio.create_task(self._keep(self._folder_owner()))

    def close(self) -> None:
        """Stop listening, and remove the file. Accepted connections stay open."""
        self._keeper.cancel()
        with suppress(OSError):
            if os.path.samestat(self._file, os.lstat(self._path)):
                remove_socket(self._path)
        self._listener.close()

    async def _listen(self) -> None:
        sock, loop = listening_socket(self._path), asyncio.get_running_loop()
        self._file = os.lstat(self._path)
        self._listener = await loop.create_unix_server(self._protocol, sock=sock, backlog=self._backlog)

    def _folder_owner(self) -> int:
        return os.lstat(os.path.dirname(self._path) or ".").st_uid

    async def _keep(self, folder_owner: int) -> None:
        """Replace a missing file, once its folder exists. Another user may have created a folder of that name."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            with suppress(OSError):
                if self._is_missing() and self._folder_owner() == folder_owner:
                    self._listener.close()
                    await self._listen()
                    log.warning("socket_recreated path=%s", self._path)

    def _is_missing(self) -> bool:
        try:
            os.lstat(self._path)
        except FileNotFoundError:
            return True
        return False
