"""`RedisSource`: the string keys of a running Redis, as batches of rows. It sends only commands that read.

Invariant: it asks for about BATCH_BYTES of values at a time, so neither side buffers more. TTLs are read as durations,
so the clock of the server does not matter.
"""

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Self
lazy import ssl

lazy import redis

from shardkv.errors import AuthError, InvalidArgument, ShardKVError, UnavailableError
from shardkv.importing.reader import ImportBatch
from shardkv.importing.redis.progress import RedisTally
from shardkv.importing.redis.server import RedisServerInfo, parse_hello, parse_info
from shardkv.importing.redis.url import RedisUrl
from shardkv.importing.rows import ImportRow, check_sizes
from shardkv.limits import Limits

PASSWORD_VARIABLE = "REDISCLI_AUTH"
SCAN_COUNT = 2_000
BATCH_BYTES = 4 * 1024 * 1024
TIMEOUT_S = 30.0
UNFIT_NAMED_MAX = 5
_COMMAND_DENIED = re.compile(r"[^']* to run the ")


class RedisSource:
    """A connection to one database. Use it as a context manager. Its methods raise ShardKVError."""

    def __init__(self, url: RedisUrl, prefix: bytes, limits: Limits) -> None:
        self.url = url
        self._limits = limits
        self._prefix = prefix
        options = {"password": os.fsencode(os.environ.get(PASSWORD_VARIABLE, "")), **url.options}
        if url.uses_tls and "ssl_include_verify_flags" not in options:
            # As redis-cli does, accept a CA without the extensions that Python's strict mode wants.
            options.setdefault("ssl_exclude_verify_flags", [ssl.VERIFY_X509_STRICT])
        # Without HELLO and CLIENT SETINFO, which old servers and proxies lack. The pool's connections never retry.
        pool = redis.ConnectionPool(
            **options, protocol=2, driver_info=None, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S
        )
        self._connection: Any = pool.make_connection()
        self.tally = RedisTally()

    def __enter__(self) -> Self:
        with self._errors():
            try:
                self._connection.connect()
            except redis.AuthenticationError, redis.ResponseError:  # the text of a refusal may repeat the password
                hint = f"Check {PASSWORD_VARIABLE}, or USER:PASSWORD@ or :PASSWORD@ in the URL. There, write % as %25."
                raise AuthError(f"{self.url} refused the login.", hint=hint) from None
            except ValueError, OverflowError:
                hint = "Check its host and port, ssl_min_version and ssl_ca_data."
                raise InvalidArgument(f"Cannot connect to {self.url} with this URL.", hint=hint) from None
        if self.url.database:
            self._call(bytes, b"SELECT", b"%d" % self.url.database)
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.disconnect()

    def size(self) -> int | None:
        """Return the number of keys of all types, if the server reports it."""
        (reply,) = self._pipeline([[b"DBSIZE"]])
        return reply if isinstance(reply, int) else None

    def server(self) -> RedisServerInfo:
        """Ask the server about itself. In a Redis Cluster, this also lets a replica answer reads."""
        info, hello = self._pipeline([[b"INFO"], [b"HELLO", b"2"]])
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
                case [bytes(cursor), list(keys)] if all(isinstance(key, bytes) for key in keys):
                    self.tally.seen += len(keys)
                    self.tally.cursor = cursor
                case _:
                    raise self._not_redis()
            yield map(self._read, self._groups(keys))
            if cursor == b"0":
                return

    def _groups(self, keys: list[bytes]) -> Iterator[list[bytes]]:
        """Yield the keys of the strings that fit, in groups of about BATCH_BYTES."""
        sizes, others = dict[bytes, int](), []
        for key, reply in zip(keys, self._for_each(keys, b"STRLEN"), strict=True):
            if isinstance(reply, int):
                sizes[key] = reply
            elif _is_wrong_type(reply):
                others.append(key)
            elif not self._is_withheld(reply):
                raise self._unexpected(b"STRLEN", reply)
        for reply in self._for_each(others, b"TYPE"):
            if self._is_withheld(reply):
                continue
            if (kind := self._checked(bytes, b"TYPE", reply).decode(errors="replace")) in ("none", "string"):
                self.tally.expired += 1
            else:
                self.tally.other_types[kind] = self.tally.other_types.get(kind, 0) + 1
        group, group_bytes = list[bytes](), 0
        for key, size in sizes.items():
            if self._fits(key, len(key), size):
                group.append(key)
                if (group_bytes := group_bytes + len(key) + size) >= BATCH_BYTES:
                    yield group
                    group, group_bytes = [], 0
        yield group

    def _read(self, keys: list[bytes]) -> ImportBatch:
        now_ms = time.time_ns() // 1_000_000
        rows = ImportBatch(done=self.tally.seen)
        replies = self._for_each(keys, b"PTTL", b"GET")
        for key, ttl_ms, value in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(ttl_ms, int) and ttl_ms >= -1 and isinstance(value, bytes):
                # The value may have grown since its STRLEN.
                if len(value) <= self._limits.value_bytes_max or self._fits(key, len(key), len(value)):
                    expires_at_ms = 0 if ttl_ms == -1 else now_ms + ttl_ms
                    rows.append(ImportRow(self._prefix + key, value, expires_at_ms), self.tally.seen)
            elif self._is_withheld(ttl_ms) or self._is_withheld(value):
                continue
            elif self._checked(int, b"PTTL", ttl_ms) < -1 or value is None or _is_wrong_type(value):
                self.tally.expired += 1
            else:
                raise self._unexpected(b"GET", value)
        return rows

    def _is_withheld(self, reply: Any) -> bool:
        """Return whether the server refuses just this key, and count it if so."""
        code = reply.status_code if isinstance(reply, redis.ResponseError) else ""
        if code in ("MOVED", "ASK"):
            self.tally.moved += 1
        elif code == "NOPERM" and not _COMMAND_DENIED.match(str(reply)):
            self.tally.denied += 1
        else:
            return False
        return True

    def _fits(self, key: bytes, key_bytes: int, value_bytes: int) -> bool:
        """Return whether shardkv can store a string, and count it if not."""
        try:
            check_sizes(len(self._prefix) + key_bytes, value_bytes, self._limits)
        except ValueError as error:
            self.tally.unfit += 1
            if len(self.tally.unfit_examples) < UNFIT_NAMED_MAX:
                self.tally.unfit_examples.append(f"{repr(key[:60])[1:]}: {error}")
            return False
        return True

    # The connection

    def _call(self, kind: type, *words: bytes) -> Any:
        return self._checked(kind, words[0], self._pipeline([words])[0])

    def _pipeline(self, commands: Sequence[Sequence[bytes]]) -> list[Any]:
        return self._exchange(self._connection.pack_commands(commands), len(commands))

    def _for_each(self, keys: list[bytes], *commands: bytes) -> list[Any]:
        """Send the commands for each key. `pack_commands` would add a quarter to the CPU time of an import."""
        starts = [b"*2\r\n$%d\r\n%b\r\n" % (len(command), command) for command in commands]
        packed = [b"%b$%d\r\n%b\r\n" % (start, len(key), key) for key in keys for start in starts]
        return self._exchange([b"".join(packed)], len(packed))

    def _exchange(self, packed: list[bytes], count: int) -> list[Any]:
        """Return `count` replies. A refusal is a ResponseError among them."""
        replies = []
        with self._errors():
            self._connection.send_packed_command(packed)
            for _ in range(count):
                try:
                    replies.append(self._connection.read_response())
                except redis.ResponseError as error:
                    replies.append(error.with_traceback(None))
        return replies

    def _checked(self, kind: type, command: bytes, reply: Any) -> Any:
        """Return a reply of the expected type."""
        if isinstance(reply, kind):
            return reply
        raise self._unexpected(command, reply)

    def _unexpected(self, command: bytes, reply: Any) -> ShardKVError:
        if not isinstance(reply, redis.ResponseError):
            return self._not_redis()
        hint = "The user needs the rights +scan +strlen +type +pttl +get +select." * (reply.status_code == "NOPERM")
        return ShardKVError(f"{self.url} refused {command.decode()}: {str(reply)[:300]!r}.", hint=hint)

    def _not_redis(self) -> ShardKVError:
        return InvalidArgument(f"{self.url} does not answer as a Redis server.", hint="Check the port.")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except redis.AuthenticationError:
            hint = f"Set {PASSWORD_VARIABLE}, or write redis://USER:PASSWORD@HOST:PORT/DB."
            raise AuthError(f"{self.url} needs a password.", hint=hint) from None
        except (redis.ConnectionError, redis.TimeoutError) as error:
            hint = "Check that it runs there. If it uses TLS, write rediss://."
            if self.url.uses_tls:
                hint = (
                    "Check that it runs there, with TLS, and that its certificate names that host. For a private CA or "
                    "a self-signed certificate, add ?ssl_ca_certs=FILE to the URL, and for a client certificate "
                    "&ssl_certfile=FILE&ssl_keyfile=FILE."
                )
            raise UnavailableError(f"Cannot read from {self.url}: {str(error).rstrip('.')}.", hint=hint) from None
        except redis.InvalidResponse, ValueError, RecursionError:
            raise self._not_redis() from None


def _is_wrong_type(reply: Any) -> bool:
    return isinstance(reply, redis.ResponseError) and reply.status_code == "WRONGTYPE"
