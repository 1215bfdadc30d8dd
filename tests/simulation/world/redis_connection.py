"""A Redis client for the simulated network. It never retries, and reports failures as errors of shardkv."""

import asyncio

from shardkv import errors
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

TIMEOUT_S = 30
"""Of a whole pipeline. The router gives each of its commands 5 seconds."""


class RedisConnection:
    """One connection, for one task. It is opened on demand."""

    def __init__(self, routers=("router-1", "router-2")):
        self._routers, self._replies = routers, None
        self._push = None

    async def call(self, *words):
        [reply] = await self.pipeline([words])
        return checked(reply)

    async def multi(self, commands):
        """Return the reply to EXEC. Raises its error."""
        *_, reply = await self.pipeline([("MULTI",), *commands, ("EXEC",)])
        return checked(reply)

    async def pipeline(self, commands):
        """Send the commands at once, and return their replies. Errors are among them, not raised."""
        if self._replies is None or self._transport.is_closing():
            await self._connect()
        self._transport.write(b"".join(map(_encoded, commands)))
        replies = []
        try:
            async with asyncio.timeout(TIMEOUT_S):
                for _ in commands:
                    replies.append(await _read_reply(self._replies))
        except (TimeoutError, asyncio.IncompleteReadError) as error:
            self.close()
            replies += [errors.OutcomeUnknown(f"No reply: {error!r}.")] * (len(commands) - len(replies))
        return replies

    def send(self, *words):
        """Send a command on an open connection. Its reply is read as a push."""
        self._transport.write(_encoded(words))

    async def read_push(self, wait_s):
        """Return the next message for a subscriber; None: there is none yet. Raises OutcomeUnknown after a close."""
        self._push = self._push or asyncio.ensure_future(_read_reply(self._replies))
        await asyncio.wait([self._push], timeout=wait_s)
        if not self._push.done():
            return None
        push, self._push = self._push, None
        if isinstance(push.exception(), asyncio.IncompleteReadError):
            raise errors.OutcomeUnknown("The connection was closed.")
        return push.result()

    def close(self):
        if self._push is not None and not self._push.cancel():
            self._push.exception()  # or the loop would report it
        self._push = None
        if self._replies is not None:
            self._transport.close()
        self._replies = None

    async def _connect(self):
        replies = asyncio.StreamReader(limit=1 << 30)
        try:
            async with asyncio.timeout(2):
                self._transport, _ = await scheduler.current().create_connection(
                    lambda: _Feeder(replies), rng.choice(self._routers), 1
                )
        except OSError as error:
            raise errors.RouterUnavailable(f"No connection: {error!r}.") from None
        self._replies = replies


def checked(reply):
    if isinstance(reply, Exception):
        raise reply
    return reply


class _Feeder(asyncio.Protocol):
    def __init__(self, reader):
        self.data_received = reader.feed_data
        self._reader = reader

    def connection_lost(self, error):
        self._reader.feed_eof()


def _encoded(words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


async def _read_reply(reader):
    line = await reader.readuntil(b"\r\n")
    kind, text = line[:1], line[1:-2]
    if kind == b"+":
        return text.decode()
    if kind == b"-":
        is_refused = text.startswith((b"LOADING", b"TRYAGAIN"))
        return (errors.ShardUnavailable if is_refused else errors.OutcomeUnknown)(text.decode())
    number = int(text)
    if kind == b":":
        return number
    if number < 0:
        return None
    if kind == b"$":
        return (await reader.readexactly(number + 2))[:-2]
    return [await _read_reply(reader) for _ in range(number)]
