"""Recognizes the protocol of a new connection by its first bytes, and hands the connection over.

    00, or other binary data    the wire protocol
    16                          TLS on a port without it: closed. With TLS, this sees decrypted bytes
    {                           JSON lines
    a line ending in HTTP/1.1   HTTP: refused except for `GET /ready`, and nothing after that line is used
    * or a Redis command        Redis
    any other line              a mistake, answered as Redis if it ends in CR LF, else as JSON

Invariant: a web page cannot run commands. A browser's request starts with a request line, and that never starts with
`{`.
"""

import re
from typing import Literal

from shardkv.errors import RemoteProtocolError, ShardKVError, VersionMismatch
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv.transport.serving.probe import http_response, is_probe
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.transport.serving.server_view import ServerView
from shardkv.wire.hello import tls_required
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.json_lines import JsonSession
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.redis.parser import LINE_BYTES_MAX
from shardkv_router.protocols.redis.request_coalescing import RedisConnection
from shardkv_router.protocols.redis.server import RedisServer
from shardkv_router.protocols.redis.session import RedisSession
from shardkv_router.protocols.redis.table import is_redis_command
from shardkv_router.protocols.text_connection import TextConnection, may_stay_idle

Kind = Literal["wire", "redis", "json_lines", "http", "tls"]

_TLS_HANDSHAKE = 0x16
_BLANK = re.compile(rb"(?:\xef(?:\xbb\xbf?)?)?\s*")
"""White space, after a byte order mark or its start."""
_HTTP_VERSION = re.compile(rb" HTTP/\d\.\d\r?\n")
_NOT_HTTP = (
    "This is the data port of shardkv, which does not speak HTTP. "
    "Run `shardkv web` for the dashboard; its default address is http://127.0.0.1:7480/."
)


def recognize(start: bytes | bytearray) -> Kind | None:
    """Return the protocol of a connection that starts with these bytes, at least one; None: it takes more to tell."""
    if start[0] == _TLS_HANDSHAKE:
        return "tls"
    blank = _BLANK.match(start, 0, LINE_BYTES_MAX)
    text = start[blank.end() if blank else 0 : LINE_BYTES_MAX]
    if text.startswith(b"{"):
        return "json_lines"
    if text and not 0x20 < text[0] < 0x7F:
        return "wire"
    line = bytes(text[: text.find(b"\n") + 1])
    if not line:
        return None if len(start) < LINE_BYTES_MAX else "http"  # a web page chooses the length of its request line
    if _HTTP_VERSION.search(line):
        return "http"
    if line.startswith(b"*") or is_redis_command(line.split()[0]) or (line[:1].isalpha() and line.endswith(b"\r\n")):
        return "redis"
    return "json_lines"


class Recognizer(FrameConnection):
    """A connection until its protocol is known. If it times out before, it is told so in the wire protocol."""

    def __init__(self, backend: ProtocolBackend, redis: RedisServer, server: ServerView) -> None:
        super().__init__(server)
        self._backend = backend
        self._redis = redis
        self._start = bytearray()
        self._kind: Kind | None = None

    @property
    def unfinished_bytes(self) -> int:
        return len(self._start)

    def data_received(self, data: bytes) -> None:
        if not self._start and self._may_be_silent:
            self._connected_at = self._server.loop.time()
        self._start += data
        self._kind = kind = recognize(self._start)
        if is_probe(self._start):
            self._answer_probe()
        elif kind == "http":
            self._reject_peer(RemoteProtocolError(_NOT_HTTP))
        elif kind == "tls":
            self._reject_peer(RemoteProtocolError("The peer started a TLS handshake, but this port does not use TLS."))
        elif kind is not None:
            refusal: ShardKVError | None = tls_required() if self.handshake.lacks_tls and kind != "wire" else None
            if kind != "wire" and not getattr(self._backend.options, kind):
                message = f"This protocol is turned off: the configuration has `{kind} = false` in [router]."
                refusal = VersionMismatch(message)
            self.hand_over(self._connection_for(kind), refusal or bytes(self._start))

    def _connection_for(self, kind: Kind) -> ServerConnection:
        server, backend = self._server, self._backend
        login = PeerLogin(server, self.handshake)
        if kind == "redis":
            return RedisConnection(server, self._redis, RedisSession(self._redis, self.limits, login))
        if kind == "json_lines":
            return TextConnection(server, backend, JsonSession(backend, self.limits, login))
        return FrameConnection(server)

    def _send_last_error(self, error: ShardKVError) -> None:
        if self._kind == "http" and self._transport is not None:
            self._transport.write(http_response("400 Bad Request", error.message))
        else:
            super()._send_last_error(error)

    @property
    def _may_be_silent(self) -> bool:
        """Whether a peer that has sent nothing counts as idle, rather than as late with its hello.

        Text protocols have no hello, and a user at `nc` needs time to type. A configured hello timeout still holds.
        """
        options = self._backend.options
        return (options.redis or options.json_lines) and self.limits.hello_timeout_ms == DEFAULT_LIMITS.hello_timeout_ms

    @property
    def _may_stay_idle(self) -> bool:
        return self._may_be_silent and may_stay_idle(self._server, self.handshake)

    def sweep(self, now: float) -> None:
        if not self._start.strip() and self._may_be_silent:
            self._connected_at = now
        super().sweep(now)
