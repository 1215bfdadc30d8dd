"""The process that forwards for all proxies of one test process. proxy.py describes the faults.

Its standard input is a socket, on which each line is a request in JSON. It exits when that socket is closed.
It imports only the standard library, so that it starts quickly.
"""

import asyncio
import contextlib
import json
import os
import resource
import socket
import struct
from enum import Flag

PIECE_BYTES = 64 * 1024
SLOW_PIECE_BYTES = 4096


class Way(Flag):
    """Which way bytes go."""

    TO_TARGET = 1
    BACK = 2
    BOTH = TO_TARGET | BACK


NEITHER = Way(0)


class _Link:
    """One connection through the proxy: two pumps."""

    def __init__(self) -> None:
        self.mute = NEITHER
        self.delivering = asyncio.Event()
        self.delivering.set()
        self.writers: list[asyncio.StreamWriter] = []

    def reset(self) -> None:
        for writer in self.writers:
            _reset(writer)


class Forwarder:
    """Forwards 127.0.0.1:`port` to `target`."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.target = target
        self.port = 0
        self.connections = 0
        """Accepted so far."""
        self.bytes_passed = 0
        self._server: asyncio.Server | None = None
        self._links: list[_Link] = []
        self._flowing = {Way.TO_TARGET: asyncio.Event(), Way.BACK: asyncio.Event()}
        self._muting = NEITHER
        self._refusing = False
        self._bytes_per_s: float | None = None
        self._delay_s = 0.0
        self.heal()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, limit=PIECE_BYTES)
        self.port = self._server.sockets[0].getsockname()[1]

    def close(self) -> None:
        assert self._server is not None
        self._server.close()
        self.heal()
        self.refuse()

    def get(self, counter: str) -> int:
        return getattr(self, counter)

    def redirect(self, host: str, port: int) -> None:
        self.target = host, port

    def hold(self, way: int) -> None:
        for one in Way(way):
            self._flowing[one].clear()

    def mute(self) -> None:
        self._muting = Way.BOTH

    def lose_answers(self, chance: float) -> None:
        whole = [link for link in self._links if not link.mute]
        if whole:
            whole[int(chance * len(whole))].mute = Way.BACK

    def lose_all_answers(self) -> None:
        for link in self._links:
            link.mute |= Way.BACK

    def strand(self) -> None:
        self.lose_all_answers()
        for link in self._links:
            link.delivering.clear()

    def cut_senders(self) -> None:
        for link in self._links:
            if not link.delivering.is_set():
                _reset(link.writers[0])

    def throttle(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s

    def delay(self, seconds: float) -> None:
        self._delay_s = seconds

    def refuse(self) -> None:
        self._refusing = True
        self.cut()

    def cut(self) -> None:
        for link in self._links:
            link.reset()

    def cut_mute(self) -> None:
        for link in self._links:
            if link.mute:
                link.reset()

    def heal(self) -> None:
        self._muting = NEITHER
        self._refusing = False
        self._bytes_per_s = None
        self._delay_s = 0.0
        for flowing in self._flowing.values():
            flowing.set()
        for link in self._links:
            link.delivering.set()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        if self._refusing:
            _reset(writer)
            return
        link = _Link()
        link.writers.append(writer)
        self._links.append(link)
        try:
            far_reader, far_writer = await asyncio.open_connection(*self.target, limit=PIECE_BYTES)
            link.writers.append(far_writer)
            await asyncio.gather(
                self._pump(link, Way.TO_TARGET, reader, far_writer), self._pump(link, Way.BACK, far_reader, writer)
            )
            for one in link.writers:
                one.close()
        except OSError:
            _reset(writer)
        finally:
            self._links.remove(link)

    async def _pump(self, link: _Link, way: Way, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while piece := await self._next_piece(way, reader):
                await link.delivering.wait()
                link.mute |= self._muting
                if way not in link.mute:
                    self.bytes_passed += len(piece)
                    writer.write(piece)
                    await writer.drain()
        link.mute |= self._muting
        if not link.mute:
            writer.close()

    async def _next_piece(self, way: Way, reader: asyncio.StreamReader) -> bytes:
        """Empty at the end of the stream."""
        await self._flowing[way].wait()
        piece = await reader.read(PIECE_BYTES if self._bytes_per_s is None else SLOW_PIECE_BYTES)
        if self._bytes_per_s is not None:
            await asyncio.sleep(len(piece) / self._bytes_per_s)
        if self._delay_s:
            await asyncio.sleep(self._delay_s)
        await self._flowing[way].wait()
        return piece


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close so that the other side sees a reset, not an end."""
    sock = writer.get_extra_info("socket")
    if sock is not None and sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


async def _serve() -> None:
    requests, replies = await asyncio.open_connection(sock=socket.socket(fileno=0))
    forwarders: list[Forwarder] = []
    with contextlib.suppress(ConnectionError):
        async for line in requests:
            number, index, command, arguments = json.loads(line)
            if command == "open":
                forwarders.append(Forwarder(tuple(arguments)))
                await forwarders[-1].start()
                result = len(forwarders) - 1, forwarders[-1].port
            else:
                result = getattr(forwarders[index], command)(*arguments)
            await asyncio.sleep(0)  # an aborted transport closes its socket in the loop's next turn
            replies.write(json.dumps([number, result]).encode() + b"\n")
    os._exit(0)  # asyncio would log each link that it cancels


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # each link takes two
    asyncio.run(_serve())
