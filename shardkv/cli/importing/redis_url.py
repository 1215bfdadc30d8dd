"""The URL of a Redis server to import from. Pure.

    ("redis" | "rediss") "://" [[user] ":" password "@"] host [":" port] ["/" database] ["?" name "=" value ("&" ...)*]

Invariant: no error repeats a part of the URL, because in a mistyped one any part may be the password.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_to_bytes

from shardkv.errors import InvalidArgument
from shardkv.transport.address import format_address

DEFAULT_PORT = 6379
TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
"""Named as in redis-py, so that an application's URL works here."""

_URL = re.compile(
    r"(?P<scheme>rediss?)://(?:(?P<login>.*)@)?(?:(?P<host>[\w.-]+)|\[(?P<ipv6>[\w:.%]+)\])(?::(?P<port>\d{1,5}))?"
    r"(?:/(?P<database>\d{1,9})?)?(?:\?(?P<query>.*))?",
    re.ASCII | re.DOTALL | re.IGNORECASE,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisUrl:
    """A parsed URL. As text, it has no login."""

    host: str
    port: int
    database: int
    tls: dict[str, str] | None
    """The files for TLS, by option. None: plain text."""
    user: bytes = field(repr=False)
    password: bytes = field(repr=False)

    def __str__(self) -> str:
        return f"{'redis' if self.tls is None else 'rediss'}://{format_address(self.host, self.port)}/{self.database}"


def is_url(text: str) -> bool:
    """Return whether an argument that names no file was meant as a URL, and so must not be printed."""
    return bool(re.search(r"://|:.*@|^\s*rediss?:", text, re.DOTALL | re.IGNORECASE))


def parse_url(text: str) -> RedisUrl:
    """Parse a URL. The password may contain any character but `%` unescaped. Raises InvalidArgument."""
    found = _URL.fullmatch(text.strip())
    if found is None or not 0 < int(found["port"] or DEFAULT_PORT) < 65536 or re.search("[?&]password=", text):
        raise InvalidArgument(
            "The source is neither a file nor the URL of a Redis server.",
            hint="Write redis://HOST:PORT/DB or redis://USER:PASSWORD@HOST:PORT/DB, and rediss:// for TLS.",
        )
    is_tls = found["scheme"].lower() == "rediss"
    pairs = (pair.partition("=") for pair in (found["query"] or "").split("&") if pair)
    options = {name: unquote(value) for name, _, value in pairs}
    if options.keys() - (TLS_OPTIONS if is_tls else ()):
        raise InvalidArgument(
            "The URL has an unknown option.", hint=f"Only rediss:// takes options: {', '.join(TLS_OPTIONS)}."
        )
    user, colon, password = (found["login"] or "").encode(errors="surrogateescape").partition(b":")
    if not colon:  # as for redis-cli
        user, password = b"", user
    return RedisUrl(
        host=found["host"] or found["ipv6"],
        port=int(found["port"] or DEFAULT_PORT),
        database=int(found["database"] or 0),
        tls=options if is_tls else None,
        user=unquote_to_bytes(user),
        password=unquote_to_bytes(password),
    )
