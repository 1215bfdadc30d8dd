"""`Target`: where a client connects and as whom, from its arguments, a URL and the environment, in that order.

    shardkv[s]://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...][/KEYSPACE][?ca_file=PATH]

Invariant: no message repeats any part of an invalid URL, since a mistake can put the password anywhere in it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Self

from shardkv.client.core.arguments import default_router, to_addresses
from shardkv.errors import InvalidArgument
from shardkv.platform.paths import expand_home
from shardkv.transport.address import Address, format_address, is_socket, parse_address
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NAME_LENGTH_MAX, PASSWORD_BYTES_MAX, Login

DEFAULT_PORT = 7400
FilePath = str | os.PathLike[str]


class _Default(str):
    """The default of an argument, as against the same text passed by the caller."""


DEFAULT_KEYSPACE: str = _Default("default")


class Target(str):
    """Routers with the means to connect to them. Its text has only the addresses, so messages can show it."""

    addresses: list[Address]
    me: Identity
    keyspace: str

    def __new__(cls, addresses: list[Address], me: Identity, keyspace: str) -> Self:
        target = super().__new__(cls, ",".join(format_address(*address) for address in addresses))
        target.addresses, target.me, target.keyspace = addresses, me, keyspace
        return target

    def with_identity(self, **fields: Any) -> Target:
        return Target(self.addresses, replace(self.me, **fields), self.keyspace)


def to_target(
    addresses: str | Iterable[str] | None,
    user: str | None = None,
    password: str | None = None,
    ca_file: FilePath | None = None,
) -> Target:
    """Combine the arguments of a client. Raises InvalidArgument, and ConfigError for an unusable `ca_file`."""
    if isinstance(addresses, Target):
        return addresses
    found, url = split_urls(default_router() if addresses is None else addresses)
    environment = {} if all(is_socket(host) for host, _ in found) else os.environ
    if user is None:
        user = url.get("user") or environment.get("SHARDKV_USER") or None
    if password is None:
        password = url.get("password") or (environment.get("SHARDKV_PASSWORD") if user else None)
    if ca_file is None:
        inherited = None if url.get("scheme") == "shardkv" else environment.get("SHARDKV_CA_FILE")
        ca_file = url.get("ca_file") or inherited or None
    tls = None
    if ca_file is not None or url.get("scheme") == "shardkvs":
        from shardkv.transport.tls import Tls

        tls = Tls("" if ca_file is None else _to_path(ca_file))
    me = Identity("client", "python", tls=tls, login=_to_login(user, password))
    return Target(found, me, url.get("keyspace") or "default")


def split_urls(addresses: str | Iterable[str]) -> tuple[list[Address], dict[str, str]]:
    """Return the addresses, and the other parts of the URLs among them. Raises InvalidArgument."""
    if isinstance(addresses, str) and "://" in addresses:
        first, *others = addresses.split(",shardkv") if addresses.count("://") > 1 else [addresses]
        addresses = [first, *(f"shardkv{other}" for other in others)]
    if isinstance(addresses, str) or not isinstance(addresses, Iterable):
        return to_addresses(addresses), {}
    parsed = [_parse_url(one) if isinstance(one, str) and "://" in one else ([one], {}) for one in addresses]
    found = to_addresses([text for texts, _ in parsed for text in texts])
    if any(parts != parsed[0][1] for _, parts in parsed):
        raise InvalidArgument("The URLs of one cluster may differ only in their hosts and ports.")
    return found, parsed[0][1]


def _parse_url(url: str) -> tuple[list[str], dict[str, str]]:
    from urllib.parse import unquote

    scheme, _, rest = url.strip().partition("://")
    credentials, _, rest = rest.rpartition("@")
    rest, _, query = rest.partition("?")
    hosts, _, keyspace = rest.partition("/")
    user, _, password = credentials.partition(":")
    option, _, ca_file = query.partition("=")
    texts = [host if ":" in host.rpartition("]")[2] else f"{host}:{DEFAULT_PORT}" for host in hosts.split(",")]
    is_valid = scheme.lower() in ("shardkv", "shardkvs") and (not query or (option == "ca_file" and ca_file))
    if not is_valid or not all(map(_is_address, texts)):
        raise InvalidArgument(
            "The URL is not an address of shardkv.",
            hint="Write HOST:PORT, or shardkvs://USER:PASSWORD@HOST:PORT/KEYSPACE?ca_file=PATH; without TLS, shardkv://.",
        )
    parts = {"scheme": scheme.lower(), "user": user, "password": password, "keyspace": keyspace, "ca_file": ca_file}
    return texts, {name: unquote(part, errors="surrogateescape") for name, part in parts.items()}


def _is_address(text: str) -> bool:
    try:
        parse_address(text)
    except InvalidArgument:
        return False
    return True


def _to_path(ca_file: FilePath) -> str:
    if not isinstance(ca_file, str | os.PathLike) or not ca_file or "\0" in os.fspath(ca_file):
        raise InvalidArgument("ca_file must be the path of a PEM file.")
    return os.path.abspath(expand_home(os.fspath(ca_file)))


def _to_login(user: str | None, password: str | None) -> Login | None:
    if user is None and password is None:
        return None
    if user is None or password is None:
        raise InvalidArgument("A login needs both a user and a password.", hint="Pass a token as the password.")
    if not isinstance(user, str) or not user.isprintable() or len(user) > NAME_LENGTH_MAX:
        raise InvalidArgument(f"A user must be a printable string of at most {NAME_LENGTH_MAX} characters.")
    return Login(user, to_password(password))


def to_password(password: str) -> bytes:
    """Encode a password. Raises InvalidArgument."""
    try:
        encoded = password.encode(errors="surrogateescape")
    except (AttributeError, UnicodeError):
        raise InvalidArgument("A password must be a string of valid characters.") from None
    if len(encoded) > PASSWORD_BYTES_MAX:
        raise InvalidArgument(f"A password can have at most {PASSWORD_BYTES_MAX} bytes.")
    return encoded
