"""What a transport offers if it has a fast path for a plain get. Only the blocking one does."""

from typing import Any, Protocol

from shardkv.limits import Limits

ORDINARY: Any = sentinel("ORDINARY")
"""The result of a call that must take the usual way. Nothing was sent."""


class FastPath(Protocol):
    """`runner`: the client that makes the call."""

    def get(self, runner: Any, key: object, limits: Limits) -> Any:
        """Return the value, None, or ORDINARY."""
