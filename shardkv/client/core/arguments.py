"""Checks and conversions of client arguments, the default router, and conversion of results.

Invariant: an argument of the wrong type raises InvalidArgument with a message that names it. `shardkv.write_batch`
packs single keys and values, and `shardkv.wire.checks` checks their lengths.
"""

import os
from collections.abc import Callable, Iterable
from functools import wraps
from pathlib import Path
from typing import Any, cast

import msgspec

from shardkv.base.paths import expand_home
from shardkv.errors import InvalidArgument, StorageError
from shardkv.transport.address import Address, format_address, parse_address
from shardkv.wire.messages import NAME_LENGTH_MAX
from shardkv.write_batch import Text, pack_texts

type Decode[Out] = Callable[[bytes], Out]
"""Converts a stored value to what the user gets: bytes, or str with `decode_responses`."""


def to_column(values: Iterable[Text], what: str) -> list[bytes]:
    """Convert several keys or values to bytes. A single str or bytes is rejected: iterating over it is a mistake."""
    if isinstance(values, str | bytes | bytearray | memoryview):
        raise InvalidArgument(f"Expected a list of {what}s, got one {type(values).__name__}.")
    try:
        items = list(values)
    except TypeError:
        raise InvalidArgument(f"Expected a list of {what}s, got {type(values).__name__}.") from None
    if items and type(items[0]) is str:
        try:
            return list(map(str.encode, cast(list[str], items)))
        except TypeError, UnicodeEncodeError:
            pass  # not all are valid str: convert them one by one, so that the error names the wrong one
    return pack_texts(items, what)


def explaining_host_and_port[Init: Callable[..., None]](init: Init) -> Init:
    """Let a constructor explain its address to a caller who passes a host and a port, as other clients take them."""

    @wraps(init)
    def checked(self: object, *arguments: Any, **options: Any) -> None:
        if len(arguments) > 1 or "host" in options or "port" in options:
            name = type(self).__name__
            raise InvalidArgument(
                f"{name} takes the host and the port in one string, and its other arguments by name.",
                hint=f'Write {name}("HOST:PORT"), or pass a list of such addresses.',
            )
        init(self, *arguments, **options)

    return cast(Init, checked)


def to_addresses(addresses: str | Iterable[str] | None) -> list[Address]:
    """Parse "HOST:PORT", several of these separated by commas, or a list of them. None: use `default_cluster`.

    Raises InvalidArgument.
    """
    if addresses is None:
        addresses = default_cluster()[0]
    try:
        texts = addresses.split(",") if isinstance(addresses, str) else list(addresses)
        found = [parse_address(text) for text in texts]
    except TypeError, AttributeError:
        raise InvalidArgument(
            "Router addresses must be a string such as 127.0.0.1:7400, or a list of strings."
        ) from None
    if not found:
        raise InvalidArgument("A client needs at least one router address.", hint="For example 127.0.0.1:7400.")
    return found


def to_keyspace(name: object) -> str:
    """Check the name of a keyspace. Raises InvalidArgument."""
    if not isinstance(name, str) or not name:
        raise InvalidArgument(f"A keyspace name must be a non-empty string, got {name!r}.")
    if len(name) > NAME_LENGTH_MAX:
        raise InvalidArgument(
            f"The name of a keyspace has at most {NAME_LENGTH_MAX} characters, not {len(name)}: {name[:40]!r}..."
        )
    return name


def as_given(value: bytes) -> bytes:
    """Return the stored bytes."""
    return value


def as_text(value: bytes) -> str:
    """Decode UTF-8, for `decode_responses`. Raises InvalidArgument."""
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"{value[:40]!r} is not UTF-8 text: {error.reason} at byte {error.start}.",
            hint="Read it with a client without decode_responses.",
        ) from None


VARIABLE = "SHARDKV_ROUTER"
DATA_DIR = "shardkv-data"
DEFAULT_ADDRESS = "127.0.0.1:7400"
LOOPBACK = "127.0.0.1"
ANY_HOST = ("0.0.0.0", "::")


class _ClusterFile(msgspec.Struct):
    """The field needed here from the launcher's `cluster.json`."""

    port: int


class _ProcessesFile(msgspec.Struct):
    """The field needed here from the launcher's `processes.json`."""

    bind: str


def default_cluster() -> tuple[str, str | None]:
    """Return the addresses for the clients, `Admin` and every command, and the folder that has them, if any.

    It is the environment variable SHARDKV_ROUTER, else the cluster stored in ./shardkv-data, else 127.0.0.1:7400. A
    stopped cluster in ./shardkv-data counts as well: failing to reach it is better than using the cluster of another
    project.

    Raises StorageError if ./shardkv-data cannot be read, and InvalidArgument if the variable is empty.
    """
    if addresses := selecting_variable(VARIABLE):
        return addresses, None
    if address := address_in(DATA_DIR):
        return address, DATA_DIR
    return DEFAULT_ADDRESS, None


def selecting_variable(name: str) -> str | None:
    """Return an environment variable that selects the cluster, or None. Raises InvalidArgument if it is empty."""
    value = os.environ.get(name)
    if value is not None and not value.strip():
        raise InvalidArgument(f"The environment variable {name} is empty.", hint="Give it a value, or unset it.")
    return value


def address_in(data_dir: str | Path) -> str | None:
    """Return the router address of the cluster stored in `data_dir`, for use on this machine. None: no cluster there.

    Raises StorageError.
    """
    listener = listener_in(data_dir)
    return None if listener is None else local_address(listener[0] or LOOPBACK, listener[1])


def listener_in(data_dir: str | Path) -> tuple[str | None, int] | None:
    """Return the host and port that the routers of a cluster bind; no host if it is stopped. See `address_in`."""
    run = Path(expand_home(str(data_dir))) / "run"
    path = run / "cluster.json"
    try:
        port = msgspec.json.decode(path.read_bytes(), type=_ClusterFile).port
        path = run / "processes.json"
        bind = msgspec.json.decode(path.read_bytes(), type=_ProcessesFile).bind if path.exists() else None
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError) as error:  # msgspec's errors are ValueErrors, too
        raise StorageError(
            f"{path.absolute()}, which has the address of the cluster, cannot be read: {error}.",
            hint=f"Name a router instead, as an argument or in {VARIABLE}.",
        ) from error
    return bind, port


def local_address(bind: str, port: int) -> str:
    """Return the address at which this machine reaches a server that is bound to `bind`."""
    return format_address(LOOPBACK if bind in ANY_HOST else bind, port)
