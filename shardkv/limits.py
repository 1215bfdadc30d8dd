"""All limits of connections, requests and user data. `shardkv/wire/PROTOCOL.md` has the same table.

They are configured in the section `[limits]` of a configuration file; the values here are the defaults. Sizes are in
bytes, times in milliseconds.
"""

from dataclasses import dataclass, fields, replace
from functools import cache
from typing import Annotated, Any

import msgspec

from shardkv.public import public

KIB = 1024
MIB = 1024 * KIB

Count = Annotated[int, msgspec.Meta(ge=1)]

SHARDS_MAX = 65_536
"""Maximum number of shards of a new keyspace. A metadata process computes all of them each time it places some."""
REDIS_KEYS_MAX = 100_000
"""Maximum number of keys in a transaction of a Redis client, unless `operations_max` is even higher."""


@public("shardkv")
@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits that a process enforces on its peers and users."""

    key_bytes_max: Count = 64 * KIB
    """Maximum size of a key."""
    value_bytes_max: Count = 16 * MIB
    """Maximum size of a value."""
    frame_bytes_max: Count = 32 * MIB
    """Maximum size of a frame body after the hello."""
    hello_bytes_max: Count = 4 * KIB
    """Maximum size of a frame body before the hello was accepted."""
    operations_max: Count = 10_000
    """Maximum number of keys or operations in a request. Redis's MULTI and MSET may have ten times as many, up to
    100,000."""
    requests_in_flight_max: Count = 4_096
    """Maximum number of unanswered requests on the connection of a router or node. The server then stops reading it.
    While they make no progress, it reads up to 16 times as many, because they may be waiting for a later one."""
    client_requests_in_flight_max: Count = 1_024
    """Maximum number of unanswered requests on the connection of a client. It is lower, because all clients share the
    router's connections to the nodes, where the requests of one delay those of others."""
    bytes_in_flight_max: Count = 64 * MIB
    """Maximum size of the unanswered requests on a connection. The server then stops reading it."""
    process_requests_in_flight_max: Count = 65_536
    """Maximum number of unanswered requests in a process. Connections over their fair share then get Overloaded."""
    process_bytes_in_flight_max: Count = 256 * MIB
    """Maximum size of all requests, incomplete frames and unread replies in a process, with the same effect."""
    output_bytes_max: Count = 64 * MIB
    """Maximum size of unread replies. The server stops reading a connection at a quarter of it, and closes it at
    this."""
    hello_timeout_ms: Count = 5_000
    """Time until the hello of a new connection."""
    frame_timeout_ms: Count = 30_000
    """Time from the first to the last byte of a frame."""
    output_timeout_ms: Count = 30_000
    """Time after which a connection is closed if the peer reads nothing of its replies."""
    idle_timeout_ms: Count = 300_000
    """Time after which an idle connection is closed. For Redis and JSON connections, only if it is not the default."""
    silence_timeout_ms: Count = 10_000
    """Time after which a connection is reopened if the peer owes an answer and does not even answer a ping. Increase it
    for links slower than about a megabyte per second."""
    connections_max: Count = 10_000
    """Number of connections from which a process refuses clients. The cluster's own processes may open a tenth more."""
    watches_max: Count = 50_000
    """Maximum number of waiting calls of watches in a process. A watch has one for each node with its keys."""

    @property
    def values_bytes_max(self) -> int:
        """Maximum size of the values in one answer. The rest of the frame is reserved for its other columns."""
        return self.frame_bytes_max - self.frame_bytes_max // 64

    def __setstate__(self, values: list[int]) -> None:
        """Load a pickle. If it lacks the last limits, they get their defaults."""
        for index, one in enumerate(fields(self)):
            object.__setattr__(self, one.name, values[index] if index < len(values) else one.default)

    def __repr__(self) -> str:
        """Show only the limits that differ from the defaults."""
        changed = [f"{one.name}={value}" for one in fields(self) if (value := getattr(self, one.name)) != one.default]
        return f"Limits({', '.join(changed)})"


DEFAULT_LIMITS = Limits()

ANNOUNCED = ("key_bytes_max", "value_bytes_max", "frame_bytes_max", "operations_max")
"""The limits in a server's hello, in this order. New ones go to the end."""


class AdoptedLimits(Limits):
    """The limits of one client without `limits=`. They start at the defaults, and rise to those that servers announce.

    They rise in place, because every part of the client holds them, and reads them for each call.
    """

    __slots__ = ("is_known",)
    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        return Limits, (), [getattr(self, one.name) for one in fields(self)]


def adopt_limits(limits: Limits, announced: list[int] | None) -> None:
    """Take the higher limits of a server's hello, unless the program has chosen its own."""
    if isinstance(limits, AdoptedLimits):
        for name, value in zip(ANNOUNCED, announced or (), strict=False):
            object.__setattr__(limits, name, max(value, getattr(limits, name)))
        object.__setattr__(limits, "is_known", True)


def are_provisional(limits: Limits) -> bool:
    """Return whether these are the defaults of a client that has not received a hello yet."""
    return isinstance(limits, AdoptedLimits) and not hasattr(limits, "is_known")


@cache
def for_redis_transactions(limits: Limits) -> Limits:
    """Return the limits of a Redis client's transaction. They are higher, since redis-py makes each pipeline one."""
    return replace(limits, operations_max=max(limits.operations_max, min(10 * limits.operations_max, REDIS_KEYS_MAX)))


def reserved_connections(connections_max: int) -> int:
    """Return how many connections the cluster's own processes may open to a process that is at its limit.

    Each needs a few, so the default is enough for hundreds that restart together. Low limits get more than a tenth.
    """
    return max(connections_max // 10, min(connections_max // 4, 64), 4)
