"""`RedisSource`: the string keys of a running Redis, as batches of rows. It sends only commands that read.

Invariant: it asks for about BATCH_BYTES of values at a time, so neither side buffers more. TTLs are read as durations,
so the clock of the server does not matter.
"""

from __future__ import annotations

import os
import re
import socket
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Self

from shardkv.cli.importing.redis_replies import ErrorReply, Skipped, read_reply
from shardkv.cli.importing.redis_url import RedisUrl
from shardkv.cli.importing.rows import Row, check_sizes
from shardkv.errors import AuthError, InvalidArgument, ShardKVError, UnavailableError

PASSWORD_VARIABLE = "REDISCLI_AUTH"
SCAN_COUNT = 2_000
BATCH_BYTES = 4 * 1024 * 1024
TIMEOUT_S = 30.0
UNFIT_NAMED_MAX = 5


class RedisSource:
    """A connection to one database. Use it as a context manager. Its methods raise ShardKVError."""

    def __init__(self, url: RedisUrl, prefix: bytes) -> None:
        self._url = url
        self._prefix = prefix
        self._password = url.password or os.fsencode(os.environ.get(PASSWORD_VARIABLE, ""))
        self._resources = ExitStack()
        self.seen = 0
        """Number of keys that were listed so far."""
        self.vanished = 0
        """Number of those that expired, or were deleted or replaced by another type, before they were read."""
        self.other_types = Counter[str]()
        self.unfit = 0
        """Number of strings past a limit of shardkv."""
        self.unfit_examples: list[str] = []

    def __enter__(self) -> Self:
        with ExitStack() as resources:
            with self._errors():
                self._socket = resources.enter_context(self._connect())
                self._stream = resources.enter_context(self._socket.makefile("rb"))
            if self._password:
                self._log_in()
            if self._url.database:
                self._call(str, b"SELECT", b"%d" % self._url.database)
            self._resources = resources.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    def size(self) -> int:
        """Return the number of keys of all types."""
        return int(self._call(int, b"DBSIZE"))

    def notes(self) -> list[str]:
        """Describe the keys that this import cannot see, if the server reports them."""
        (info,) = self._pipeline([[b"INFO"]])
        text = info.decode(errors="replace") if isinstance(info, bytes) else ""
        others = [number for number in re.findall(r"^db(\d+):keys", text, re.M) if number != str(self._url.database)]
        notes = [f"Other databases have keys too: {', '.join(others)}. Import each one separately."] if others else []
        if "cluster_enabled:1" in text:
            notes.append("This server has only a part of the keys of a Redis Cluster. Import each primary separately.")
        return notes

    def batches(self) -> Iterator[list[Row]]:
        """Yield the strings, and count the other keys. A batch may be empty."""
        cursor = b"0"
        while True:
            match self._call(list, b"SCAN", cursor, b"COUNT", b"%d" % SCAN_COUNT):
                case [bytes(cursor), list(keys)] if all(isinstance(key, bytes | Skipped) for key in keys):
                    self.seen += len(keys)
                case _:
                    raise self._not_redis()
            yield from map(self._read, self._groups(keys))
            if cursor == b"0":
                return

    def _groups(self, listed: list[bytes | Skipped]) -> Iterator[list[bytes]]:
        """Yield the keys of the strings that fit, in groups of about BATCH_BYTES."""
        keys = [key for key in listed if isinstance(key, bytes)]
        for key in listed:
            if isinstance(key, Skipped):
                self._fits(b"...", key.size, 0)
        sizes = self._pipeline([[b"STRLEN", key] for key in keys])
        others = [key for key, size in zip(keys, sizes, strict=True) if _is_wrong_type(size)]
        for reply in self._pipeline([[b"TYPE", key] for key in others]):
            if (kind := self._checked(str, b"TYPE", reply)) in ("none", "string"):
                self.vanished += 1
            else:
                self.other_types[kind] += 1
        group, group_bytes = list[bytes](), 0
        for key, size in zip(keys, sizes, strict=True):
            if not _is_wrong_type(size) and self._fits(key, len(key), self._checked(int, b"STRLEN", size)):
                group.append(key)
                if (group_bytes := group_bytes + len(key) + size) >= BATCH_BYTES:
                    yield group
                    group, group_bytes = [], 0
        yield group

    def _read(self, keys: list[bytes]) -> list[Row]:
        now_ms, rows = time.time_ns() // 1_000_000, []
        replies = self._pipeline([[command, key] for key in keys for command in (b"PTTL", b"GET")])
        for key, ttl_ms, value in zip(keys, replies[::2], replies[1::2], strict=True):
            if self._checked(int, b"PTTL", ttl_ms) < -1 or value is None or _is_wrong_type(value):
                self.vanished += 1
            elif isinstance(value, Skipped):
                self._fits(key, len(key), value.size)
            else:
                expires_at_ms = 0 if ttl_ms == -1 else now_ms + ttl_ms
                rows.append(Row(self._prefix + key, self._checked(bytes, b"GET", value), expires_at_ms))
        return rows

    def _fits(self, key: bytes, key_bytes: int, value_bytes: int) -> bool:
        """Return whether shardkv can store a string, and count it if not."""
        try:
            check_sizes(len(self._prefix) + key_bytes, value_bytes)
        except ValueError as error:
            self.unfit += 1
            if len(self.unfit_examples) < UNFIT_NAMED_MAX:
                self.unfit_examples.append(f"{repr(key[:60])[1:]}: {error}")
            return False
        return True

    # The connection

    def _connect(self) -> socket.socket:
        url = self._url
        if url.tls is None:
            return socket.create_connection((url.host, url.port), TIMEOUT_S)
        import ssl

        try:
            context = ssl.create_default_context(cafile=url.tls.get("ssl_ca_certs"))
            if "ssl_certfile" in url.tls:
                context.load_cert_chain(url.tls["ssl_certfile"], url.tls.get("ssl_keyfile"))
        except (OSError, ValueError) as error:
            raise InvalidArgument(f"Cannot load the TLS files that the URL names: {error}.") from None
        with socket.create_connection((url.host, url.port), TIMEOUT_S) as plain:
            return context.wrap_socket(plain, server_hostname=url.host)

    def _log_in(self) -> None:
        (reply,) = self._pipeline([[b"AUTH", *filter(None, [self._url.user]), self._password]])
        if isinstance(reply, ErrorReply):  # its text may repeat the password
            hint = f"Check the user, and the password in the URL or in {PASSWORD_VARIABLE}. In a URL, write % as %25."
            raise AuthError(f"{self._url} refused the login.", hint=hint)

    def _call(self, kind: type, *words: bytes) -> Any:
        return self._checked(kind, words[0], self._pipeline([words])[0])

    def _pipeline(self, commands: Sequence[Sequence[bytes]]) -> list[Any]:
        parts = []
        for words in commands:
            parts.append(b"*%d\r\n" % len(words))
            parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        with self._errors():
            self._socket.sendall(b"".join(parts))
            return [read_reply(self._stream) for _ in commands]

    def _checked(self, kind: type, command: bytes, reply: Any) -> Any:
        """Return a reply of the expected type."""
        if isinstance(reply, kind):
            return reply
        if not isinstance(reply, ErrorReply):
            raise self._not_redis()
        if reply.text.startswith("NOAUTH"):
            hint = f"Set {PASSWORD_VARIABLE}, or write redis://USER:PASSWORD@HOST:PORT/DB."
            raise AuthError(f"{self._url} needs a password.", hint=hint)
        raise ShardKVError(f"{self._url} refused {command.decode()}: {reply.text[:300]!r}.")

    def _not_redis(self) -> ShardKVError:
        return InvalidArgument(f"{self._url} does not answer as a Redis server.", hint="Check the port.")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, EOFError, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or str(error) or "the server closed the connection"
            hint = "Check that it runs there. If it uses TLS, write rediss://."
            if self._url.tls is not None:
                hint = (
                    "Check that it runs there, with TLS. For a private CA, add ?ssl_ca_certs=FILE to the URL, and for "
                    "a client certificate &ssl_certfile=FILE&ssl_keyfile=FILE."
                )
            raise UnavailableError(f"Cannot read from {self._url}: {reason}.", hint=hint) from None
        except ValueError:
            raise self._not_redis() from None


def _is_wrong_type(reply: Any) -> bool:
    return isinstance(reply, ErrorReply) and reply.text.startswith("WRONGTYPE")
