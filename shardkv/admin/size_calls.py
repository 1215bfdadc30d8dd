"""The method of `Admin` for the maximum size of a keyspace."""

from typing import Any

from shardkv.admin.admin_connection import AdminConnection
from shardkv.base.units import parse_size
from shardkv.control.status.status import Keyspace
from shardkv.errors import InvalidArgument, UnknownKeyspace
from shardkv.topology.documents import WhenFull


class SizeCalls:
    """A part of `Admin`."""

    _connection: AdminConnection

    def set_size(
        self,
        keyspace: str,
        max_bytes: int | str | None = None,
        *,
        when_full: WhenFull | None = None,
        cache: bool | None = None,
        token: str | None = None,
    ) -> Keyspace:
        """Change the maximum size of a keyspace, and wait until its nodes follow it. None leaves a value as it is.

        `max_bytes`: the limit on its keys and values, in bytes or as a string such as "500M"; 0 removes the limit.
        `when_full`: "refuse", the default for a new limit, or "evict", which deletes keys that were not used recently.
        `cache`: True makes it evict, and backups leave it out until it has a table, queue or log. After False, it
        evicts only with `when_full="evict"`.

        Raises ShardUnavailable if a node does not confirm the change. It is stored then, but that node may still evict.
        """
        args = size_arguments(max_bytes, when_full, cache)
        if not args:
            raise InvalidArgument("Pass at least one of max_bytes, when_full and cache.")
        self._connection.change("set_size", {"keyspace": keyspace, **args}, token, dict)
        self._connection.change("confirm_size", {"keyspace": keyspace}, None, dict)
        for found in self._connection.query("keyspaces", list[Keyspace], keyspace=keyspace):
            return found
        raise UnknownKeyspace(f"Keyspace {keyspace!r} was dropped.")


def size_arguments(max_bytes: int | str | None, when_full: WhenFull | None, cache: bool | None) -> dict[str, Any]:  # noqa: FBT001
    """Return those that were given."""
    if isinstance(max_bytes, str):
        try:
            max_bytes = parse_size(max_bytes)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    if when_full not in (None, "refuse", "evict"):
        raise InvalidArgument(f'when_full must be "refuse" or "evict", got {when_full!r}.')
    args = {"max_bytes": max_bytes, "when_full": when_full, "cache": cache}
    return {name: value for name, value in args.items() if value is not None}
