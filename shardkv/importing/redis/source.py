"""`RedisSource`: the string keys of a running Redis, as batches of rows. It sends only commands that read.

Invariant: it asks for about BATCH_BYTES of values at a time, so neither side buffers more. TTLs are read as durations,
so the clock of the server does not matter.
"""

import os
import re
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Self

from shardkv.errors import AuthError, InvalidArgument, ShardKVError, UnavailableError
from shardkv.importing.reader import ImportBatch
from shardkv.importing.redis.progress import RedisTally
from shardkv.importing.redis.replies import ErrorReply, Skipped, read_reply
from shardkv.importing.redis.server import RedisServerInfo, parse_hello, parse_info
from shardkv.importing.redis.url import RedisUrl
from shardkv.importing.rows import ImportRow, check_sizes
lazy from shardkv.importing.redis.tls import tls_context

PASSWORD_VARIABLE = "REDISCLI_AUTH"
SCAN_COUNT = 2_000
BATCH_BYTES = 4 * 1024 * 1024
TIMEOUT_S = 30.0
UNFIT_NAMED_MAX = 5
_COMMAND_DENIED = re.compile(r"[^']* to run the ")


class RedisSource:
    """A connection to one database. Use it as a context manager. Its methods raise ShardKVError."""

    def __init__(self, url: RedisUrl, prefix: bytes) -> None:
        self.url = url
        self._prefix = prefix
        self._password = url.password or os.fsencode(os.environ.get(PASSWORD_VARIABLE, ""))
        self._resources = ExitStack()
        self.tally = RedisTally()

    def __enter__(self) -> Self:
        with ExitStack() as resources:
            with self._errors():
                self._socket = resources.enter_context(self._connect())
                self._stream = resources.enter_context(self._socket.makefile("rb"))
            if self._password or self.url.user:
                self._log_in()
            if self.url.database:
                self._call(str, b"SELECT", b"%d" % self.url.database)
            self._resources = resources.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    def size(self) -> int | None:
        """Return the number of keys of all types, if the server reports it."""
        (reply,) = self._pipeline([[b"DBSIZE"]])
        return reply if isinstance(reply, int) else None

    def server(self) -> RedisServerInfo:
        """Ask the server about itself. In a Redis Cluster, this also lets a replica answer reads."""
        info, hello = self._pipeline([[b"INFO"], [b"HELLO", b"2"]])
        if isinstance(info, ErrorReply) and info.text.startswith("NOAUTH"):
            self._checked(bytes, b"INFO", info)
        server = RedisServerInfo(info=parse_info(info), hello=parse_hello(hello))
        if not server.is_cluster:
            return server
        _, nodes = self._pipeline([[b"READONLY"], [b"CLUSTER", b"NODES"]])
        return replace(server, cluster_nodes=nodes.decode(errors="replace") if isinstance(nodes, bytes) else "")

    def pages(self) -> Iterator[Iterator[ImportBatch]]:
        """Scan from the cursor in `tally`. Each page yields batches of strings, and counts the other keys there.

        A batch may be empty. Once a page is exhausted, `tally` is a position to resume from.
        """
        while True:
            match self._call(list, b"SCAN", self.tally.cursor, b"COUNT", b"%d" % SCAN_COUNT):
                case [bytes(cursor), list(keys)] if all(isinstance(key, bytes | Skipped) for key in keys):
                    self.tally.seen += len(keys)
                    self.tally.cursor = cursor
                case _:
                    raise self._not_redis()
            yield map(self._read, self._groups(keys))
            if cursor == b"0":
                return

    def _groups(self, listed: list[bytes | Skipped]) -> Iterator[list[bytes]]:
        """Yield the keys of the strings that fit, in groups of about BATCH_BYTES."""
        keys = [key for key in listed if isinstance(key, bytes)]
        for key in listed:
            if isinstance(key, Skipped):
                self._fits(b"...", key.size, 0)
        replies = zip(keys, self._pipeline([[b"STRLEN", key] for key in keys]), strict=True)
        sizes = {key: size for key, size in replies if not self._is_withheld(size)}
        others = [key for key, size in sizes.items() if _is_wrong_type(size)]
        for reply in self._pipeline([[b"TYPE", key] for key in others]):
            if self._is_withheld(reply):
                continue
            if (kind := self._checked(str, b"TYPE", reply)) in ("none", "string"):
                self.tally.expired += 1
            else:
                self.tally.other_types[kind] = self.tally.other_types.get(kind, 0) + 1
        group, group_bytes = list[bytes](), 0
        for key, size in sizes.items():
            if not _is_wrong_type(size) and self._fits(key, len(key), self._checked(int, b"STRLEN", size)):
                group.append(key)
                if (group_bytes := group_bytes + len(key) + size) >= BATCH_BYTES:
                    yield group
                    group, group_bytes = [], 0
        yield group

    def _read(self, keys: list[bytes]) -> ImportBatch:
        now_ms = time.time_ns() // 1_000_000
        rows = ImportBatch(done=self.tally.seen)
        replies = self._pipeline([[command, key] for key in keys for command in (b"PTTL", b"GET")])
        for key, ttl_ms, value in zip(keys, replies[::2], replies[1::2], strict=True):
            if self._is_withheld(ttl_ms) or self._is_withheld(value):
                continue
            if self._checked(int, b"PTTL", ttl_ms) < -1 or value is None or _is_wrong_type(value):
                self.tally.expired += 1
            elif isinstance(value, Skipped):
                self._fits(key, len(key), value.size)
            else:
                expires_at_ms = 0 if ttl_ms == -1 else now_ms + ttl_ms
                row = ImportRow(self._prefix + key, self._checked(bytes, b"GET", value), expires_at_ms)
                rows.append(row, self.tally.seen)
        return rows

    def _is_withheld(self, reply: Any) -> bool:
        """Return whether the server refuses just this key, and count it if so."""
        code, _, reason = reply.text.partition(" ") if isinstance(reply, ErrorReply) else ("", "", "")
        if code in ("MOVED", "ASK"):
            self.tally.moved += 1
        elif code == "NOPERM" and not _COMMAND_DENIED.match(reason):
            self.tally.denied += 1
        else:
            return False
        return True

    def _fits(self, key: bytes, key_bytes: int, value_bytes: int) -> bool:
        """Return whether shardkv can store a string, and count it if not."""
        try:
            check_sizes(len(self._prefix) + key_bytes, value_bytes)
        except ValueError as error:
            self.tally.unfit += 1
            if len(self.tally.unfit_examples) < UNFIT_NAMED_MAX:
                self.tally.unfit_examples.append(f"{repr(key[:60])[1:]}: {error}")
            return False
        return True

    # The connection

    def _connect(self) -> socket.socket:
        url = self.url
        if url.socket_path:
            with socket.socket(socket.AF_UNIX) as local:
                local.settimeout(TIMEOUT_S)
                local.connect(url.socket_path)
                return local.dup()
        if url.tls is None:
            return socket.create_connection((url.host, url.port), TIMEOUT_S)
        context = tls_context(url.tls)
        with socket.create_connection((url.host, url.port), TIMEOUT_S) as plain:
            return context.wrap_socket(plain, server_hostname=url.host)

    def _log_in(self) -> None:
        url = self.url
        logins = [[url.user]] if url.is_one_word else []
        logins.append([url.user, self._password] if url.user else [self._password])
        if url.user == b"default":  # before Redis 6, there are no users
            logins.append([self._password])
        # The text of a refusal may repeat the password.
        if all(isinstance(self._pipeline([[b"AUTH", *login]])[0], ErrorReply) for login in logins):
            hint = f"Check the user, and the password in the URL or in {PASSWORD_VARIABLE}. In a URL, write % as %25."
            raise AuthError(f"{self.url} refused the login.", hint=hint)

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
            raise AuthError(f"{self.url} needs a password.", hint=hint)
        hint = (
            "The user needs the rights +scan +strlen +type +pttl +get +select."
            if reply.text.startswith("NOPERM")
            else ""
        )
        raise ShardKVError(f"{self.url} refused {command.decode()}: {reply.text[:300]!r}.", hint=hint)

    def _not_redis(self) -> ShardKVError:
        return InvalidArgument(f"{self.url} does not answer as a Redis server.", hint="Check the port.")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, EOFError, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or str(error) or "the server closed the connection"
            hint = "Check that it runs there. If it uses TLS, write rediss://."
            if self.url.tls is not None:
                hint = (
                    "Check that it runs there, with TLS. For a private CA, add ?ssl_ca_certs=FILE to the URL, and for "
                    "a client certificate &ssl_certfile=FILE&ssl_keyfile=FILE. ?ssl_cert_reqs=none trusts any server."
                )
            raise UnavailableError(f"Cannot read from {self.url}: {reason}.", hint=hint) from None
        except ValueError:
            raise self._not_redis() from None


def _is_wrong_type(reply: Any) -> bool:
    return isinstance(reply, ErrorReply) and reply.text.startswith("WRONGTYPE")
