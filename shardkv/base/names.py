"""The rules for names of nodes, routers, keyspaces and hosts, which are used in paths, arguments and log lines.

Invariant: a valid name is a single path component, and does not conflict with another directory or process of the
cluster.
"""

import re
from typing import Literal

from shardkv.errors import InvalidArgument

Kind = Literal["node", "router", "metadata process", "keyspace", "host", "user"]

NAME_LENGTH_MAX = 100
FILE_NAME_BYTES_MAX = 245
"""The name of a process must leave room for the suffix of its log files."""
NAME_BYTES_MAX = 48
"""Longer names are shortened in the path of a socket."""
SERVICE_USER = "shardkv"
"""The account under which the systemd units run."""
HOST_BYTES_MAX = 253
"""Maximum length of a DNS name."""

_NAME = re.compile(r"[._-]*[^\W_][\w.-]*")
_HOST = re.compile(r"[A-Za-z0-9:][A-Za-z0-9._:-]*", re.ASCII)
"""Allows colons, for IPv6 addresses."""
_ZONE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
"""Covers the values of Kubernetes labels, and needs no quotes in a systemd unit."""
_RESERVED = {
    "node": re.compile(r"meta|run|logs|launcher|router-.*", re.IGNORECASE),
    "router": re.compile(r"meta|launcher|node-.*", re.IGNORECASE),
}
"""Names of other directories and logs in the data directory, and default names of the other kind."""


def check_name(name: str, kind: Kind) -> str:
    """Check a name and return it. Raises InvalidArgument, with the rules for this kind."""
    longest = HOST_BYTES_MAX if kind == "host" else NAME_LENGTH_MAX
    if len(name) > longest or not (_HOST if kind == "host" else _NAME).fullmatch(name):
        shown = name if len(name) <= longest else f"{name[:longest]}..."
        raise InvalidArgument(
            f"{shown!r} cannot name a {kind}.",
            hint=f"Use up to {longest} letters, digits, -, _ and dots, a letter or digit first.",
        )
    if kind not in ("keyspace", "host") and len(name.encode()) > FILE_NAME_BYTES_MAX:
        raise InvalidArgument(
            f"{name!r} cannot name a {kind}.", hint=f"Use up to {FILE_NAME_BYTES_MAX} bytes of UTF-8."
        )
    reserved = _RESERVED.get(kind)
    if reserved is not None and reserved.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} cannot name a {kind}: the name is reserved for another part of the cluster.",
            hint=f"Use another name, for example {kind}-7.",
        )
    return name


def check_zone(name: str) -> str:
    """Check the name of a zone and return it; "" means no zone. Raises InvalidArgument."""
    if name and not _ZONE.fullmatch(name):
        raise InvalidArgument(
            f"{name[:NAME_LENGTH_MAX]!r} cannot name a zone.",
            hint="Use up to 63 ASCII letters, digits, -, _ and dots, a letter or digit first.",
        )
    return name


def is_name(name: str, kind: Kind) -> bool:
    """Return whether `check_name` accepts the name."""
    try:
        check_name(name, kind)
    except InvalidArgument:
        return False
    return True
