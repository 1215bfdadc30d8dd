"""The URL of a Redis server to import from. Pure.

    ("redis" | "rediss") "://" [login "@"] [host] [":" port] ["/" database] ["?" options]
    "unix://" [login "@"] path ["?" options]
    login = [user] ":" password | word          options = name "=" value ("&" name "=" value)*

A URL means what it means to redis-py. Beyond that, a password may contain any character but `%` unescaped.

Invariant: no error repeats a part of the URL, because in a mistyped one any part may be the password.
"""

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote, unquote_to_bytes

from shardkv.errors import InvalidArgument
from shardkv.transport.address import format_address

DEFAULT_PORT = 6379
DATABASE_MAX = 10**9 - 1
SERVER_OPTIONS = ("db", "username", "password", "host", "port", "path")
TLS_OPTIONS = (
    *("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password"),
    *("ssl_cert_reqs", "ssl_check_hostname", "ssl_min_version", "ssl_ciphers"),
    *("ssl_include_verify_flags", "ssl_exclude_verify_flags"),
    *("ssl_validate_ocsp", "ssl_validate_ocsp_stapled", "ssl_ocsp_expected_cert"),
)
CLIENT_OPTIONS = (
    *("socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_read_size", "socket_type", "timeout"),
    *("retry_on_timeout", "retry_on_error", "max_connections", "health_check_interval", "protocol"),
    *("encoding", "encoding_errors", "decode_responses", "legacy_responses", "client_name", "lib_name", "lib_version"),
)
"""Options that tune an application's client. They do not change which keys there are, so an import ignores them."""
_OPTIONS = frozenset((*SERVER_OPTIONS, *TLS_OPTIONS, *CLIENT_OPTIONS))

_PLACE = r"(?P<path>/[^?#]*)?(?:\?(?P<query>[^#]*))?(?:#.*)?"
_SERVER = r"(?:(?P<host>[\w.%-]*)|\[(?P<ipv6>[\w:.%]+)\])(?::(?P<port>[0-9]{0,5}))?"
_STANDARD = re.compile(rf"(?:(?P<login>[^/?#]*)@)?{_SERVER}{_PLACE}", re.DOTALL)
_UNESCAPED = re.compile(rf"(?P<login>.*)@{_SERVER}{_PLACE}", re.DOTALL)


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisUrl:
    """A parsed URL. As text, it has no login."""

    host: str
    port: int
    socket_path: str
    """Empty for TCP."""
    database: int
    tls: dict[str, str] | None = field(repr=False)
    """The options for TLS, by name. None: plain text."""
    user: bytes = field(repr=False)
    password: bytes = field(repr=False)
    is_one_word: bool = field(repr=False)
    """Whether `user` is the whole login. It is a user to redis-py, but a password to redis-cli."""

    def __str__(self) -> str:
        if self.socket_path:
            return f"unix://{self.socket_path}?db={self.database}"
        return f"{'redis' if self.tls is None else 'rediss'}://{format_address(self.host, self.port)}/{self.database}"


def is_url(text: str) -> bool:
    """Return whether an argument that names no file was meant as a URL, and so must not be printed."""
    return bool(re.search(r"://|:.*@|^\s*(rediss?|unix):|[?&]password=", text, re.DOTALL | re.IGNORECASE))


def parse_url(text: str) -> RedisUrl:
    """Parse a URL. Raises InvalidArgument."""
    scheme, _, rest = text.strip().partition("://")
    scheme = scheme.lower()
    found = _split(rest, is_socket=scheme == "unix")
    if found is None or scheme not in ("redis", "rediss", "unix"):
        raise _not_a_url()
    options = _options(found["query"] or "", is_tls=scheme == "rediss")
    path = unquote(found["path"] or "")
    socket_path = (path or options.get("path", "")) if scheme == "unix" else ""
    port = _number(found["port"] or options.get("port", str(DEFAULT_PORT)))
    if "db" in options:
        database = _number(options["db"])
    else:
        database = 0 if socket_path else _number(path.replace("/", "")) or 0
    if not port or not 0 < port < 65536 or (scheme == "unix" and (not socket_path or found["port"] is not None)):
        raise _not_a_url()
    if database is None or not 0 <= database <= DATABASE_MAX:
        raise InvalidArgument("The database in the URL is not valid.", hint="Write its number, such as /1 or ?db=1.")
    user, colon, password = _as_bytes(found["login"] or "").partition(b":")
    return RedisUrl(
        host=unquote(found["host"] or found["ipv6"] or "") or options.get("host", "localhost"),
        port=port,
        socket_path=socket_path,
        database=database,
        tls={name: options[name] for name in TLS_OPTIONS if name in options} if scheme == "rediss" else None,
        user=unquote_to_bytes(user) or _as_bytes(options.get("username", "")),
        password=unquote_to_bytes(password) or _as_bytes(options.get("password", "")),
        is_one_word=bool(user) and not colon and "password" not in options,
    )


def _split(rest: str, *, is_socket: bool) -> re.Match[str] | None:
    """Split what follows the scheme. An `@` ends the login, unless it is in an option's value or a socket's path."""
    found = _STANDARD.fullmatch(rest)
    if is_socket:
        return found
    if found is not None:
        pairs = (pair.partition("=") for pair in (found["query"] or "").split("&"))
        in_values = sum(value.count("@") for name, _, value in pairs if name in _OPTIONS)
        if (found["login"] is not None) + (found["login"] or "").count("@") + in_values == rest.count("@"):
            return found
    return _UNESCAPED.fullmatch(rest)


def _options(query: str, *, is_tls: bool) -> dict[str, str]:
    """Return the first value of each option. Empty ones do not count."""
    options = dict(reversed(parse_qsl(query, errors="surrogateescape")))
    if options.keys() - _OPTIONS:
        hint = "Use the options of redis-py, such as db, password, ssl_ca_certs and ssl_cert_reqs."
        raise InvalidArgument("The URL has an unknown option.", hint=hint)
    if options.keys() & TLS_OPTIONS and not is_tls:
        raise InvalidArgument("The URL has an option for TLS, but does not use TLS.", hint="Write rediss://.")
    return options


def _number(text: str) -> int | None:
    try:
        return int(text)
    except ValueError:
        return None


def _as_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _not_a_url() -> InvalidArgument:
    return InvalidArgument(
        "The source is neither a file nor the URL of a Redis server.",
        hint="Write redis://HOST:PORT/DB or redis://USER:PASSWORD@HOST:PORT/DB, rediss:// for TLS, or unix:///PATH.",
    )
