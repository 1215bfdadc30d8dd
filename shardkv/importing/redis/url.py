"""The URL of a Redis server to import from. redis-py reads it, so it means what it means to an application.

Invariant: no error repeats a part of the URL, because in a mistyped one any part may be the password.
"""

import re
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit
lazy from inspect import signature

lazy import redis

from shardkv.base.extras import require_extras
from shardkv.errors import InvalidArgument
from shardkv.transport.address import format_address

DEFAULT_PORT = 6379
SERVER_OPTIONS = ("db", "username", "password", "host", "port", "path")
_LOGIN_CUT_SHORT = re.compile(r"(?i)rediss?://[^/?#]*(?=[/?#])(?:[^?]*|[^#]*#.*|.*[?&][^=]*)@", re.DOTALL)
"""An `@` after the host, and outside the value of an option. redis-py would take a part of the login for the host."""


@dataclass(frozen=True, slots=True)
class RedisUrl:
    """A parsed URL. As text, it has no login."""

    database: int
    options: dict[str, Any] = field(repr=False)
    """The arguments of a connection of redis-py: its class, the address, the login and TLS."""

    @property
    def uses_tls(self) -> bool:
        return self.options.get("connection_class") is redis.SSLConnection

    def __str__(self) -> str:
        if "path" in self.options:
            return f"unix://{self.options['path']}?db={self.database}"
        address = format_address(self.options.get("host", "localhost"), int(self.options.get("port", DEFAULT_PORT)))
        return f"{'rediss' if self.uses_tls else 'redis'}://{address}/{self.database}"


def is_url(text: str) -> bool:
    """Return whether an argument that names no file was meant as a URL, and so must not be printed."""
    return bool(re.search(r"://|:.*@|^\s*(rediss?|unix):|[?&]password=", text, re.DOTALL | re.IGNORECASE))


def parse_url(text: str) -> RedisUrl:
    """Parse a URL. Raises InvalidArgument."""
    text = text.strip()
    if not text.lower().startswith(("redis://", "rediss://", "unix://")):
        raise InvalidArgument(
            "The source is neither a file nor the URL of a Redis server.",
            hint="Write redis://HOST:PORT/DB or redis://USER:PASSWORD@HOST:PORT/DB, rediss:// for TLS, or unix:///PATH.",
        )
    require_extras(["redis"])
    try:
        url = _parse(text)
        redis.ConnectionPool(**url.options).make_connection()  # checks the options, and does not connect
    except ValueError, TypeError, redis.RedisError:
        raise InvalidArgument(
            "The URL of the Redis server is not valid.",
            hint="In a password, write / as %2F, ? as %3F, # as %23, [ as %5B and ] as %5D. Check the port, and "
            "options such as db and ssl_cert_reqs. The ssl_ options need rediss://.",
        ) from None
    if url.options.get("ssl_validate_ocsp") or url.options.get("ssl_validate_ocsp_stapled"):
        raise InvalidArgument("The URL asks for OCSP, which shardkv cannot check.", hint="Omit ssl_validate_ocsp.")
    return url


def _parse(text: str) -> RedisUrl:
    """Drop the options that only tune an application's client. Raises ValueError."""
    given = redis.connection.parse_url(text)  # type: ignore[no-untyped-call]
    is_socket = text.lower().startswith("unix:")
    if _LOGIN_CUT_SHORT.match(text) or (is_socket and (urlsplit(text).port is not None or "path" not in given)):
        raise ValueError("unclear address")
    tuning = {*signature(redis.Redis).parameters, "timeout", "socket_type"} - {*SERVER_OPTIONS, "unix_socket_path"}
    options = {name: value for name, value in given.items() if name not in tuning or name.startswith("ssl")}
    return RedisUrl(options.pop("db", 0), options)
