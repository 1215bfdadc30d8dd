"""`Target`: where a client connects and as whom, from its arguments, a URL and the environment, in that order.

    shardkv[s]://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...][/KEYSPACE][?OPTION=VALUE[&OPTION=VALUE...]]

Invariant: no message repeats any part of an invalid URL but the name of an option, since a mistake can put the
password anywhere in it.
"""

import os
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Self, cast
lazy from urllib.parse import unquote

from shardkv.base.paths import expand_home
from shardkv.base.units import DEFAULT_TIMEOUT_S
from shardkv.client.core.arguments import VARIABLE, default_cluster, selecting_variable, to_addresses
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.client.core.cluster_folder import ClusterFolder
from shardkv.client.core.url_options import URL_OPTIONS, parse_options, to_client_name
from shardkv.errors import InvalidArgument
from shardkv.transport.address import Address, format_address, is_socket, parse_address
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NAME_LENGTH_MAX, PASSWORD_BYTES_MAX, Login
lazy from shardkv.transport.tls import Tls

DEFAULT_PORT = 7400
ID_VARIABLE = "SHARDKV_CLUSTER_ID"
FilePath = str | os.PathLike[str]
UrlParts = dict[str, Any]


class _Default(str):
    """The default of an argument, as against the same text passed by the caller."""


class DefaultSeconds(float):
    """A default number of seconds, as distinct from one that the caller has passed."""


class _DefaultTrue(int):
    def __repr__(self) -> str:
        return "True"


DEFAULT_KEYSPACE: str = _Default("default")
DEFAULT_TIMEOUT: float = DefaultSeconds(DEFAULT_TIMEOUT_S)
DEFAULT_TRUE = cast(bool, _DefaultTrue(1))


class Target(str):
    """Routers with the means to connect to them. Its text has only the addresses, so messages can show it."""

    addresses: list[Address]
    me: Identity
    keyspace: str
    named_keyspace: str | None
    """The keyspace in the URL. None: it has none, so `keyspace` is only the default."""
    options: UrlParts

    def __new__(
        cls, addresses: list[Address], me: Identity, keyspace: str | None, options: UrlParts | None = None
    ) -> Self:
        target = super().__new__(cls, ",".join(format_address(*address) for address in addresses))
        target.addresses, target.me, target.keyspace = addresses, me, "default" if keyspace is None else keyspace
        target.named_keyspace = keyspace
        target.options = options or {}
        return target

    def with_identity(self, **fields: Any) -> Target:
        return Target(self.addresses, replace(self.me, **fields), self.named_keyspace, self.options)

    def named(self, client_name: str | None) -> Target:
        """Apply the argument `client_name`, if it was passed. Raises InvalidArgument."""
        return self if client_name is None else self.with_identity(client_name=to_client_name(client_name))

    def with_keyspace(self, keyspace: str | None) -> Target:
        return Target(self.addresses, self.me, keyspace, self.options)

    def narrowed(self, keyspace: str | None) -> str | None:
        """Return the keyspace that a caller has passed, or else that of the URL. None: neither names one."""
        return self.named_keyspace if keyspace is None else keyspace

    def option(self, name: str, argument: Any = None) -> Any:
        """Return an argument of a client, or the URL's option if the caller has not passed it."""
        if argument is DEFAULT_TRUE:
            return self.options.get(name, True)
        if isinstance(argument, DefaultSeconds):
            return self.options.get(name, float(argument))
        return self.options.get(name) if argument is None else argument


def to_target(
    addresses: str | Iterable[str] | None,
    user: str | None = None,
    password: str | None = None,
    ca_file: FilePath | None = None,
    cluster_id: str | None = None,
    *,
    data_dir: str | None = None,
) -> Target:
    """Combine the arguments of a client. `data_dir`: the folder from which the caller has read the address.

    Raises InvalidArgument, and ConfigError for an unusable `ca_file`.
    """
    if isinstance(addresses, Target):
        return addresses
    is_default = addresses is None
    if addresses is None:
        addresses, data_dir = default_cluster()
    found, url = split_urls(addresses)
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
        tls = Tls("" if ca_file is None else _to_path(ca_file))
    if cluster_id is None:
        # The variable also applies to a socket if the environment has chosen that, too.
        applies = environment is os.environ or addresses == os.environ.get(VARIABLE)
        cluster_id = url.get("cluster_id") or (selecting_variable(ID_VARIABLE) if applies else None)
    folder = None if data_dir is None else ClusterFolder(data_dir)
    bond = ClusterBond(_to_cluster_id(cluster_id), stays=cluster_id is not None, folder=folder)
    if is_default and not bond.is_in_test:
        bond.with_real_default.add(bond)
    login, client_name = _to_login(user, password), url.get("client_name", "")
    me = Identity("client", "python", tls=tls, login=login, bond=bond, client_name=client_name)
    options = {name: url[name] for name in URL_OPTIONS if name in url}
    return Target(found, me, url.get("keyspace") or None, options)


def timeout_in(addresses: str | Iterable[str] | None) -> float | None:
    """Return the timeout of a URL, for a caller with a default of its own. The client reports an invalid URL."""
    try:
        return split_urls(os.environ.get(VARIABLE, "") if addresses is None else addresses)[1].get("timeout")
    except InvalidArgument:
        return None


def split_urls(addresses: str | Iterable[str]) -> tuple[list[Address], UrlParts]:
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


def _parse_url(url: str) -> tuple[list[str], UrlParts]:
    scheme, _, rest = url.strip().partition("://")
    credentials, _, rest = rest.rpartition("@")
    rest, _, query = rest.partition("?")
    hosts, _, keyspace = rest.partition("/")
    user, _, password = credentials.partition(":")
    texts = [host if ":" in host.rpartition("]")[2] else f"{host}:{DEFAULT_PORT}" for host in hosts.split(",")]
    if scheme.lower() not in ("shardkv", "shardkvs") or not all(map(_is_address, texts)):
        raise InvalidArgument(
            "The URL is not an address of shardkv.",
            hint="Write HOST:PORT, or shardkvs://USER:PASSWORD@HOST:PORT/KEYSPACE?ca_file=PATH; without TLS, shardkv://.",
        )
    parts = {"scheme": scheme.lower(), "user": user, "password": password, "keyspace": keyspace}
    unquoted = {name: unquote(part, errors="surrogateescape") for name, part in parts.items()}
    return texts, unquoted | parse_options(query)


def _is_address(text: str) -> bool:
    try:
        parse_address(text)
    except InvalidArgument:
        return False
    return True


def _to_cluster_id(cluster_id: str | None) -> str | None:
    if cluster_id is None:
        return None
    if not isinstance(cluster_id, str) or not cluster_id.strip():
        raise InvalidArgument(
            f"cluster_id must be a string that is not empty, got {cluster_id!r:.60}.",
            hint="`shardkv cluster status` prints the id.",
        )
    return cluster_id.strip().lower()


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
    except AttributeError, UnicodeError:
        raise InvalidArgument("A password must be a string of valid characters.") from None
    if len(encoded) > PASSWORD_BYTES_MAX:
        raise InvalidArgument(f"A password can have at most {PASSWORD_BYTES_MAX} bytes.")
    return encoded
